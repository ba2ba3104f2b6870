//! Builds the requests to Stripe's API, and reads the pages of Stripe's list of intents.

use std::time::SystemTime;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;

use super::objects::{ApiError, Intent, List, Listed};
use crate::GatewayError;
use crate::client::{Client, Response, fetch_page};

/// The version of the API that each request asks for, in the header `Stripe-Version`. Without that
/// header, the account's default version would decide the shape of the responses.
///
/// Check each request before you raise it. For example, version 2026-09-30 has removed the parameter
/// `payment_method_types`, with which the service creates every intent.
const API_VERSION: &str = "2024-06-20";

/// How many seconds Stripe's clock may differ from ours.
pub const CLOCK_TOLERANCE: u64 = 300;

pub struct Api {
    pub client: Client,
}

/// A page of the account's intents.
pub struct IntentPage {
    pub intents: Vec<Intent>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
    /// No later page has an intent that was created after this Unix time, so a caller that wants
    /// only newer intents can stop here.
    pub complete_after: u64,
}

impl Api {
    pub fn get(&self, path: &[&str], query: &[(&str, &str)]) -> RequestBuilder {
        self.request(Method::GET, path, query)
    }

    pub fn post(
        &self,
        path: &[&str],
        form: &[(&str, &str)],
    ) -> Result<RequestBuilder, GatewayError> {
        let body = serde_urlencoded::to_string(form).map_err(GatewayError::in_doubt)?;
        Ok(self
            .request(Method::POST, path, &[])
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(body))
    }

    /// Reads the page of intents that follows `cursor`, or the first page.
    pub async fn list_intents(
        &self,
        query: &[(&str, &str)],
        cursor: Option<&str>,
    ) -> Result<IntentPage, GatewayError> {
        let mut query = [query, &[("limit", "100")]].concat();
        query.extend(cursor.map(|id| ("starting_after", id)));
        let page: List<Intent> = parse(&fetch_page(self.get(&["payment_intents"], &query)).await?)?;
        let (next, complete_after) = match (page.data.first(), page.data.last()) {
            // Stripe lists the newest intents first. But localstripe, the imitation that the tests
            // use, lists the oldest first, so its list must be read to the end.
            (Some(first), Some(last)) if page.has_more => {
                let is_newest_first = last.created < first.created;
                let complete_after = if is_newest_first {
                    last.created
                } else {
                    u64::MAX
                };
                (Some(last.id.clone()), complete_after)
            }
            _ => (None, 0),
        };
        Ok(IntentPage {
            intents: page.data,
            next,
            complete_after,
        })
    }

    /// Reads every page of a list, such as the refunds of one intent.
    pub async fn list_all<T: DeserializeOwned>(
        &self,
        resource: &str,
        filter: (&str, &str),
    ) -> Result<Vec<T>, GatewayError> {
        let items = self.list_if_offered(resource, filter).await?;
        items.ok_or_else(|| GatewayError::in_doubt(format!("there is no list of {resource}")))
    }

    /// Does the same as `list_all`, but returns `None` if the server has no such list.
    pub async fn list_if_offered<T: DeserializeOwned>(
        &self,
        resource: &str,
        filter: (&str, &str),
    ) -> Result<Option<Vec<T>>, GatewayError> {
        let mut items = Vec::new();
        let mut cursor: Option<String> = None;
        loop {
            let mut query = vec![filter, ("limit", "100")];
            query.extend(cursor.as_deref().map(|id| ("starting_after", id)));
            let response = fetch_page(self.get(&[resource], &query)).await?;
            if response.status == StatusCode::NOT_FOUND && cursor.is_none() {
                return Ok(None);
            }
            let page: List<Listed<T>> = parse(&response)?;
            let last_id = page.data.last().map(|listed| listed.id.clone());
            items.extend(page.data.into_iter().map(|listed| listed.item));
            if !page.has_more {
                return Ok(Some(items));
            }
            if last_id.is_none() || last_id == cursor {
                return Err(GatewayError::in_doubt("the list does not advance"));
            }
            cursor = last_id;
        }
    }

    fn request(&self, method: Method, path: &[&str], query: &[(&str, &str)]) -> RequestBuilder {
        self.client
            .bearer_request(method, &[&["v1"], path].concat(), query)
            .header("Stripe-Version", API_VERSION)
    }
}

/// Parses the body of a successful response. Any error response becomes `InDoubt`, so a caller that
/// can interpret a particular error must check for that error first.
pub fn parse<T: DeserializeOwned>(response: &Response) -> Result<T, GatewayError> {
    match ApiError::of(response) {
        Some(error) => Err(error.in_doubt(response)),
        None => response.json(),
    }
}

pub fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}
