//! Request bodies, with limits on their size and on the time to send them.

use std::collections::HashSet;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest, Request};
use axum::http::{HeaderMap, StatusCode, header};
use garde::Validate;
use serde::de::DeserializeOwned;
use serde_json::Deserializer;
use serde_json::value::RawValue;

use crate::http::headers::single;
use crate::http::problem::Problem;
use crate::http::validation;

pub(crate) const MAX_BODY_BYTES: usize = 64 * 1024;

const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Extracts a JSON object with serde, and checks its [`garde`] rules before your handler runs.
///
/// ```
/// use service_kit::http::JsonBody;
///
/// #[derive(serde::Deserialize, garde::Validate, utoipa::ToSchema)]
/// #[serde(deny_unknown_fields)]
/// struct Room {
///     #[garde(length(chars, min = 1, max = 100), custom(has_no_nul))]
///     name: String,
///     #[garde(range(min = 1))]
///     price_cents: i64,
/// }
///
/// /// PostgreSQL cannot store this character, so the client would get a 500.
/// fn has_no_nul(text: &str, _context: &()) -> garde::Result {
///     if text.contains('\0') {
///         return Err(garde::Error::new("must not contain NUL"));
///     }
///     Ok(())
/// }
///
/// async fn add_room(JsonBody(room): JsonBody<Room>) {}
/// ```
///
/// For an `Option`, put the rules into `inner`, as in
/// `#[garde(inner(length(chars, max = 500), custom(has_no_nul)))]`. To show the same rules in the
/// OpenAPI document, add `#[schema(max_length = 500, pattern = r"^[^\x00]*$")]`.
///
/// A wrong body gets 422, and `errors` has the path of the field. For example,
/// `{"name": "Attic"}` gets `"errors": {"price_cents": "is missing"}`. serde stops at the first
/// field that is missing or has a wrong type. If all types are right, the response names every
/// field that breaks a rule. garde reports a field under its Rust name, even if serde renames it.
///
/// An unknown field gets 422 too. Add `deny_unknown_fields` all the same, because utoipa then puts
/// that rule into the OpenAPI document. The attribute is also the only check for a type with
/// `#[serde(flatten)]`, `#[serde(tag)]` or `#[serde(untagged)]`, where serde hides the fields from
/// this extractor. Within an enum, serde also accepts an array in place of a struct.
///
/// The other rejections are 415 for another content type or encoding, 413 for more than 64 KiB,
/// 408 if the client does not finish the body, and 400 if the body is not JSON in UTF-8 or has an
/// object with two fields of one name.
#[derive(Debug)]
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned + Validate<Context = ()>, S: Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Problem> {
        let json = read_json(request).await?;
        validation::parse(json.get()).map(Self)
    }
}

/// Extracts the bytes of a body, for example to verify the signature of a webhook.
///
/// It rejects with 413 for more than 64 KiB, and with 408 if the client does not finish the body
/// within ten seconds.
#[derive(Debug)]
pub struct RawBody(pub Bytes);

impl RawBody {
    /// Reads a body with another limit than 64 KiB. Every connection may hold a body, so limit how
    /// many of your requests read a large one at once.
    pub async fn up_to(max_kib: usize, mut request: Request) -> Result<Self, Problem> {
        let too_large = || {
            let detail = format!("the body is larger than {max_kib} KiB");
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
        };
        if asks_to_send_more_than(max_kib * 1024, request.headers()) {
            return Err(too_large());
        }
        DefaultBodyLimit::max(max_kib * 1024).apply(&mut request);
        match tokio::time::timeout(BODY_TIMEOUT, Bytes::from_request(request, &())).await {
            Ok(Ok(body)) => Ok(Self(body)),
            Ok(Err(error)) if error.status() == StatusCode::PAYLOAD_TOO_LARGE => Err(too_large()),
            Ok(Err(_)) => Err(Problem::bad_request("the body is incomplete")),
            Err(_elapsed) => Err(Problem::new(
                StatusCode::REQUEST_TIMEOUT,
                "the body did not arrive in time",
            )),
        }
    }
}

impl<S: Sync> FromRequest<S> for RawBody {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Problem> {
        Self::up_to(MAX_BODY_BYTES / 1024, request).await
    }
}

