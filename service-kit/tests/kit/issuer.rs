//! What a service does when its token issuer is down, has another time, or differs from its settings.

use std::sync::{Arc, Mutex};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use axum::http::StatusCode;
use axum::{Json, Router};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, get_current_timestamp};
use serde_json::json;
use test_support::processes::await_unhealthy;
use test_support::requests::send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{FakeServer, Nats, Service, eventually, http_client};

use crate::health::await_ready_gauge;
use crate::{LONG_DRAIN, put_parcel, start_template, stop_and_read_log};

pub struct Issuer {
    url: String,
    key: EncodingKey,
    /// The keys that the issuer lists, or `None` during an outage.
    listed: Arc<Mutex<Option<Vec<Jwk>>>>,
    _server: FakeServer,
}

impl Issuer {
    pub async fn start() -> Self {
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

    /// Starts a service that takes this issuer's tokens.
    pub async fn start_service(&self, nats: &Nats, more: &[(&str, &str)]) -> Service {
        start_template(nats, &[&self.settings(), more].concat()).await
    }

    pub fn settings(&self) -> [(&str, &str); 3] {
        [
            ("OIDC_ISSUER", &self.url),
            ("OIDC_JWKS_URL", &self.url),
            ("OIDC_AUDIENCE", "parcels"),
        ]
    }

    pub fn list(&self, keys: Option<Vec<Jwk>>) {
        *self.listed.lock().unwrap() = keys;
    }

    fn list_key(&self) {
        let key = Jwk::from_encoding_key(&self.key, Algorithm::ES256).unwrap();
        self.list(Some(vec![key]));
    }

    /// Signs a fresh token, by a clock that is `seconds_ahead` of ours.
    pub fn token(&self, key_id: Option<&str>, seconds_ahead: u64) -> String {
        let now = get_current_timestamp() + seconds_ahead;
        let claims = json!({"iss": self.url, "aud": "parcels", "sub": "alice", "nbf": now, "exp": now + 300});
        let mut header = Header::new(Algorithm::ES256);
        header.kid = key_id.map(str::to_owned);
        encode(&header, &claims, &self.key).unwrap()
    }
}

async fn put_status(service: &Service, token: &str) -> u16 {
    let put = put_parcel(&http_client(), &service.url(""));
    send(put.bearer_auth(token)).await.status
}

#[tokio::test]
async fn a_service_is_unready_until_it_has_keys_and_its_other_tasks_run_meanwhile() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start().await;
    issuer.list(None);
    let service = issuer.start_service(&nats, &[]).await;
    let get = |path| http_client().get(service.admin_url(path));
    await_unhealthy(&service, "OIDC issuer").await;

    for (keys, cause) in [(None, "Bad Gateway"), (Some(Vec::new()), "is empty")] {
        issuer.list(keys);
        eventually(WAIT_TIMEOUT, cause, async || {
            let status = send(get("/health/status")).await.body;
            status.contains(cause).then_some(()).ok_or(status)
        })
        .await;
        let ready = send(get("/health/ready")).await;
        assert_eq!(ready.status, 503, "{ready:?}");
        assert!(ready.body.contains(&issuer.url), "{ready:?}");
    }
    let jetstream = nats.jetstream().await.unwrap();
    eventually(WAIT_TIMEOUT, "the relay creates its stream", async || {
        jetstream.get_stream("PARCELS").await
    })
    .await;
    await_ready_gauge(&service, 0).await;

    issuer.list_key();
    await_ready_gauge(&service, 1).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(put_status(&service, &issuer.token(None, 0)).await, 201);
}

#[tokio::test]
async fn a_later_outage_of_the_issuer_leaves_the_service_ready() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start().await;
    let service = issuer.start_service(&nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    issuer.list(None);
    // An unknown key makes the service ask the issuer.
    assert_eq!(
        put_status(&service, &issuer.token(Some("new"), 0)).await,
        503
    );
    await_unhealthy(&service, "OIDC issuer").await;

    // A slow database can fail one check, but the issuer stays down, and so would fail them all.
    eventually(WAIT_TIMEOUT, "the service is ready", async || {
        let ready = send(http_client().get(service.admin_url("/health/ready"))).await;
        (ready.status == 200).then_some(()).ok_or(ready)
    })
    .await;
    assert_eq!(put_status(&service, &issuer.token(None, 0)).await, 201);
}

#[tokio::test]
async fn the_issuers_clock_may_be_a_minute_ahead() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start().await;
    let service = issuer.start_service(&nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    assert_eq!(put_status(&service, &issuer.token(None, 59)).await, 201);
    assert_eq!(put_status(&service, &issuer.token(None, 100)).await, 401);
}

#[tokio::test]
async fn good_tokens_that_a_wrong_setting_refuses_cause_one_warning_and_forged_tokens_none() {
    let issuer = Issuer::start().await;
    let forger = Issuer::start().await;
    for (setting, signer, warnings) in [
        ("OIDC_AUDIENCE", &issuer, 1),
        ("OIDC_ISSUER", &issuer, 1),
        ("OIDC_ISSUER", &forger, 0),
    ] {
        let nats = Nats::start().await.unwrap();
        let mistake = (setting, "https://mistyped.example");
        let service = issuer.start_service(&nats, &[mistake, LONG_DRAIN]).await;
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        for _ in 0..5 {
            assert_eq!(put_status(&service, &signer.token(None, 0)).await, 401);
        }

        let log = stop_and_read_log(&service).await;
        let warning = format!("differs from {setting}");
        assert_eq!(log.matches(&warning).count(), warnings, "{log}");
    }
}
