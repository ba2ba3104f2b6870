//! The HTTP client that the providers share. The client limits the time and the size of a response.
//! It also classifies the failures that mean the same with every provider, such as a refused
//! connection or a 429.

use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use reqwest::header::{HeaderMap, HeaderValue, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde::de::DeserializeOwned;

use crate::config::{API_KEY_SETTING, URL_SETTING, invalid};
use crate::{GatewayConfig, GatewayError};

const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// A page of a list is much larger than other responses, so a page has its own limits.
const MAX_PAGE_BYTES: usize = 64 * 1024 * 1024;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds requests for [`send`]. That function also takes the requests of a reqwest client of your
/// own, which you need for a client certificate.
pub struct Client {
    http: reqwest::Client,
    /// The provider's URL, with a scheme such as `stripe+https` reduced to `https`.
    pub(crate) url: Url,
    pub(crate) api_key: Option<String>,
}

impl Client {
    /// Fails if the URL is malformed, or if the API key does not fit into a header.
    pub fn new(config: &GatewayConfig) -> io::Result<Self> {
        if let Some(Err(_)) = config.api_key.as_deref().map(HeaderValue::from_str) {
            let problem = "must be one line, without control characters";
            return Err(invalid(API_KEY_SETTING, problem));
        }
        let mut http = reqwest::Client::builder()
            .timeout(config.timeout)
            .redirect(reqwest::redirect::Policy::none());
        // A proxy from HTTP_PROXY cannot reach a gateway on this machine.
        let url = base_url(&config.url)?;
        if matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")) {
            http = http.no_proxy();
        }
        let http = http.build().map_err(|error| invalid(URL_SETTING, error))?;
        Ok(Self {
            http,
            url,
            api_key: config.api_key.clone(),
        })
    }

    /// Builds a request whose path is the base URL followed by the segments in `path`. The request
    /// has no credentials yet.
    pub fn request(&self, method: Method, path: &[&str], query: &[(&str, &str)]) -> RequestBuilder {
        let mut url = self.url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        self.http.request(method, url)
    }

    /// Does the same as [`request`](Self::request), and adds the API key as a bearer token.
    pub fn bearer_request(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> RequestBuilder {
        let request = self.request(method, path, query);
        match &self.api_key {
            Some(key) => request.bearer_auth(key),
            None => request,
        }
    }
}

fn base_url(url: &str) -> io::Result<Url> {
    let scheme = url.split(':').next().unwrap_or_default();
    let start = scheme.find('+').map_or(0, |plus| plus + 1);
    Url::parse(&url[start..]).map_err(|error| invalid(URL_SETTING, error))
}

/// A response that has arrived whole.
pub struct Response {
    /// Any status except 401 and 429, which [`send`] turns into errors.
    pub status: StatusCode,
    /// The body, which may quote a secret.
    pub body: Vec<u8>,
    /// The header `Request-Id`, which the support of a provider such as Stripe asks for.
    request_id: Option<String>,
}

impl Response {
    /// Returns the text of an error about this response, which ends with the id of its request.
    pub fn describe(&self, problem: impl Display) -> String {
        match &self.request_id {
            Some(id) => format!("{problem} (Request-Id {id:.100})"),
            None => problem.to_string(),
        }
    }

    /// Logs the id of the request, for an error that has no place for it. The reason of a declined
    /// charge, for example, goes to the customer.
    pub fn log_refusal(&self) {
        if let Some(request_id) = &self.request_id {
            let status = self.status.as_u16();
            tracing::info!(status, request_id, "the gateway has refused a request");
        }
    }

    /// Parses the body of a successful response. Any other response becomes `InDoubt`, because the
    /// provider may have acted on the request.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, GatewayError> {
        if !self.status.is_success() {
            return Err(GatewayError::in_doubt(self.describe(self.status)));
        }
        // The error names only the position, because serde's own message quotes the body, and the
        // body may contain the payment method.
        serde_json::from_slice(&self.body).map_err(|error| {
            let place = format!("line {}, column {}", error.line(), error.column());
            GatewayError::in_doubt(self.describe(format!("invalid response at {place}")))
        })
    }
}

