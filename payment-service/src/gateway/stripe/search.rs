//! Finds the intents of a payment when the service may have no record of their ids. That is rare, so
//! you can read the adapter without this module.
//!
//! Stripe can search intents by their metadata, but the search may be an hour behind. Newer intents
//! are only in the list of all intents, which can be hundreds of pages long. When one order needs that
//! list, all the orders that wait with it usually need the list too. So they share one index of the
//! list, and each page is read once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout_at;
use uuid::Uuid;

use super::api::{Api, CLOCK_TOLERANCE, parse, unix_time};
use super::objects::{Intent, List};
use crate::gateway::GatewayError;
use crate::gateway::client::send;

/// How far Stripe's search can be behind: <https://docs.stripe.com/search#data-freshness>.
const SEARCH_LAG: Duration = Duration::from_hours(1);

/// While one look-up reads the list, the others wait this long and then fail, to be retried. If they
/// went on waiting, they would use up `GATEWAY_CONCURRENCY`, and new orders would wait too.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct IntentSearch {
    index: Mutex<Option<Index>>,
    /// Set while a look-up is reading pages.
    reading_since: watch::Sender<Option<Instant>>,
}

/// The pages of the list that have been read so far, from the newest intent backwards.
struct Index {
    /// The index lacks the intents that were created after this instant.
    started_at: Instant,
    /// The index has the intents that were created after this Unix time.
    complete_after: u64,
    cursor: Option<String>,
    intent_ids: HashMap<Uuid, Vec<String>>,
}

impl IntentSearch {
    /// Returns the ids of the payment's intents: at least of those that were created before `until`.
    pub async fn find(
        &self,
        api: &Api,
        payment_id: Uuid,
        until: Instant,
    ) -> Result<Vec<String>, GatewayError> {
        // A payment has the id of its `OrderCreated`, a UUIDv7, and no intent is older than its order.
        let mut since = payment_id
            .get_timestamp()
            .map_or(0, |time| time.to_unix().0);
        let mut ids = Vec::new();
        let searchable_until = unix_time().saturating_sub(SEARCH_LAG.as_secs());
        if since < searchable_until
            && let Some(found) = search(api, payment_id).await?
        {
            ids = found;
            since = searchable_until;
        }
        let since = since.saturating_sub(CLOCK_TOLERANCE);
        ids.extend(self.find_in_list(api, payment_id, since, until).await?);
        ids.sort();
        ids.dedup();
        Ok(ids)
    }

    async fn find_in_list(
        &self,
        api: &Api,
        payment_id: Uuid,
        since: u64,
        until: Instant,
    ) -> Result<Vec<String>, GatewayError> {
        let waiting_since = self.reading_since.borrow().unwrap_or_else(Instant::now);
        let Ok(mut index) = timeout_at((waiting_since + MAX_WAIT).into(), self.index.lock()).await
        else {
            return Err(GatewayError::Unavailable {
                reason: "another look-up is still reading the list of intents".to_owned(),
                retry_after: None,
            });
        };
        index.take_if(|index| index.started_at < until);
        let index = index.get_or_insert_with(|| Index {
            started_at: Instant::now(),
            complete_after: u64::MAX,
            cursor: None,
            intent_ids: HashMap::new(),
        });
        // If a page fails or the call times out, the next look-up continues at the same cursor.
        while index.complete_after > since {
            self.reading_since
                .send_modify(|start| _ = start.get_or_insert_with(Instant::now));
            let page = api.list_intents(&[], index.cursor.as_deref()).await?;
            for intent in page.intents {
                if let Some(payment_id) = intent.metadata_id("payment_id") {
                    index
                        .intent_ids
                        .entry(payment_id)
                        .or_default()
                        .push(intent.id);
                }
            }
            index.complete_after = page.complete_after;
            index.cursor = page.next;
        }
        self.reading_since.send_replace(None);
        Ok(index
            .intent_ids
            .get(&payment_id)
            .cloned()
            .unwrap_or_default())
    }
}

/// Returns `None` if the account has no search, as in India.
async fn search(api: &Api, payment_id: Uuid) -> Result<Option<Vec<String>>, GatewayError> {
    let query = format!("metadata['payment_id']:'{payment_id}'");
    let query = [("query", &*query), ("limit", "100")];
    let response = send(api.get(&["payment_intents", "search"], &query)?).await?;
    if matches!(
        response.status,
        StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND
    ) {
        return Ok(None);
    }
    let found: List<Intent> = parse(&response)?;
    Ok(Some(
        found.data.into_iter().map(|intent| intent.id).collect(),
    ))
}
