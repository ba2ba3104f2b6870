//! A token issuer, which signs whatever claims a test asks for.

use std::fmt;
use std::sync::{Arc, Mutex};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use axum::http::StatusCode;
use axum::{Json, Router};
use jsonwebtoken::crypto::aws_lc;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, get_current_timestamp};
use serde_json::{Value, json};

use crate::FakeServer;

const AUDIENCE: &str = "tests";
const LIFETIME_SECONDS: u64 = 60 * 60;

/// Has one signing key, and serves the list of its public keys until you drop it.
pub struct Issuer {
    url: String,
    key: EncodingKey,
    /// The keys that the issuer lists, or `None` during an outage.
    listed: Arc<Mutex<Option<Vec<Jwk>>>>,
    _server: FakeServer,
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer")
            .field("url", &self.url)
            .finish_non_exhaustive()
    }
}

impl Issuer {
    /// Starts an issuer with a new key, on a free port.
    pub fn start() -> Self {
        // jsonwebtoken has no default backend if a dependency of the tested service turns on a second one.
        let _ = aws_lc::DEFAULT_PROVIDER.install_default();
        let listed = Arc::<Mutex<Option<Vec<Jwk>>>>::default();
        let shared = Arc::clone(&listed);
        let keys = async move || match &*shared.lock().unwrap() {
            Some(keys) => Ok(Json(json!({"keys": keys}))),
            None => Err(StatusCode::BAD_GATEWAY),
        };
        let router = Router::new().fallback(keys);
        let server = FakeServer::start(|listener| axum::serve(listener, router)).unwrap();
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let issuer = Self {
            url: server.url(),
            key: EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref()),
            listed,
            _server: server,
        };
        issuer.list_key();
        issuer
    }

    /// The issuer's name in its tokens, which is also the address of its keys.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The settings with which a service takes this issuer's tokens.
    pub fn settings(&self) -> [(&str, &str); 3] {
        [
            ("OIDC_ISSUER", &self.url),
            ("OIDC_JWKS_URL", &self.url),
            ("OIDC_AUDIENCE", AUDIENCE),
        ]
    }

    /// Lists these keys from now on. `None` begins an outage.
    pub fn list(&self, keys: Option<Vec<Jwk>>) {
        *self.listed.lock().unwrap() = keys;
    }

    /// Lists the key with which the issuer signs.
    pub fn list_key(&self) {
        let key = Jwk::from_encoding_key(&self.key, Algorithm::ES256).unwrap();
        self.list(Some(vec![key]));
    }

    /// Signs a fresh token, by a clock that is `seconds_ahead` of ours.
    pub fn token(&self, key_id: Option<&str>, seconds_ahead: u64) -> String {
        let now = get_current_timestamp() + seconds_ahead;
        self.sign(key_id, &json!({"nbf": now}))
    }

    /// Signs a token that has `claims`, and whatever else a valid token needs.
    pub fn sign(&self, key_id: Option<&str>, claims: &Value) -> String {
        let expiry = get_current_timestamp() + LIFETIME_SECONDS;
        let mut all = json!({"iss": self.url, "aud": AUDIENCE, "sub": "alice", "exp": expiry});
        for (name, value) in claims.as_object().expect("the claims are a JSON object") {
            all[name] = value.clone();
        }
        let mut header = Header::new(Algorithm::ES256);
        header.kid = key_id.map(str::to_owned);
        encode(&header, &all, &self.key).unwrap()
    }
}
