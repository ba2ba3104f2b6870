//! An OpenID Connect issuer and its cached keys (JWKS). The cache is our own, because readiness depends
//! on its state, and an unauthenticated client must not be able to flood the issuer through it.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use jsonwebtoken::crypto::aws_lc;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use outbox_core::BoxError;
use outbox_core::telemetry::{Health, error_chain};
use reqwest::{Client, Url};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::health::SIGNING_KEYS;
use crate::http::problem::Problem;
use crate::http::refusals::Refusal;
use crate::start::StartError;

const COMPONENT: &str = "OIDC issuer";
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Keeps forged key ids from flooding the issuer.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// HMAC is not in the list, because the issuer's keys are public, so anybody could sign with them.
const ALGORITHMS: [Algorithm; 4] = [
    Algorithm::RS256,
    Algorithm::PS256,
    Algorithm::ES256,
    Algorithm::EdDSA,
];

pub struct Issuer {
    url: String,
    audience: String,
    /// `None` to find the keys through discovery.
    keys_url: Option<Url>,
    client: Client,
    keys: watch::Sender<JwkSet>,
    refresh: Notify,
    /// Allows one warning a minute.
    warnings: DefaultDirectRateLimiter,
}

impl Issuer {
    pub fn new(
        url: String,
        audience: String,
        keys_url: Option<Url>,
    ) -> Result<Arc<Self>, StartError> {
        // If another dependency of the service turns on jsonwebtoken's second backend, jsonwebtoken
        // has no default, and would panic at the first token.
        let _ = aws_lc::DEFAULT_PROVIDER.install_default();
        let client = match &keys_url {
            Some(keys_url) => keys_client(keys_url)
                .map_err(|error| StartError::setting("OIDC_JWKS_URL", error))?,
            None => {
                discovery_client(&url).map_err(|error| StartError::setting("OIDC_ISSUER", error))?
            }
        };
        let keys = watch::Sender::new(JwkSet { keys: Vec::new() });
        Ok(Arc::new(Self {
            url,
            audience,
            keys_url,
            client,
            keys,
            refresh: Notify::new(),
            warnings: RateLimiter::direct(Quota::per_minute(NonZeroU32::MIN)),
        }))
    }

