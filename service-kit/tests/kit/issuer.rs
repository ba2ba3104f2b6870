//! What a service does when its token issuer is down, has another time, or differs from its settings.

use serde_json::json;
use test_support::issuer::Issuer;
use test_support::processes::{await_readiness, await_reason, await_unhealthy};
use test_support::requests::send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, Service, eventually, http_client};

use crate::health::await_ready_gauge;
use crate::{LONG_DRAIN, put_parcel, start_template, stop_and_read_log};

/// Starts a service that takes the tokens of `issuer`.
pub async fn start_with_issuer(issuer: &Issuer, nats: &Nats, more: &[(&str, &str)]) -> Service {
    start_template(nats, &[&issuer.settings(), more].concat()).await
}

async fn put_status(service: &Service, token: &str) -> u16 {
    let put = put_parcel(&http_client(), &service.url(""));
    send(put.bearer_auth(token)).await.status
}

#[tokio::test]
async fn a_service_is_unready_until_it_has_keys_and_its_other_tasks_run_meanwhile() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start();
    issuer.list(None);
    let service = start_with_issuer(&issuer, &nats, &[]).await;
    let get = |path| http_client().get(service.admin_url(path));
    await_unhealthy(&service, "OIDC issuer").await;

    for (keys, cause) in [(None, "Bad Gateway"), (Some(Vec::new()), "is empty")] {
        issuer.list(keys);
        await_reason(&service, cause).await;
        let ready = send(get("/health/ready")).await;
        assert_eq!(ready.status, 503, "{ready:?}");
        assert!(ready.body.contains(issuer.url()), "{ready:?}");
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
    let issuer = Issuer::start();
    let service = start_with_issuer(&issuer, &nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    issuer.list(None);
    // An unknown key makes the service ask the issuer.
    assert_eq!(
        put_status(&service, &issuer.token(Some("new"), 0)).await,
        503
    );
    await_unhealthy(&service, "OIDC issuer").await;

    // A slow database can fail one check, but the issuer stays down, and so would fail them all.
    await_readiness(&service, 200, "").await;
    assert_eq!(put_status(&service, &issuer.token(None, 0)).await, 201);
}

#[tokio::test]
async fn the_issuers_clock_may_be_a_minute_ahead() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start();
    let service = start_with_issuer(&issuer, &nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    assert_eq!(put_status(&service, &issuer.token(None, 59)).await, 201);
    assert_eq!(put_status(&service, &issuer.token(None, 100)).await, 401);
}

#[tokio::test]
async fn good_tokens_that_a_wrong_setting_refuses_cause_one_warning_and_forged_tokens_none() {
    let issuer = Issuer::start();
    let forger = Issuer::start();
    for (setting, signer, warnings) in [
        ("OIDC_AUDIENCE", &issuer, 1),
        ("OIDC_ISSUER", &issuer, 1),
        ("OIDC_ISSUER", &forger, 0),
    ] {
        let nats = Nats::start().await.unwrap();
        let mistake = (setting, "https://mistyped.example");
        let service = start_with_issuer(&issuer, &nats, &[mistake, LONG_DRAIN]).await;
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        for _ in 0..5 {
            assert_eq!(put_status(&service, &signer.token(None, 0)).await, 401);
        }

        let log = stop_and_read_log(&service).await;
        let warning = format!("differs from {setting}");
        assert_eq!(log.matches(&warning).count(), warnings, "{log}");
    }
}

#[tokio::test]
async fn good_tokens_without_a_subject_cause_one_warning() {
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start();
    let service = start_with_issuer(&issuer, &nats, &[LONG_DRAIN]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    for subject in [json!(null), json!("")] {
        let token = issuer.sign(None, &json!({"sub": subject}));
        assert_eq!(put_status(&service, &token).await, 401);
    }

    let log = stop_and_read_log(&service).await;
    assert_eq!(log.matches("its claim sub is missing").count(), 1, "{log}");
}
