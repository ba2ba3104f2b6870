//! Authentication, and protection against DNS rebinding, CSRF and XSS.

use std::net::IpAddr;

use axum::extract::{Request, State};
use axum::http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, HeaderMap, HeaderName,
    HeaderValue, ORIGIN, REFERRER_POLICY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use subtle::ConstantTimeEq;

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
    let refuse = |status, reason: &'static str| (status, reason).into_response();
    let Some(host) =
        host(request.headers()).filter(|host| is_allowed_host(host, access.host_name.as_deref()))
    else {
        return refuse(
            StatusCode::MISDIRECTED_REQUEST,
            "unknown host name: set UI_NAME",
        );
    };
    if !request.method().is_safe() && !is_same_origin(&host, request.headers()) {
        return refuse(StatusCode::FORBIDDEN, "the request comes from another site");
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

/// Browsers send the origin with every request that may change something; programs send none.
fn is_same_origin(host: &Authority, headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else {
        return true;
    };
    let origin: Option<Uri> = origin.to_str().ok().and_then(|origin| origin.parse().ok());
    origin
        .and_then(|origin| origin.into_parts().authority)
        .as_ref()
        == Some(host)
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

    #[test]
    fn a_form_of_another_site_or_port_is_refused() {
        let host = "127.0.0.1:8000".parse().unwrap();
        let from = |origin: &str| {
            is_same_origin(
                &host,
                &[(ORIGIN, origin.parse().unwrap())].into_iter().collect(),
            )
        };
        assert!(from("http://127.0.0.1:8000"));
        assert!(
            !["http://127.0.0.1:8080", "https://attacker.example", "null"]
                .into_iter()
                .any(from)
        );
    }
}
