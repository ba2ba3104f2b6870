//! Runs outboxctl, and reads its output. Each function panics on an error, which fails the test.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Output;

use outbox_core::db::write_source;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::Value;
use sqlx::{ConnectOptions, PgPool};
use tokio::process::Command;
use uuid::Uuid;

use crate::things::{TestOutbox, WAIT_TIMEOUT, drain};
use crate::{Nats, program};

/// outboxctl, configured for one service.
#[derive(Debug)]
pub struct Ctl {
    /// The database of the service.
    pub db: PgPool,
    settings: Vec<(&'static str, String)>,
}

/// The exit code and output of one run.
#[derive(Debug)]
pub struct CtlOutput {
    /// The exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl CtlOutput {
    /// Parses standard output.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the exit code, and that standard output contains `text`.
    #[track_caller]
    pub fn assert_out(&self, code: i32, text: &str) {
        assert!(self.code == code && self.out.contains(text), "{self:?}");
    }

    /// Asserts the exit code, and that standard error contains `text`.
    #[track_caller]
    pub fn assert_err(&self, code: i32, text: &str) {
        assert!(self.code == code && self.err.contains(text), "{self:?}");
    }
}

impl Ctl {
    /// For this database, and the broker at the URL `nats`.
    pub fn new(db: &PgPool, nats: &str) -> Self {
        let url = db.connect_options().to_url_lossy().to_string();
        let settings = vec![
            ("DATABASE_URL", url),
            ("NATS_URL", nats.to_owned()),
            ("OPERATOR", "alice".to_owned()),
        ];
        Self {
            db: db.clone(),
            settings,
        }
    }

    /// By this URL, which may lead through another role or a pooler.
    pub fn at(url: &str, nats: &str) -> Self {
        let mut ctl = Self::new(&PgPool::connect_lazy(url).unwrap(), nats);
        ctl.settings[0].1 = url.to_owned();
        ctl
    }

    /// For an outbox on the broker that all tests share.
    pub async fn of(outbox: &TestOutbox) -> Self {
        build_outboxctl().await;
        write_source(&outbox.db, &outbox.name).await.unwrap();
        Self::new(&outbox.db, Nats::shared().await.unwrap().url())
    }

    /// Names the database of another service.
    pub fn with_peer(self, url: &str) -> Self {
        self.with_setting("PEER_DATABASE_URL", url)
    }

    /// Sets an environment variable.
    pub fn with_setting(mut self, name: &'static str, value: &str) -> Self {
        self.settings.push((name, value.to_owned()));
        self
    }

    /// The URL of its database.
    pub fn url(&self) -> String {
        self.db.connect_options().to_url_lossy().to_string()
    }

    /// The URL of the other service's database, if it has one.
    pub fn peer_url(&self) -> Option<&str> {
        self.settings
            .iter()
            .find(|(name, _)| *name == "PEER_DATABASE_URL")
            .map(|(_, url)| url.as_str())
    }

    /// The command, for a test that starts and stops it itself.
    pub async fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(build_outboxctl().await);
        command
            .args(arguments)
            .env_clear()
            .envs(self.settings.iter().map(|(name, value)| (name, value)));
        command.kill_on_drop(true);
        command
    }

    /// Runs a command to its end.
    pub async fn run(&self, arguments: &[&str]) -> CtlOutput {
        let output =
            tokio::time::timeout(WAIT_TIMEOUT * 2, self.command(arguments).await.output()).await;
        capture(
            output
                .unwrap_or_else(|_| panic!("{arguments:?} does not end"))
                .expect("it can be started"),
        )
    }

    /// Asserts success and returns the JSON output.
    pub async fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["--json"]].concat()).await;
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
        output.json()
    }

    /// Repeats a command until it succeeds.
    pub async fn await_success(&self, arguments: &[&str]) -> CtlOutput {
        crate::eventually(WAIT_TIMEOUT, &arguments.join(" "), async || {
            let output = self.run(arguments).await;
            if output.code == 0 {
                Ok(output)
            } else {
                Err(output)
            }
        })
        .await
    }

    /// Waits until `status` fails, with a problem that contains `text`.
    pub async fn await_problem(&self, text: &str) {
        build_outboxctl().await;
        crate::eventually(WAIT_TIMEOUT, &format!("status says: {text}"), async || {
            let output = self.run(&["status", "--json"]).await;
            let is_reported =
                output.code == 1 && output.json()["problems"].to_string().contains(text);
            if is_reported { Ok(()) } else { Err(output) }
        })
        .await;
    }

    /// Waits until `erase` refuses the aggregate for this reason. It must never succeed meanwhile.
    pub async fn await_erase_refusal(&self, kind: &str, key: Uuid, reason: &str) {
        build_outboxctl().await;
        crate::eventually(
            WAIT_TIMEOUT,
            "erase names the unfinished work",
            async || {
                let output = self.run(&["erase", kind, &key.to_string(), "--yes"]).await;
                assert_eq!(output.code, 1, "{output:?}");
                output.err.contains(reason).ok_or(output)
            },
        )
        .await;
    }

    /// Runs a command without and then with `--yes`.
    pub async fn dry_run_then_apply(&self, arguments: &[&str]) -> (Value, Value) {
        let before = snapshot(&self.db).await;
        let dry = self.json(arguments).await;
        assert_eq!(dry["dry_run"], true);
        assert_eq!(
            snapshot(&self.db).await,
            before,
            "{arguments:?} changes nothing without --yes"
        );
        let text = self.run(arguments).await;
        assert!(text.out.contains("Nothing was changed"), "{text:?}");
        let applied = self.json(&[arguments, &["--yes"]].concat()).await;
        assert_eq!(applied["dry_run"], false);
        (dry, applied)
    }

    /// What is in the audit log, oldest first: who, what, how many, whether it ended, details.
    pub async fn actions(&self) -> Vec<(String, String, i64, bool, Value)> {
        let query = "SELECT operator, command, event_count, ended_at IS NOT NULL, details FROM operator_actions WHERE part_of IS NULL ORDER BY action_id";
        sqlx::query_as(query).fetch_all(&self.db).await.unwrap()
    }

    /// The newest entry of the audit log, without its details.
    pub async fn last_action(&self) -> (String, String, i64, bool) {
        let (who, what, event_count, has_ended, _) = self
            .actions()
            .await
            .pop()
            .expect("something is in the audit log");
        (who, what, event_count, has_ended)
    }
}