/// A client that sends `Expect: 100-continue` waits before it uploads, and the first read of the
/// body would tell it to go ahead. Any other client is sending already, and is more likely to get
/// its response if the service reads up to the limit before it hangs up.
fn asks_to_send_more_than(max_bytes: usize, headers: &HeaderMap) -> bool {
    let length = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    headers.contains_key(header::EXPECT) && length > Some(max_bytes as u64)
}

async fn read_json(request: Request) -> Result<Box<RawValue>, Problem> {
    check_headers(request.headers())?;
    let RawBody(body) = RawBody::from_request(request, &()).await?;
    let json: Box<RawValue> = serde_json::from_str(text(&body)?).map_err(|error| {
        let location = format!("line {}, column {}", error.line(), error.column());
        Problem::bad_request(format!("the body is not valid JSON at {location}"))
    })?;
    match repeated_field(json.get()) {
        Some(field) => Err(Problem::bad_request(format!(
            "the body repeats the field {field}"
        ))),
        None => Ok(json),
    }
}

/// Requires uncompressed JSON. JSON has no parameters, so the bytes decide about the charset.
fn check_headers(headers: &HeaderMap) -> Result<(), Problem> {
    let content_type = single(headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    let unsupported = |detail| Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail);
    let media_type = content_type.split(';').next().unwrap_or_default();
    if !media_type.trim().eq_ignore_ascii_case("application/json") {
        return Err(unsupported("the body must be application/json"));
    }
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    if encodings.any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        return Err(unsupported("the body must not be compressed or encoded"));
    }
    Ok(())
}

/// Gives clearer encoding errors than the JSON parser.
fn text(body: &[u8]) -> Result<&str, Problem> {
    match std::str::from_utf8(body) {
        Ok(text) if text.starts_with('\u{feff}') => Err(Problem::bad_request(
            "the body begins with a byte-order mark; JSON has none",
        )),
        // UTF-16 and UTF-32 write a letter of ASCII with NUL bytes.
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(Problem::bad_request(
            "the body is not text in UTF-8; it may be compressed or in another charset",
        )),
    }
}

/// Finds a duplicate key, on which parsers disagree. Iterative, because deep nesting would overflow
/// the stack.
///
/// A derived struct rejects such a key by itself, but a map or a `serde_json::Value` in the body
/// would silently take the last value.
fn repeated_field(json: &str) -> Option<String> {
    let mut open_objects: Vec<HashSet<String>> = Vec::new();
    let mut rest = json;
    while let Some(start) = rest.find(['{', '}', '"']) {
        let token = &rest[start..];
        let mut length = 1;
        if token.starts_with('{') {
            open_objects.push(HashSet::new());
        } else if token.starts_with('}') {
            open_objects.pop();
        } else {
            let mut values = Deserializer::from_str(token).into_iter::<&RawValue>();
            let string = values.next()?.ok()?.get();
            length = string.len();
            if token[length..].trim_start().starts_with(':') {
                // An escape that stands for no character keeps its text.
                let field = serde_json::from_str(string).unwrap_or_else(|_| string.to_owned());
                let fields = open_objects.last_mut()?;
                if fields.contains(&field) {
                    return Some(field);
                }
                fields.insert(field);
            }
        }
        rest = &token[length..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_may_be_repeated_in_another_object_only() {
        let deep = format!("{}1{}", r#"{"a":"#.repeat(10_000), "}".repeat(10_000));
        let unique = [
            r#"{"a": {"a": "a"}, "b": [{"a": 1}, {"a": 1}, "a", "a"]}"#,
            r#"["a", "a"]"#,
            r#"{"a\"": 1, "a": "{"}"#,
        ];
        for json in unique.into_iter().chain([&*deep]) {
            assert_eq!(repeated_field(json), None, "{json}");
        }
        for json in [
            r#"{"a": 1, "a": 1}"#,
            r#"{"a": 1, "b": {"c": "}"}, "a" : 2}"#,
            r#"[{"b": [{}, {"a": {}, "\u0061": null}]}]"#,
        ] {
            assert_eq!(repeated_field(json).as_deref(), Some("a"), "{json}");
        }
        assert!(repeated_field(r#"{"\ud800": 1, "\ud800": 2}"#).is_some());
    }
}
