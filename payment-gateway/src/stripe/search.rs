//! Finds the intents of a payment when the service may have lost their ids, as after the restore of
//! a backup. That is rare, so you can read the Stripe gateway without this module.
//!
//! Stripe can search intents by their metadata, but the search may be an hour behind. A newer
//! intent can be found only in the list of all the account's intents, which can be hundreds of
//! pages long. When one order needs that list, the other waiting orders usually need the list too.
//! So the look-ups share one index of the list in memory, and each page is read only once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout_at;
use uuid::Uuid;

use super::api::{Api, CLOCK_TOLERANCE, parse, unix_time};
use super::objects::{Intent, List};
use crate::GatewayError;
use crate::client::send;

/// How far Stripe's search can be behind: <https://docs.stripe.com/search#data-freshness>.
const SEARCH_LAG: Duration = Duration::from_hours(1);

/// While one look-up is reading the list, the other look-ups wait at most this long, and then fail
/// and are retried. If they went on waiting, they would use up `GATEWAY_CONCURRENCY`, and new
/// orders would have to wait too.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct IntentSearch {
    index: Mutex<Option<Index>>,
    /// When the current reading of pages began, or `None` if no reading is under way. `MAX_WAIT`
    /// counts from this instant, so a look-up that arrives later than that does not wait at all.
    reading_since: watch::Sender<Option<Instant>>,
}

/// The intents on the pages that have been read so far. The pages go from the newest intent
/// backwards in time.
struct Index {
    /// When the first page was requested. The index lacks the intents that were created later.
    started_at: Instant,
    /// How far back the index reaches: it has the intents that were created after this Unix time.
    complete_after: u64,
    cursor: Option<String>,
    intent_ids: HashMap<Uuid, Vec<String>>,
}

impl IntentSearch {
    /// Returns the ids of the payment's intents. The result includes every intent that was created
    /// before `until`, and may lack newer intents.
    pub async fn find(
        &self,
        api: &Api,
        payment_id: Uuid,
        until: Instant,
    ) -> Result<Vec<String>, GatewayError> {
        // No intent is older than its order, so the order's time says how far back to read. The
        // payment's id contains that time, because the id is the UUIDv7 of the event
        // `OrderCreated`.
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

    /// Returns the payment's intents from the index, after extending the index back to the Unix
    /// time `since`.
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
        // An index that was started before `until` may lack the intent of an unrecorded call, so
        // such an index is thrown away.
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

/// Asks Stripe's search for the ids of the payment's intents. Returns `None` if the account cannot
/// use the search, which is the case in India.
async fn search(api: &Api, payment_id: Uuid) -> Result<Option<Vec<String>>, GatewayError> {
    let query = format!("metadata['payment_id']:'{payment_id}'");
    let query = [("query", &*query), ("limit", "100")];
    let response = send(api.get(&["payment_intents", "search"], &query)).await?;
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