/// Returns the path of outboxctl. The first call in a process runs cargo, which can take minutes, so
/// make that call before a time limit starts.
async fn build_outboxctl() -> PathBuf {
    program("outboxctl").await.expect("the programs build")
}

/// Decodes the output of a finished run.
pub fn capture(output: Output) -> CtlOutput {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("it writes UTF-8");
    CtlOutput {
        code: output.status.code().expect("it exits"),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}

/// Asserts that all lines fit, except stored JSON, which is never wrapped.
pub fn fits_80_columns(text: &str) {
    for line in text.lines().filter(|line| !line.starts_with('{')) {
        assert!(line.chars().count() <= 80, "{line}\nis too long in\n{text}");
    }
}

/// Runs outboxctl on a pseudo-terminal and returns its output.
pub async fn run_at_a_terminal(ctl: &Ctl, arguments: &[&str]) -> String {
    const END: u8 = 0;
    let screen = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&screen).unwrap();
    unlockpt(&screen).unwrap();
    let terminal = ptsname(&screen, Vec::new()).unwrap().into_string().unwrap();
    let mut terminal = File::options()
        .read(true)
        .write(true)
        .open(terminal)
        .unwrap();
    let mut command = ctl.command(arguments).await;
    command
        .stderr(terminal.try_clone().unwrap())
        .stdout(terminal.try_clone().unwrap());
    // Read while outboxctl runs, because it blocks as soon as the terminal's buffer is full.
    let reader = tokio::task::spawn_blocking(move || {
        let mut shown = Vec::new();
        BufReader::new(File::from(screen))
            .read_until(END, &mut shown)
            .map(|_| shown)
    });
    command.env("TERM", "xterm").status().await.unwrap();
    // macOS discards unread output when a terminal is closed. So the terminal stays open, and a
    // last byte tells the reader that the output is complete.
    terminal.write_all(&[END]).unwrap();
    let mut shown = reader.await.unwrap().unwrap();
    assert_eq!(shown.pop(), Some(END));
    String::from_utf8(shown).unwrap()
}

/// All rows of all tables that an operator may change.
pub async fn snapshot(db: &PgPool) -> BTreeMap<&'static str, String> {
    let mut snapshot = BTreeMap::new();
    for table in [
        "outbox_events",
        "outbox_deliveries",
        "processed_events",
        "inbox_sequences",
        "inbox_event_types",
        "parked_events",
        "dead_letters",
        "operator_actions",
    ] {
        let sql = format!(
            "SELECT coalesce(string_agg(t::text, E'\\n' ORDER BY t::text), '') FROM {table} t"
        );
        let rows: String = sqlx::query_scalar(sqlx::AssertSqlSafe(sql))
            .fetch_one(db)
            .await
            .unwrap();
        snapshot.insert(table, rows);
    }
    snapshot
}

/// Marks an event as failed, as a relay does after its last attempt.
pub async fn fail(outbox: &TestOutbox, aggregate: Uuid, sequence: i64) {
    let sql = "UPDATE outbox_deliveries SET failed_at = now(), attempts = 10, last_error = 'refused by the Broker'
                   WHERE aggregate_id = $1::text AND aggregate_sequence = $2";
    sqlx::query(sql)
        .bind(aggregate)
        .bind(sequence)
        .execute(&outbox.db)
        .await
        .unwrap();
}

/// Parses a JSON string as a UUID.
pub fn uuid(value: &Value) -> Uuid {
    value
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("{value} is not a UUID"))
}

/// A published outbox of `aggregates` with three events each.
pub async fn published_outbox(aggregates: usize) -> (TestOutbox, Ctl) {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    for _ in 0..aggregates {
        let aggregate = Uuid::now_v7();
        for sequence in 1..=3 {
            outbox.append(aggregate, sequence).await;
        }
    }
    drain(&outbox.relay()).await;
    (outbox, ctl)
}

/// The ids of an audit's findings by kind.
pub fn kinds(audit: &Value) -> BTreeMap<String, BTreeSet<String>> {
    let mut kinds: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for finding in audit["findings"].as_array().expect("an audit has findings") {
        let text = |name: &str| finding[name].as_str().expect("it is text").to_owned();
        kinds.entry(text("kind")).or_default().insert(text("id"));
    }
    kinds
}

/// The sequences of each aggregate in these messages, in their order.
pub fn by_aggregate(published: &[outbox_core::Envelope]) -> BTreeMap<Uuid, Vec<i64>> {
    let mut found: BTreeMap<Uuid, Vec<i64>> = BTreeMap::new();
    for event in published {
        found
            .entry(event.aggregate.key.parse::<Uuid>().unwrap())
            .or_default()
            .push(event.sequence);
    }
    found
}
