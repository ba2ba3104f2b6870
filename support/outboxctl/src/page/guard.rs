//! Checks each request to the page and adds headers to each response, because a browser also runs pages of other sites.

use std::net::IpAddr;

use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

/// Only files of this server, no inline script or style, and no other site may show the page in a frame.
const CONTENT: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                       form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const HEADERS: [(HeaderName, &str); 4] = [
    (CONTENT_SECURITY_POLICY, CONTENT),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "same-origin"),
    (CACHE_CONTROL, "no-store"),
];

/// `name` is the page's own name, if it has one besides the address.
pub(super) async fn guard(State(name): State<Option<String>>, request: Request, next: Next) -> Response {
    let refuse = |status, reason: &'static str| (status, reason).into_response();
    let Some(host) = host(request.headers()).filter(|host| is_ours(host, name.as_deref())) else {
        // Another site can point its own host name to this machine, and the browser would then treat both as one site.
        return refuse(StatusCode::MISDIRECTED_REQUEST, "open this page by IP address or as localhost");
    };
    if !request.method().is_safe() && !is_from(&host, request.headers()) {
        return refuse(StatusCode::FORBIDDEN, "the request comes from another site");
    }
    let mut response = next.run(request).await;
    response.headers_mut().extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

fn host(headers: &HeaderMap) -> Option<Authority> {
    headers.get(HOST)?.to_str().ok()?.parse().ok()
}

fn is_ours(host: &Authority, own_name: Option<&str>) -> bool {
    let name = host.host().trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || name.parse::<IpAddr>().is_ok() || Some(name) == own_name
}

/// Browsers send the origin with every request that may change something; programs send none.
fn is_from(host: &Authority, headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else { return true };
    let origin: Option<Uri> = origin.to_str().ok().and_then(|origin| origin.parse().ok());
    origin.and_then(|origin| origin.into_parts().authority).as_ref() == Some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_localhost_and_its_own_name_lead_to_the_page() {
        let is_ours = |host: &str| is_ours(&host.parse().unwrap(), Some("outbox.example"));
        assert!(
            ["127.0.0.1:8000", "localhost:8000", "[::1]:8000", "10.0.0.7", "outbox.example"].into_iter().all(is_ours)
        );
        assert!(!["attacker.example:8000", "localhost.attacker.example"].into_iter().any(is_ours));
    }

    #[test]
    fn a_form_of_another_site_or_port_is_refused() {
        let host = "127.0.0.1:8000".parse().unwrap();
        let from = |origin: &str| is_from(&host, &[(ORIGIN, origin.parse().unwrap())].into_iter().collect());
        assert!(from("http://127.0.0.1:8000"));
        assert!(!["http://127.0.0.1:8080", "https://attacker.example", "null"].into_iter().any(from));
    }
}