/// Sends a request, and reads the whole response.
pub async fn send(request: RequestBuilder) -> Result<Response, GatewayError> {
    send_up_to(request, MAX_RESPONSE_BYTES).await
}

/// Does the same as [`send`], but with the larger limits for a page of a list.
pub async fn fetch_page(request: RequestBuilder) -> Result<Response, GatewayError> {
    send_up_to(request.timeout(PAGE_TIMEOUT), MAX_PAGE_BYTES).await
}

async fn send_up_to(request: RequestBuilder, max_bytes: usize) -> Result<Response, GatewayError> {
    let mut incoming = request.send().await.map_err(transport_error)?;
    let status = incoming.status();
    let retry_after = retry_after(incoming.headers());
    let request_id = incoming.headers().get("request-id");
    let mut response = Response {
        status,
        body: Vec::new(),
        request_id: request_id.and_then(|id| Some(id.to_str().ok()?.to_owned())),
    };
    // A service keeps checking a wrong key, so only the first refusal in a row is logged.
    static WAS_REFUSED: AtomicBool = AtomicBool::new(false);
    let was_refused = WAS_REFUSED.swap(status == StatusCode::UNAUTHORIZED, Ordering::Relaxed);
    if status == StatusCode::UNAUTHORIZED {
        if !was_refused {
            response.log_refusal();
        }
        return Err(GatewayError::WrongKey);
    }
    if status == StatusCode::TOO_MANY_REQUESTS {
        return Err(GatewayError::Unavailable {
            reason: response.describe(status),
            retry_after,
        });
    }
    // Unlike a 429, a 503 does not prove that the request had no effect, because a proxy also sends
    // 503 when it has lost the response of the server behind it.
    if status == StatusCode::SERVICE_UNAVAILABLE && retry_after.is_some() {
        return Err(GatewayError::InDoubt {
            reason: response.describe(status),
            retry_after,
        });
    }
    while let Some(chunk) = incoming.chunk().await.map_err(transport_error)? {
        response.body.extend_from_slice(&chunk);
        if response.body.len() > max_bytes {
            return Err(GatewayError::in_doubt("the response is too large"));
        }
    }
    Ok(response)
}

/// Returns the wait that the header `Retry-After` asks for. The header holds either a number of
/// seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    match value.parse() {
        Ok(0) => None,
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(value)
            .ok()?
            .duration_since(SystemTime::now())
            .ok(),
    }
}

/// Classifies a failure of the connection. Only a failure to connect proves that the request had no
/// effect. The text of reqwest's error is left out, because its URL may contain a secret.
fn transport_error(error: reqwest::Error) -> GatewayError {
    if error.is_connect() {
        return GatewayError::Unavailable {
            reason: "no connection".to_owned(),
            retry_after: None,
        };
    }
    GatewayError::in_doubt(if error.is_timeout() {
        "timeout"
    } else {
        "the connection broke"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_key_may_end_in_a_line_end_but_must_be_one_line() {
        let client =
            |key| Client::new(&GatewayConfig::new("http://127.0.0.1:1", Some(key)).read_files()?);
        let request = client("key\n")
            .unwrap()
            .bearer_request(Method::GET, &[], &[]);
        assert_eq!(
            request.build().unwrap().headers()["authorization"],
            "Bearer key"
        );
        let error = client("old\nnew").err().unwrap().to_string();
        assert!(error.starts_with("GATEWAY_API_KEY: "), "{error}");
    }

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date_in_the_future() {
        let seconds = |value: &str| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            retry_after(&headers).map(|delay| delay.as_secs())
        };
        assert_eq!(seconds("7"), Some(7));
        let in_an_hour = httpdate::fmt_http_date(SystemTime::now() + Duration::from_hours(1));
        assert!(matches!(seconds(&in_an_hour), Some(3_500..=3_600)));
        for value in ["0", "-1", "soon", "Sun, 06 Nov 1994 08:49:37 GMT"] {
            assert_eq!(seconds(value), None, "{value}");
        }
    }
}
