//! Authentication, and protection against DNS rebinding, CSRF and XSS.

use std::net::IpAddr;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, HeaderMap, HeaderName,
    HeaderValue, REFERRER_POLICY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use subtle::ConstantTimeEq;
use tower_http::csrf::{CsrfLayer, ProtectionError};

const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                       form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const HEADERS: [(HeaderName, &str); 4] = [
    (CONTENT_SECURITY_POLICY, CSP),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "same-origin"),
    (CACHE_CONTROL, "no-store"),
];

#[derive(Clone, Default)]
pub(super) struct Access {
    pub host_name: Option<String>,
    pub token: Option<String>,
}

pub(super) async fn guard(State(access): State<Access>, request: Request, next: Next) -> Response {
    let own_name = access.host_name.as_deref();
    if !host(request.headers()).is_some_and(|host| is_allowed_host(&host, own_name)) {
        let reason = "unknown host name: set UI_NAME";
        return (StatusCode::MISDIRECTED_REQUEST, reason).into_response();
    }
    if access
        .token
        .is_some_and(|token| !authenticate(&request, &token))
    {
        let challenge = [(
            WWW_AUTHENTICATE,
            r#"Basic realm="outboxctl", charset="UTF-8""#,
        )];
        return (
            StatusCode::UNAUTHORIZED,
            challenge,
            "log in with the token as the password",
        )
            .into_response();
    }
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

fn authenticate(request: &Request, token: &str) -> bool {
    // A browser's first request has no credentials; that is not a failed login.
    let Some(header) = request.headers().get(AUTHORIZATION) else {
        return false;
    };
    // Read for each request, so that a token in a file can be rotated.
    let token = service_kit::config::secret("UI_TOKEN", token)
        .map_err(crate::output::log)
        .unwrap_or_default();
    let is_valid = !token.is_empty()
        && password(header).is_some_and(|password| password.ct_eq(token.as_bytes()).into());
    if !is_valid {
        crate::output::log(format!(
            "failed login: {} {}",
            request.method(),
            request.uri().path()
        ));
    }
    is_valid
}

/// RFC 7617 and RFC 6750.
fn password(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, value) = header.to_str().ok()?.split_once(' ')?;
    match &*scheme.to_ascii_lowercase() {
        "basic" => BASE64_STANDARD
            .decode(value)
            .ok()?
            .splitn(2, |byte| *byte == b':')
            .nth(1)
            .map(Vec::from),
        "bearer" => Some(value.into()),
        _ => None,
    }
}

fn host(headers: &HeaderMap) -> Option<Authority> {
    headers.get(HOST)?.to_str().ok()?.parse().ok()
}

fn is_allowed_host(host: &Authority, own_name: Option<&str>) -> bool {
    let name = host.host().trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || name.parse::<IpAddr>().is_ok() || Some(name) == own_name
}

/// Refuses a form that a page of another site or port submits. A browser would send the operator's
/// login with such a form.
pub(super) fn same_origin_only() -> CsrfLayer<fn(ProtectionError) -> Response> {
    CsrfLayer::new().with_rejection_response(|_| {
        (StatusCode::FORBIDDEN, "the request comes from another site").into_response()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_localhost_and_its_own_name_are_accepted() {
        let is_allowed_host =
            |host: &str| is_allowed_host(&host.parse().unwrap(), Some("outbox.example"));
        assert!(
            [
                "127.0.0.1:8000",
                "localhost:8000",
                "[::1]:8000",
                "10.0.0.7",
                "outbox.example"
            ]
            .into_iter()
            .all(is_allowed_host)
        );
        assert!(
            !["attacker.example:8000", "localhost.attacker.example"]
                .into_iter()
                .any(is_allowed_host)
        );
    }
}
