//! A route that requires a role. docs/tokens.md quotes the route.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use axum::http::StatusCode;
use axum::middleware::map_request_with_state;
use axum::routing::get;
use axum::{Json, Router};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use outbox_core::telemetry::Health;
use serde_json::json;
use test_support::http_client;
use tokio::net::TcpListener;
use uuid::Uuid;

use super::{Issuer, authenticate};
use crate::http::{Caller, Problem};

fn require_role(caller: &Caller, role: &str) -> Result<(), Problem> {
    let roles = caller.claims()["roles"].as_array();
    if roles.is_some_and(|roles| roles.iter().any(|granted| granted == role)) {
        return Ok(());
    }
    let detail = format!("you need the role {role}");
    Err(Problem::new(StatusCode::FORBIDDEN, detail))
}

async fn staff_report(caller: Caller) -> Result<&'static str, Problem> {
    require_role(&caller, "staff")?;
    Ok("for staff only")
}

#[tokio::test]
async fn a_test_can_give_a_caller_a_role() {
    let customer = Caller::new(Some(Uuid::new_v4()));
    let clerk = customer.clone().with_claims(json!({"roles": ["staff"]}));
    assert!(staff_report(clerk).await.is_ok());
    assert!(staff_report(customer).await.is_err());
    assert!(staff_report(Caller::new(None)).await.is_err());
}

#[test]
fn a_logged_caller_shows_no_claim() {
    let caller = Caller::new(None).with_claims(json!({"email": "alice@shop.example"}));
    assert_eq!(format!("{caller:?}"), "Caller { id: None, .. }");
}

fn signing_key() -> EncodingKey {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref())
}

#[tokio::test]
async fn a_route_reads_the_claims_of_a_verified_token_only() {
    let http = http_client();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let keys_url = format!("{url}/keys").parse().unwrap();
    let issuer = Issuer::new(url.clone(), "shop".to_owned(), Some(keys_url)).unwrap();
    let key = signing_key();
    let public_key = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    let router = Router::new()
        .route("/report", get(staff_report))
        .layer(map_request_with_state(Some(issuer.clone()), authenticate))
        .route("/keys", get(Json(json!({"keys": [public_key]}))));
    tokio::spawn(axum::serve(listener, router).into_future());
    tokio::spawn(issuer.refresh_loop(Health::default()));

    for (key, subject, roles, status) in [
        (&key, "alice", json!(["customer", "staff"]), 200),
        (&key, "alice", json!(["customer"]), 403),
        (&key, "alice", json!(null), 403),
        (&key, "", json!(["staff"]), 401),
        (&signing_key(), "alice", json!(["staff"]), 401),
    ] {
        let claims =
            json!({"iss": url, "aud": "shop", "exp": u32::MAX, "sub": subject, "roles": roles});
        let token = encode(&Header::new(Algorithm::ES256), &claims, key).unwrap();
        let request = http.get(format!("{url}/report")).bearer_auth(token);
        assert_eq!(request.send().await.unwrap().status(), status, "{claims}");
    }
}
