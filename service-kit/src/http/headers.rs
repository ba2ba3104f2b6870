//! Header validation.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::problem::Problem;

/// The value of a header that a request must not repeat.
///
/// # Errors
/// 400 if the request repeats it, or if its value is not ASCII.
pub fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, Problem> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() {
        return Err(Problem::bad_request(format!(
            "the header {name} is repeated"
        )));
    }
    let malformed = |_| Problem::bad_request(format!("the header {name} is malformed"));
    first
        .map(HeaderValue::to_str)
        .transpose()
        .map_err(malformed)
}

/// Whether `text` is 1 to `max_len` visible ASCII characters.
pub fn is_visible_ascii(text: &str, max_len: usize) -> bool {
    (1..=max_len).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}
