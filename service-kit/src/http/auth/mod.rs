//! Optional authentication with bearer tokens (RFC 6750).

mod issuer;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use axum::extract::{FromRequestParts, OptionalFromRequestParts, Request, State};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use uuid::Uuid;

pub use self::issuer::Issuer;
use super::headers::single;
use super::problem::Problem;

/// Extracts the authenticated caller.
///
/// A request without a valid token has no caller, so this extractor responds with 401 even on a
/// [public route](crate::Service::with_public_routes). To serve unauthenticated clients too, extract
/// an `Option<Caller>` there, which is `None` only for a request without the header `Authorization`.
/// A token that is invalid still gets 401, and one that needs an unreachable issuer gets 503.
/// Without `OIDC_ISSUER`, as under `cargo dev` and in a scenario, `Option<Caller>` is always `Some`.
#[derive(Clone)]
#[non_exhaustive]
pub struct Caller {
    /// The token's subject, hashed (UUIDv5) unless it is a UUID. `None` if authentication is off.
    pub id: Option<Uuid>,
    claims: Arc<Value>,
}

/// Leaves the claims out, because they often hold personal data, and you may log a `Caller`.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Caller {
    /// Creates a caller, for example for a test. `None` stands for a service without authentication.
    pub fn new(id: Option<Uuid>) -> Self {
        Self {
            id,
            claims: Arc::default(),
        }
    }

    /// Gives the caller these claims, for example to test a route that requires a role. The `id`
    /// stays as it is, even if the claims have a subject.
    #[must_use]
    pub fn with_claims(self, claims: Value) -> Self {
        Self {
            claims: Arc::new(claims),
            ..self
        }
    }

    /// Returns all claims of the verified token as a JSON object, or `null` if authentication is
    /// off. In both cases, a claim that is missing reads as `null`.
    ///
    /// # Examples
    ///
    /// ```
    /// use serde_json::json;
    /// use service_kit::http::Caller;
    ///
    /// let caller = Caller::new(Some(uuid::Uuid::new_v4())).with_claims(json!({"tenant": "acme"}));
    /// assert_eq!(caller.claims()["tenant"], "acme");
    /// assert!(caller.claims()["roles"].is_null());
    /// ```
    pub fn claims(&self) -> &Value {
        &self.claims
    }

    /// Returns true if the caller is `owner`, or authentication is off.
    pub fn may_access(&self, owner: impl Into<Option<Uuid>>) -> bool {
        self.id.is_none() || self.id == owner.into()
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        if let Some(caller) = parts.extensions.get::<Self>() {
            return Ok(caller.clone());
        }
        let problem = match parts.extensions.get() {
            Some(Unverified(problem)) => problem.clone(),
            None => issuer::invalid("this route verifies no token"),
        };
        Err(problem.into_response())
    }
}

impl<S: Send + Sync> OptionalFromRequestParts<S> for Caller {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Option<Self>, Response> {
        // If a token that we cannot verify gave `None` too, a member whose token has just expired
        // would pass for an unauthenticated client, and the route would store that member's data
        // without an owner.
        if !parts.headers.contains_key(AUTHORIZATION) {
            return Ok(parts.extensions.get().cloned());
        }
        <Self as FromRequestParts<S>>::from_request_parts(parts, state)
            .await
            .map(Some)
    }
}

/// Marks a request that axum has routed to a public route.
#[derive(Debug, Clone)]
pub struct PublicRoute;

/// Why a request to a public route has no caller. If an outage of the issuer became a 401, a client
/// might log its user out.
#[derive(Clone)]
struct Unverified(Problem);

/// Protects every route except the public ones.
pub async fn authenticate(
    State(issuer): State<Option<Arc<Issuer>>>,
    mut request: Request,
) -> Result<Request, Problem> {
    let caller = match issuer {
        Some(issuer) => identify(&issuer, request.headers()).await,
        None => Ok(Caller::new(None)),
    };
    let extensions = request.extensions_mut();
    match caller {
        Ok(caller) => {
            extensions.insert(caller);
        }
        // An unauthenticated client gets no caller at all, because a caller without an id may access
        // everything.
        Err(problem) if extensions.get::<PublicRoute>().is_some() => {
            extensions.insert(Unverified(problem));
        }
        Err(problem) => return Err(problem),
    }
    Ok(request)
}

async fn identify(issuer: &Issuer, headers: &HeaderMap) -> Result<Caller, Problem> {
    let (_, token) = single(headers, &AUTHORIZATION)?
        .and_then(|value| value.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .ok_or_else(|| issuer::invalid("missing"))?;
    let (subject, claims) = issuer.verify(token.trim()).await?;
    let id = subject
        .parse()
        .unwrap_or_else(|_| Uuid::new_v5(&Uuid::NAMESPACE_OID, subject.as_bytes()));
    Ok(Caller::new(Some(id)).with_claims(claims))
}
