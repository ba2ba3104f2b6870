//! Optional authentication with bearer tokens (RFC 6750).

mod issuer;

use std::sync::Arc;

use axum::extract::{Extension, FromRequestParts, MatchedPath, Request, State};
use axum::http::header::AUTHORIZATION;
use uuid::Uuid;

pub use self::issuer::Issuer;
use super::headers::single;
use super::problem::Problem;

/// Extracts the authenticated caller.
#[derive(Debug, Clone, FromRequestParts)]
#[from_request(via(Extension))]
#[non_exhaustive]
pub struct Caller {
    /// The token's subject, hashed (UUIDv5) unless it is a UUID. `None` if authentication is off.
    pub id: Option<Uuid>,
}

impl Caller {
    /// Creates a caller, for example for a test. `None` stands for a service without authentication.
    pub fn new(id: Option<Uuid>) -> Self {
        Self { id }
    }

    /// Returns true if the caller is `owner`, or authentication is off.
    pub fn may_access(&self, owner: impl Into<Option<Uuid>>) -> bool {
        self.id.is_none() || self.id == owner.into()
    }
}

/// Protects every route except the API documentation and those below `/webhooks/`. The sender of a
/// webhook has no token, so its handler must verify a signature instead.
pub async fn authenticate(
    State(issuer): State<Option<Arc<Issuer>>>,
    mut request: Request,
) -> Result<Request, Problem> {
    let route = request.extensions().get().map_or("", MatchedPath::as_str);
    if matches!(
        route,
        "/openapi.json" | "/docs" | "/docs/" | "/docs/{*rest}"
    ) || route.starts_with("/webhooks/")
    {
        return Ok(request);
    }
    let mut id = None;
    if let Some(issuer) = issuer {
        let (_, token) = single(request.headers(), &AUTHORIZATION)?
            .and_then(|value| value.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .ok_or_else(|| issuer::invalid("missing"))?;
        let subject = issuer.verify(token.trim()).await?;
        id = Some(
            subject
                .parse()
                .unwrap_or_else(|_| Uuid::new_v5(&Uuid::NAMESPACE_OID, subject.as_bytes())),
        );
    }
    request.extensions_mut().insert(Caller::new(id));
    Ok(request)
}