    /// Returns the subject and the claims of a valid token.
    pub async fn verify(&self, token: &str) -> Result<(String, Value), Problem> {
        let header = decode_header(token)
            .ok()
            .filter(|header| ALGORITHMS.contains(&header.alg));
        let header = header.ok_or_else(|| invalid("unsupported format or algorithm"))?;
        let key = DecodingKey::from_jwk(&self.key(&header.kid).await?).map_err(invalid)?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&self.url]);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["iss", "aud", "exp"]);
        validation.validate_nbf = true;
        let verified = decode::<Value>(token, &key, &validation)
            .inspect_err(|error| self.warn_of_wrong_setting(error.kind()))
            .map_err(invalid)?;
        let subject = verified.claims["sub"].as_str().unwrap_or_default();
        if subject.is_empty() {
            // An issuer that leaves the claim out does so for every token, and the service is ready.
            if self.warnings.check().is_ok() {
                tracing::warn!(
                    "refused a token with a good signature, because its claim sub is missing or \
                     empty; if your clients get 401, let your issuer add that claim"
                );
            }
            return Err(invalid("no subject"));
        }
        Ok((subject.to_owned(), verified.claims))
    }

    /// With a wrong audience or issuer in its settings, a service is ready and refuses every token.
    /// jsonwebtoken checks the claims only after the signature, so a forged token causes no warning.
    /// But a token for another API of the same issuer does, so the health status does not change.
    fn warn_of_wrong_setting(&self, error: &ErrorKind) {
        let claim = match error {
            ErrorKind::InvalidAudience => "aud",
            ErrorKind::InvalidIssuer => "iss",
            ErrorKind::MissingRequiredClaim(claim) => claim,
            _ => return,
        };
        let (setting, expected) = match claim {
            "aud" => ("OIDC_AUDIENCE", &self.audience),
            "iss" => ("OIDC_ISSUER", &self.url),
            _ => return,
        };
        if self.warnings.check().is_ok() {
            tracing::warn!(
                expected,
                "refused a token with a good signature, because its claim {claim} is missing or \
                 differs from {setting}; if your clients get 401, check that setting"
            );
        }
    }

    /// An unknown id may be a new key, so it waits for a refresh.
    async fn key(&self, id: &Option<String>) -> Result<Jwk, Problem> {
        let mut updates = self.keys.subscribe();
        // An issuer with one key may omit its id.
        let find = || {
            self.keys
                .borrow()
                .keys
                .iter()
                .find(|key| id.is_none() || key.common.key_id == *id)
                .cloned()
        };
        if find().is_none() {
            self.refresh.notify_one();
            if timeout(FETCH_TIMEOUT, updates.changed()).await.is_err() {
                return Err(Problem::refused(
                    Refusal::IssuerUnavailable,
                    "the token issuer is unavailable; retry later",
                ));
            }
        }
        find().ok_or_else(|| invalid("unknown key"))
    }

    /// Fetches the keys again and again. The first keys make the instance ready.
    ///
    /// A later outage of the issuer does not make the instance unready, because the cached keys stay
    /// valid, and because that outage would take all instances away at once.
    pub async fn refresh_loop(self: Arc<Self>, health: Health) {
        loop {
            let pause = sleep(MIN_REFRESH_INTERVAL);
            match self.fetch().await {
                // An empty list must not make the instance ready. Later such a list does replace the
                // cached keys, because an issuer revokes a key by no longer listing it.
                Ok(set) if set.keys.is_empty() && health.is_failing(SIGNING_KEYS) => {
                    health.report_failure(COMPONENT, "its list of keys is empty", None);
                }
                Ok(set) => {
                    self.keys.send_replace(set);
                    health.recover(SIGNING_KEYS);
                    health.recover(COMPONENT);
                    let _ = timeout(REFRESH_INTERVAL, self.refresh.notified()).await;
                }
                Err(error) => health.report_failure(COMPONENT, error_chain(&*error), None),
            }
            pause.await;
        }
    }

    async fn fetch(&self) -> Result<JwkSet, BoxError> {
        let url = match &self.keys_url {
            Some(url) => url.clone(),
            None => self.discover_keys_url().await?,
        };
        let response = self.client.get(url).send().await?;
        Ok(response.error_for_status()?.json().await?)
    }

    /// OpenID Connect Discovery 1.0, section 4.
    async fn discover_keys_url(&self) -> Result<Url, BoxError> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.url.trim_end_matches('/')
        );
        let response = self.client.get(url).send().await?;
        let metadata: Value = response.error_for_status()?.json().await?;
        if metadata["issuer"] != self.url {
            return Err(format!(
                "OIDC_ISSUER must be {}; if the service cannot reach that address, also set OIDC_JWKS_URL",
                metadata["issuer"]
            )
            .into());
        }
        Ok(metadata["jwks_uri"]
            .as_str()
            .ok_or("jwks_uri is missing")?
            .parse()?)
    }
}

/// Plain HTTP is allowed here, because an address inside a cluster often has no certificate.
fn keys_client(url: &Url) -> Result<Client, BoxError> {
    match url.scheme() {
        "https" => {}
        "http" => tracing::warn!(
            "OIDC_JWKS_URL has no TLS: whoever can change that traffic can forge tokens"
        ),
        _ => return Err("must begin with https:// or http://".into()),
    }
    client(url, url.scheme() == "https")
}

fn discovery_client(issuer: &str) -> Result<Client, BoxError> {
    let url = Url::parse(issuer).map_err(|_| "must be a URL that begins with https://")?;
    if !is_local(&url) && !issuer.starts_with("https://") {
        return Err("must begin with https://, unless OIDC_JWKS_URL is set".into());
    }
    client(&url, !is_local(&url))
}

fn client(url: &Url, https_only: bool) -> Result<Client, BoxError> {
    let mut client = Client::builder()
        .https_only(https_only)
        .timeout(FETCH_TIMEOUT);
    // A proxy from HTTP_PROXY cannot reach an issuer on this machine.
    if is_local(url) {
        client = client.no_proxy();
    }
    Ok(client.build()?)
}

fn is_local(url: &Url) -> bool {
    matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"))
}

pub fn invalid(reason: impl std::fmt::Display) -> Problem {
    Problem::new(
        StatusCode::UNAUTHORIZED,
        format!("invalid bearer token: {reason}"),
    )
}
