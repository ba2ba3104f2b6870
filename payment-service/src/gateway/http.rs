//! A payment gateway over HTTP. docs/gateway.md is its contract.

use std::time::{Duration, SystemTime};

use reqwest::header::{HeaderMap, RETRY_AFTER};
use reqwest::{StatusCode, Url};
use serde::{Deserialize, Serialize};
use service_kit::StartError;
use service_kit::config::secret;
use uuid::Uuid;

use super::{Charge, ChargeOutcome, GatewayError, ListedCharge, Refund};

#[derive(Debug)]
pub(super) struct HttpGateway {
    client: reqwest::Client,
    url: String,
}

const SETTING: &str = "PAYMENT_GATEWAY_URL";

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Timeout for one page of the list of charges.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
enum ChargeResponse {
    Captured { id: String },
    Declined { reason: String },
    Refunded { id: String },
}

#[derive(Debug, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
enum RefundResponse {
    Refunded {},
}

#[derive(Debug, Deserialize)]
struct ChargePage {
    charges: Vec<ListedCharge>,
    next: Option<String>,
}

impl HttpGateway {
    pub(super) fn new(url: &str, timeout: Duration) -> Result<Self, StartError> {
        endpoint(url, "")?;
        // The TLS of database and broker uses the same provider. A second call changes nothing.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder().timeout(timeout).redirect(reqwest::redirect::Policy::none()).build();
        let client = client.map_err(|error| StartError::setting(SETTING, error))?;
        Ok(Self { client, url: url.to_owned() })
    }

    pub(super) async fn charge(&self, key: Uuid, charge: &Charge) -> Result<ChargeOutcome, GatewayError> {
        let response = self.post("charges", key, charge).await?;
        // PostgreSQL cannot store NUL. A reason may be altered, but a charge id must stay exact.
        match response {
            ChargeResponse::Captured { id } | ChargeResponse::Refunded { id } if id.contains('\0') => {
                Err(GatewayError::Transient("invalid response: a NUL in the id of the charge".to_owned()))
            }
            ChargeResponse::Captured { id } => Ok(ChargeOutcome::Captured { charge_id: id }),
            ChargeResponse::Refunded { id } => Err(GatewayError::AlreadyRefunded { charge_id: id }),
            ChargeResponse::Declined { reason } => {
                Ok(ChargeOutcome::Declined { reason: reason.replace('\0', "\u{fffd}") })
            }
        }
    }

    pub(super) async fn refund(&self, key: Uuid, refund: &Refund) -> Result<(), GatewayError> {
        let RefundResponse::Refunded {} = self.post("refunds", key, refund).await?;
        Ok(())
    }

    pub(super) async fn list_charges(&self) -> Result<Option<Vec<ListedCharge>>, GatewayError> {
        let mut charges = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let mut url = self.url("charges")?;
            if let Some(after) = &after {
                url.query_pairs_mut().append_pair("after", after);
            }
            let response =
                self.client.get(url).timeout(PAGE_TIMEOUT).send().await.map_err(|error| transport_error(&error))?;
            let page: ChargePage = match response.status() {
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED => {
                    return Ok(None);
                }
                status if status.is_success() => {
                    response.json().await.map_err(|error| GatewayError::Transient(error.without_url().to_string()))?
                }
                status => return Err(GatewayError::Transient(status.to_string())),
            };
            charges.extend(page.charges);
            // A repeated cursor would never end.
            if page.next.is_none() || page.next == after {
                return Ok(Some(charges));
            }
            after = page.next;
        }
    }

    fn url(&self, path: &str) -> Result<Url, GatewayError> {
        endpoint(&self.url, path).map_err(|error| GatewayError::Transient(error.to_string()))
    }

    async fn post<A: for<'a> Deserialize<'a>>(
        &self,
        path: &str,
        key: Uuid,
        body: &impl Serialize,
    ) -> Result<A, GatewayError> {
        let request = self.client.post(self.url(path)?).header("Idempotency-Key", key.to_string()).json(body);
        let mut response = request.send().await.map_err(|error| transport_error(&error))?;
        let status = response.status();
        if let Some(delay) = retry_after(status, response.headers()) {
            return Err(GatewayError::RetryAfter { status: status.to_string(), delay });
        }
        if !status.is_success() {
            let error = if is_rejection(status) { GatewayError::Rejected } else { GatewayError::Transient };
            return Err(error(status.to_string()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| transport_error(&error))? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(GatewayError::Transient("the response is too large".to_owned()));
            }
        }
        // An invalid response leaves the outcome in doubt.
        serde_json::from_slice(&body).map_err(|error| GatewayError::Transient(format!("invalid response: {error}")))
    }
}

/// Resolves the URL for each request, because its credentials may rotate.
fn endpoint(base: &str, path: &str) -> Result<Url, StartError> {
    let mut url = Url::parse(&secret(SETTING, base)?).map_err(|error| StartError::setting(SETTING, error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(StartError::setting(SETTING, "must begin with http:// or https://"));
    }
    url.set_path(&format!("{}/{path}", url.path().trim_end_matches('/')));
    Ok(url)
}

/// Only these statuses prove that no money moved. A 401, for example, may follow a successful attempt.
fn is_rejection(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_REQUEST | StatusCode::PAYMENT_REQUIRED | StatusCode::UNPROCESSABLE_ENTITY)
}

/// The wait that a 429 or a 503 announces, in seconds or as a date (RFC 9110, section 10.2.3).
fn retry_after(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    if !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        return None;
    }
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    match value.parse() {
        Ok(0) => None,
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).ok(),
    }
}

/// Leaves out the URL, because it may hold a secret.
fn transport_error(error: &reqwest::Error) -> GatewayError {
    let kind = match error {
        error if error.is_timeout() => "timeout",
        error if error.is_connect() => "no connection",
        _ => "the connection broke",
    };
    GatewayError::Transient(kind.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date_in_the_future() {
        let seconds = |status: u16, value: &str| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            retry_after(status.try_into().unwrap(), &headers).map(|delay| delay.as_secs())
        };
        assert_eq!(seconds(429, "7"), Some(7));
        assert_eq!(seconds(503, "7"), Some(7));
        assert_eq!(seconds(402, "7"), None);
        let in_an_hour = httpdate::fmt_http_date(SystemTime::now() + Duration::from_hours(1));
        assert!(matches!(seconds(429, &in_an_hour), Some(3_500..=3_600)));
        for value in ["0", "-1", "soon", "Sun, 06 Nov 1994 08:49:37 GMT"] {
            assert_eq!(seconds(429, value), None, "{value}");
        }
    }
}
