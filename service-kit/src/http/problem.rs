//! Errors as a client sees them: RFC 9457 problem details.

use std::collections::BTreeMap;
use std::error::Error;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outbox_core::db::DbErrorClass;
use outbox_core::telemetry::error_chain;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::refusals::Refusal;

/// The advice in a 503 that may have interrupted a write. A commit that is slow, or whose connection
/// breaks, can succeed all the same, so a plain "retry later" would invite a second effect.
pub(crate) const OUTCOME_UNKNOWN: &str =
    "a change may have committed all the same, so retry only a request that is safe to repeat";

/// An error as the client sees it. It never shows an internal text.
#[derive(Debug, Clone)]
pub struct Problem {
    status: StatusCode,
    detail: String,
    errors: BTreeMap<String, String>,
    /// For the log only.
    cause: Option<Cause>,
}

impl Problem {
    /// A problem that `detail` explains to the client.
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
            errors: BTreeMap::new(),
            cause: None,
        }
    }

    /// 400: the request is malformed.
    pub fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    /// 404: the resource does not exist.
    pub fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, detail)
    }

    /// 422: `errors` says what is wrong with each field.
    pub fn invalid(errors: BTreeMap<String, String>) -> Self {
        let detail = "one or more fields are not valid";
        Self {
            errors,
            ..Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
        }
    }

    /// 503, with its cause for the log.
    pub(crate) fn refused(refusal: Refusal, detail: &str) -> Self {
        let cause = Cause {
            message: detail.to_owned(),
            refusal: Some(refusal),
            is_closed_connection: false,
        };
        Self {
            cause: Some(cause),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
        }
    }

    /// 500, or 503 if the database is the cause and not the content of the request.
    pub fn internal(error: &(dyn Error + 'static)) -> Self {
        let class = DbErrorClass::of(error)
            .filter(|class| *class != DbErrorClass::Data && !is_raised_by_a_rule(error));
        let (status, detail) = match class {
            None => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the service failed and logged the failure".to_owned(),
            ),
            Some(DbErrorClass::WriteBarrier) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the service is recovering its data and cannot make this change yet; retry later"
                    .to_owned(),
            ),
            Some(DbErrorClass::Contention) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the data that this request needs is busy; {OUTCOME_UNKNOWN}"),
            ),
            Some(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the service cannot use its database now; {OUTCOME_UNKNOWN}"),
            ),
        };
        let cause = Cause {
            message: error_chain(error),
            refusal: class.map(Refusal::Database),
            is_closed_connection: DbErrorClass::is_closed_connection(error),
        };
        Self {
            cause: Some(cause),
            ..Self::new(status, detail)
        }
    }
}

/// Returns true for a plain `RAISE` in a trigger or a function, which a retry would meet again.
fn is_raised_by_a_rule(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| (*error).source())
        .filter_map(|error| error.downcast_ref::<sqlx::Error>()?.as_database_error())
        .any(|error| error.code().as_deref() == Some("P0001"))
}

impl From<sqlx::Error> for Problem {
    fn from(error: sqlx::Error) -> Self {
        Self::internal(&error)
    }
}

impl From<outbox_core::Error> for Problem {
    fn from(error: outbox_core::Error) -> Self {
        Self::internal(&error)
    }
}

impl From<QueryRejection> for Problem {
    fn from(rejection: QueryRejection) -> Self {
        // axum's text says first what it read, then what is wrong with it.
        let text = rejection.body_text();
        let (_, reason) = text.split_once(": ").unwrap_or_default();
        Self::bad_request(format!("the query is not valid: {reason}"))
    }
}

/// Why a response is an error, for the log.
#[derive(Debug, Clone)]
pub(crate) struct Cause {
    pub message: String,
    /// `None` for a failure of the service itself, which gets 500.
    pub refusal: Option<Refusal>,
    pub is_closed_connection: bool,
}

/// Why the service did not do what the request asks for (RFC 9457).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(crate) struct Body {
    /// What is wrong with this request.
    detail: String,
    /// What is wrong with each invalid field. A key is a path such as `total.amount` or
    /// `items[0].name`, or `.` for the whole body.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    errors: BTreeMap<String, String>,
    /// The HTTP status.
    status: u16,
    /// The name of the HTTP status.
    title: &'static str,
    /// Always `about:blank`: the problem has no meaning beyond its status.
    #[serde(rename = "type")]
    kind: &'static str,
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = Body {
            detail: self.detail,
            errors: self.errors,
            status: self.status.as_u16(),
            title: self.status.canonical_reason().unwrap_or("Error"),
            kind: "about:blank",
        };
        let mut response = (self.status, Json(body)).into_response();
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(cause) = self.cause {
            response.extensions_mut().insert(cause);
        }
        response
    }
}
