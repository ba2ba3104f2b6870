//! Builds the requests to Stripe's API, and reads the pages of Stripe's list of intents.

use std::time::SystemTime;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder};
use serde::de::DeserializeOwned;

use super::objects::{ApiError, Intent, List};
use crate::gateway::GatewayError;
use crate::gateway::client::{Client, Response, fetch_page};

/// The version of the API that each request asks for, in the header `Stripe-Version`. Without that
/// header, the account's default version would decide the shape of the responses.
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
    pub fn get(
        &self,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<RequestBuilder, GatewayError> {
        self.request(Method::GET, path, query)
    }

    pub fn post(
        &self,
        path: &[&str],
        form: &[(&str, &str)],
    ) -> Result<RequestBuilder, GatewayError> {
        let body = serde_urlencoded::to_string(form).map_err(GatewayError::in_doubt)?;
        Ok(self
            .request(Method::POST, path, &[])?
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
        let page: List<Intent> =
            parse(&fetch_page(self.get(&["payment_intents"], &query)?).await?)?;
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

    fn request(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<RequestBuilder, GatewayError> {
        Ok(self
            .client
            .request(method, &[&["v1"], path].concat(), query)?
            .header("Stripe-Version", API_VERSION))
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
