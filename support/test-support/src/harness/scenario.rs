//! Runs a scenario, and checks what the scenario does not check itself.

use anyhow::ensure;
use futures::future::try_join_all;
use uuid::Uuid;

use super::Stack;
use super::failure::catch;

/// How far the harness follows a chain such as a reminder that schedules an expiry.
const TIMEOUT_GENERATIONS: usize = 3;

/// A scenario that has passed once.
pub(super) struct Scenario<F> {
    steps: F,
    /// The types of the events that the first run has published.
    expected_events: Vec<String>,
}

impl<F: AsyncFn(&Stack, Uuid)> Scenario<F> {
    /// Runs `steps` without a fault, and learns which events each later run must publish.
    pub async fn first_run(stack: &Stack, steps: F) -> anyhow::Result<Self> {
        let mut scenario = Self {
            steps,
            expected_events: Vec::new(),
        };
        let id = Uuid::now_v7();
        if let Err(error) = scenario.run_to_end(stack, &[id]).await {
            return Err(stack.mention_skipped_events(error).await);
        }
        scenario.expected_events = events_of(stack, id).await?;
        stack.ensure_no_problem().await?;
        Ok(scenario)
    }

    pub async fn run_with_repeated_requests(&self, stack: &Stack) -> anyhow::Result<()> {
        stack.repeats_requests.set(true);
        self.run(stack, 1).await?;
        stack.repeats_requests.set(false);
        stack.ensure_no_problem().await
    }

    /// Runs the scenario `count` times at once.
    pub async fn run(&self, stack: &Stack, count: usize) -> anyhow::Result<()> {
        let ids: Vec<Uuid> = (0..count).map(|_| Uuid::now_v7()).collect();
        self.run_to_end(stack, &ids).await?;
        for id in ids {
            let events = events_of(stack, id).await?;
            ensure!(
                events == self.expected_events,
                "the run with the id {id} has published {events:?}, but the first run published {:?}",
                self.expected_events
            );
        }
        Ok(())
    }

    /// Also runs the timeouts that the scenario has left behind. Otherwise a timeout that is due in
    /// 15 minutes would never show that its handler is missing or broken.
    async fn run_to_end(&self, stack: &Stack, ids: &[Uuid]) -> anyhow::Result<()> {
        try_join_all(ids.iter().map(|id| catch((self.steps)(stack, *id)))).await?;
        for _ in 0..TIMEOUT_GENERATIONS {
            let make_due = "UPDATE inbox_timeouts SET due_at = now() WHERE payload IS NOT NULL";
            sqlx::query(make_due).execute(&stack.db).await?;
            stack.wait_until_idle().await?;
        }
        // A timeout that schedules itself again would otherwise take part in every later run.
        sqlx::query("DELETE FROM inbox_timeouts")
            .execute(&stack.db)
            .await?;
        stack.wait_until_idle().await
    }
}

async fn events_of(stack: &Stack, id: Uuid) -> sqlx::Result<Vec<String>> {
    let sql = "SELECT event_type FROM outbox_events
               WHERE strpos(aggregate_id, $1) > 0 OR strpos(payload::text, $1) > 0
               ORDER BY event_type";
    sqlx::query_scalar(sql)
        .bind(id.to_string())
        .fetch_all(&stack.db)
        .await
}
