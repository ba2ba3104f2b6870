//! Bearer tokens from a third party's OIDC server.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use e2e_tests::Pair;
use serde_json::{Value, json};
use test_support::{eventually, free_port, http_client, node_with};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_unhealthy;
use crate::support::http::{order_of, send};

#[tokio::test]
#[ignore = "needs Node.js"]
async fn customers_reach_only_their_own_data_through_key_rotation_and_an_issuer_outage() {
    let url = format!("http://127.0.0.1:{}", free_port());
    let mut issuer = node_with("oauth2-mock-server@9.4.0")
        .await
        .unwrap()
        .args(["tests/e2e/issuer.js", &url])
        .spawn()
        .unwrap();
    let pair = Pair::builder()
        .setting("OIDC_ISSUER", &url)
        .setting("OIDC_AUDIENCE", "shop")
        .start()
        .await;
    let http = http_client();
    let mint = async |algorithm: &str, claims: Value| {
        let request = async || {
            http.post(format!("{url}/mint?{algorithm}"))
                .json(&claims)
                .send()
                .await?
                .text()
                .await
        };
        eventually(WAIT_TIMEOUT, "a token", request).await
    };
    let orders = pair.orders[0].url("/orders");
    let get = |url: &str, token: &str| send(http.get(url).bearer_auth(token));
    let place = |id, token| {
        send(
            http.post(&orders)
                .bearer_auth(token)
                .header("idempotency-key", "same")
                .json(&order_of(id)),
        )
    };

    let alice = mint("RS256", json!({"sub": Uuid::max()})).await;
    let bob = mint("RS256", json!({})).await;
    place(Uuid::max(), &bob).await.problem(403);
    let order = place(Uuid::max(), &alice).await.json();
    let id = order["id"].as_str().unwrap();
    assert_eq!(place(Uuid::max(), &alice).await.json()["id"], id);
    for query in [String::new(), format!("customer_id={}", Uuid::max())] {
        assert_eq!(
            get(&format!("{orders}?{query}"), &alice).await.json()["items"][0]["id"],
            id
        );
        assert_eq!(
            get(&format!("{orders}?{query}"), &bob).await.json()["items"],
            json!([])
        );
    }
    assert_eq!(
        place(Uuid::new_v5(&Uuid::NAMESPACE_OID, b"bob"), &bob)
            .await
            .status,
        201
    );

    let by_order = pair.payments[0].url(&format!("/payments?order_id={id}"));
    let payment = eventually(WAIT_TIMEOUT, "the payment", async || {
        get(&by_order, &alice).await.json()["id"]
            .as_str()
            .map(str::to_owned)
            .ok_or(())
    })
    .await;
    for request in [
        http.get(&by_order),
        http.get(pair.payments[0].url(&format!("/payments/{payment}"))),
        http.get(format!("{orders}/{id}")),
        http.post(format!("{orders}/{id}/cancel")),
    ] {
        send(request.try_clone().unwrap()).await.problem(401);
        send(request.try_clone().unwrap().bearer_auth(&bob))
            .await
            .problem(404);
        assert_eq!(send(request.bearer_auth(&alice)).await.status, 200);
    }

    for claims in [
        json!({"exp": 1}),
        json!({"exp": null}),
        json!({"nbf": u32::MAX}),
        json!({"aud": "other"}),
        json!({"aud": null}),
        json!({"iss": "other"}),
    ] {
        get(&orders, &mint("RS256", claims).await)
            .await
            .problem(401);
    }
    let claims = alice.split('.').nth(1).unwrap();
    // Three of these keys are new.
    for algorithm in ["RS256", "PS256", "ES256", "EdDSA"] {
        let token = mint(algorithm, json!({})).await;
        assert_eq!(get(&orders, &token).await.status, 200);
        get(
            &orders,
            &token.replace(token.split('.').nth(1).unwrap(), claims),
        )
        .await
        .problem(401);
    }
    let unsigned = |alg| {
        format!(
            "{}.{claims}.",
            BASE64_URL_SAFE_NO_PAD.encode(json!({"alg": alg, "kid": "foreign"}).to_string())
        )
    };
    for algorithm in ["none", "HS256", "RS256"] {
        get(&orders, &unsigned(algorithm)).await.problem(401);
    }
    assert_eq!(
        get(&pair.orders[0].url("/openapi.json"), "").await.json()["security"],
        json!([{"bearer": []}])
    );
    assert_eq!(
        get(&pair.orders[0].url("/docs/index.html"), "")
            .await
            .status,
        200
    );
    // The sandbox has no webhooks, but the route asks for no token.
    send(http.post(pair.payments[0].url("/webhooks/gateway")))
        .await
        .problem(404);

    issuer.kill().await.unwrap();
    get(&orders, &unsigned("RS256")).await.problem(503);
    await_unhealthy(&pair.orders[0], "OIDC issuer").await;
    assert_eq!(get(&orders, &alice).await.status, 200);
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn an_issuer_may_have_an_inner_and_an_outer_address() {
    let inner = format!("http://127.0.0.1:{}", free_port());
    let outer = "https://login.shop.invalid/realms/shop";
    let mut node = node_with("oauth2-mock-server@9.4.0").await.unwrap();
    let _issuer = node
        .args(["tests/e2e/issuer.js", &inner, outer])
        .spawn()
        .unwrap();
    let pair = Pair::builder()
        .order_setting("OIDC_ISSUER", outer)
        .order_setting("OIDC_AUDIENCE", "shop")
        .order_setting("OIDC_JWKS_URL", &format!("{inner}/jwks"))
        // The keys are on this machine, so the service must not ask this proxy for them.
        .order_setting("HTTP_PROXY", "http://127.0.0.1:1")
        .order_setting("NO_PROXY", "example.com")
        .start()
        .await;
    let http = http_client();
    eventually(WAIT_TIMEOUT, "the issuer listens", async || {
        http.get(&inner).send().await
    })
    .await;
    for (claims, status) in [(json!({}), 200), (json!({"iss": inner}), 401)] {
        let token = send(http.post(format!("{inner}/mint?RS256")).json(&claims)).await;
        let list = http.get(pair.orders[0].url("/orders"));
        assert_eq!(send(list.bearer_auth(token.body)).await.status, status);
    }
}
