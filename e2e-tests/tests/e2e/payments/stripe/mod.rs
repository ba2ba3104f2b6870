//! Stripe: against localstripe or Stripe's test mode, and against recorded shapes for what
//! localstripe lacks.

mod disputes;
mod faults;

use std::assert_matches;
use std::time::{Instant, SystemTime};

use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use e2e_tests::Pair;
use e2e_tests::stripe::{FakeStripe, LocalStripe, Step, StripeReply, WEBHOOK_SECRET, send_webhook};
use payment_gateway::contract::{FirstCharge, Inputs, assert_contract, new_request, refund};
use payment_gateway::stripe::Stripe;
use payment_gateway::{Charge, ChargeQuery, ChargeStatus, Gateway, GatewayConfig, GatewayError};
use serde_json::{Value, json};
use test_support::processes::{UNREACHABLE_DATABASE, startup_error};
use test_support::sql::query_value;
use test_support::{Postgres, await_eq, http_client};
use tokio::net::TcpListener;
use uuid::Uuid;

use super::contract::BY_AMOUNT;
use super::money::audit_with;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::await_payment;

/// Test payment methods that both servers know: <https://docs.stripe.com/testing>.
const VISA: &str = "pm_card_visa";
const DECLINED_CARD: &str = "pm_card_chargeCustomerFail";

/// Stripe's name and localstripe's number of a card that needs 3-D Secure.
const AUTHENTICATION_CARD: (&str, &str) = ("pm_card_authenticationRequired", "4000002760003184");

/// The account that `STRIPE_TEST_URL` and `STRIPE_TEST_KEY` name, or else a localstripe.
struct StripeAccount {
    url: String,
    key: String,
    local: Option<LocalStripe>,
    http: reqwest::Client,
}

impl StripeAccount {
    async fn get() -> Self {
        let Ok(url) = std::env::var("STRIPE_TEST_URL") else {
            return Self::local().await;
        };
        let key = std::env::var("STRIPE_TEST_KEY").expect("STRIPE_TEST_URL needs STRIPE_TEST_KEY");
        assert!(
            key.starts_with("sk_test_"),
            "STRIPE_TEST_KEY must be a key of test mode"
        );
        // `http_client` trusts no certificate and uses no proxy, so it could not reach Stripe.
        let http = reqwest::Client::builder().timeout(WAIT_TIMEOUT);
        Self {
            url,
            key,
            local: None,
            http: http.build().unwrap(),
        }
    }

    async fn local() -> Self {
        let local = LocalStripe::start().await.unwrap();
        Self {
            url: local.url().to_owned(),
            key: "sk_test_local".to_owned(),
            local: Some(local),
            http: http_client(),
        }
    }

    fn gateway_url(&self) -> String {
        format!("stripe+{}", self.url)
    }

    async fn payment_method(&self, (name, number): (&str, &str)) -> String {
        if self.local.is_none() {
            return name.to_owned();
        }
        let card = format!(
            "type=card&card[number]={number}&card[exp_month]=12&card[exp_year]=2040&card[cvc]=123"
        );
        self.post("payment_methods", card).await["id"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    async fn post(&self, path: &str, form: String) -> Value {
        let request = self.http.post(format!("{}/v1/{path}", self.url)).body(form);
        self.send(request.header("content-type", "application/x-www-form-urlencoded"))
            .await
    }

    async fn read(&self, path: &str) -> Value {
        self.send(self.http.get(format!("{}/v1/{path}", self.url)))
            .await
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> Value {
        request
            .bearer_auth(&self.key)
            .send()
            .await
            .unwrap()
            .error_for_status()
            .unwrap()
            .json()
            .await
            .unwrap()
    }

    /// The one intent of an order.
    async fn intent_of(&self, order: Uuid) -> Value {
        let list = self.read("payment_intents?limit=100").await;
        let intents = list["data"].as_array().unwrap().iter();
        let own: Vec<_> = intents
            .filter(|intent| intent["metadata"]["order_id"] == json!(order))
            .collect();
        let [intent] = own[..] else {
            panic!("one intent: {own:#?}")
        };
        intent.clone()
    }

    async fn count_refunds(&self, order: Uuid) -> usize {
        let id = self.intent_of(order).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        self.read(&format!("refunds?payment_intent={id}")).await["data"]
            .as_array()
            .unwrap()
            .len()
    }

    async fn start_pair(&self) -> Pair {
        let pair = Pair::builder()
            .setting("RUST_LOG", "debug")
            .payment_setting("PAYMENT_GATEWAY_URL", &self.gateway_url())
            .payment_setting("GATEWAY_API_KEY", &self.key)
            .payment_setting("GATEWAY_WEBHOOK_SECRET", WEBHOOK_SECRET);
        pair.start().await
    }
}

async fn place(pair: &Pair, payment_method: &str) -> Uuid {
    pair.api
        .place_with(Uuid::new_v4(), 2_000, "EUR", Some(payment_method))
        .await
        .unwrap()
        .id
}

fn connect(url: &str, key: &str) -> Stripe {
    Stripe::new(&GatewayConfig::new(url, Some(key))).unwrap()
}

#[tokio::test]
#[ignore = "needs localstripe"]
async fn stripe_meets_the_contract() {
    let account = StripeAccount::get().await;
    let inputs = Inputs {
        captured: (500, VISA),
        declined: (500, DECLINED_CARD),
        pending: (500, &account.payment_method(AUTHENTICATION_CARD).await),
    };
    let stripe = connect(&account.gateway_url(), &account.key);
    assert_contract(&stripe, inputs).await.unwrap();
}

#[tokio::test]
async fn the_fake_stripe_meets_the_contract() {
    let stripe = FakeStripe::start(|call| match (call.step, call.amount) {
        (Step::Confirm, 513) => StripeReply::Declined("insufficient_funds"),
        (Step::Confirm, 1414) => StripeReply::RequiresAction(&[]),
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let [(_, url), (_, key), _] = stripe.settings();
    assert_contract(&connect(url, key), BY_AMOUNT)
        .await
        .unwrap();
}

#[tokio::test]
async fn stripe_needs_an_api_key() {
    let url = ("PAYMENT_GATEWAY_URL", "stripe+http://127.0.0.1:1");
    let error = startup_error("payment-service", &[UNREACHABLE_DATABASE, url]).await;
    assert!(error.contains("GATEWAY_API_KEY"), "{error}");
}

#[tokio::test]
#[ignore = "needs localstripe"]
async fn orders_are_paid_declined_and_refunded_once_even_across_a_restore() {
    let account = StripeAccount::get().await;
    let pair = account.start_pair().await;
    let first = place(&pair, VISA).await;
    pair.await_status(first, "paid").await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();

    let paid = place(&pair, VISA).await;
    let refunded = place(&pair, VISA).await;
    let declined = place(&pair, DECLINED_CARD).await;
    let unknown = place(&pair, "pm_unknown").await;
    let abandoned = place(&pair, &account.payment_method(AUTHENTICATION_CARD).await).await;
    pair.await_status(refunded, "paid").await;
    await_payment(&pair, abandoned, "pending").await;
    for order in [first, refunded, abandoned] {
        pair.cancel(order).await;
    }
    let expected = [
        (first, "refunded", "refunded"),
        (paid, "paid", "captured"),
        (refunded, "refunded", "refunded"),
        (declined, "declined", "declined"),
        (abandoned, "cancelled", "declined"),
    ];
    let assert_final = async || {
        for (order, order_status, payment_status) in expected {
            pair.await_status(order, order_status).await;
            await_payment(&pair, order, payment_status).await;
            account.intent_of(order).await;
        }
        assert_eq!(
            (
                account.count_refunds(first).await,
                account.count_refunds(refunded).await
            ),
            (1, 1)
        );
        assert_eq!(account.intent_of(abandoned).await["status"], "canceled");
    };
    assert_final().await;
    pair.await_status(unknown, "declined").await;

    // localstripe ignores idempotency keys and allows a second refund, so only the look-ups prevent
    // a second effect.
    postgres.restore_database(&backup).await.unwrap();
    assert_final().await;
    for service in pair.orders.iter().chain(&pair.payments) {
        assert!(
            !service.log().contains("pm_"),
            "a payment method is in {}",
            service.log_path().display()
        );
    }
    // A real account has the intents of earlier runs too.
    if account.local.is_some() {
        let settings = [
            ("PAYMENT_GATEWAY_URL", &*account.gateway_url()),
            ("GATEWAY_API_KEY", &account.key),
        ];
        let audit = audit_with(&pair, &settings, &[]).await;
        assert_eq!(
            (audit.code, audit.out.trim()),
            (0, "charges compared: 5, findings: 0"),
            "{audit:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs localstripe"]
async fn a_webhook_brings_the_look_up_forward() {
    let account = StripeAccount::local().await;
    let pair = account.start_pair().await;
    let route = pair.payments[0].url("/webhooks/gateway");
    account
        .local
        .as_ref()
        .unwrap()
        .send_webhooks(&route, WEBHOOK_SECRET)
        .await
        .unwrap();
    let order = place(&pair, &account.payment_method(AUTHENTICATION_CARD).await).await;
    await_payment(&pair, order, "pending").await;
    let postpone = "WITH postponed AS (UPDATE inbox_timeouts SET due_at = now() + interval '1 day' WHERE payload IS NOT NULL RETURNING 1) SELECT count(*) FROM postponed";
    let postponed = async || query_value::<i64>(&pair.payments_db, postpone).await;
    await_eq("the next look-up is a day away", 1, postponed).await;

    // The customer passes 3-D Secure.
    let intent = account.intent_of(order).await;
    let [id, secret] =
        ["id", "client_secret"].map(|field| intent[field].as_str().unwrap().to_owned());
    account
        .post(
            &format!("payment_intents/{id}/_authenticate"),
            format!("client_secret={secret}&success=true"),
        )
        .await;
    pair.await_status(order, "paid").await;

    // Somebody refunds it in the dashboard. localstripe sends no event for that.
    account
        .post("refunds", format!("payment_intent={id}"))
        .await;
    let payment_id = pair.payment_of(order).await.unwrap().id;
    for _ in 0..3 {
        assert_eq!(
            send_webhook(
                &pair.payments[0],
                "charge.refunded",
                payment_id,
                WEBHOOK_SECRET,
                0
            )
            .await
            .unwrap(),
            200
        );
    }
    pair.await_status(order, "refunded").await;
    assert_eq!(account.count_refunds(order).await, 1);
}

/// A Stripe that answers each request by its path and query.
async fn scripted(script: impl Fn(&Uri) -> (u16, Value) + Clone + Send + Sync + 'static) -> Stripe {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("stripe+http://{}", listener.local_addr().unwrap());
    let router = Router::new().fallback(async move |uri: Uri| {
        let (status, body) = script(&uri);
        let id = [("Request-Id", "req_1")];
        (StatusCode::from_u16(status).unwrap(), id, Json(body))
    });
    tokio::spawn(axum::serve(listener, router).into_future());
    connect(&url, "sk_test_scripted")
}

fn succeeded(id: &str, payment_id: Uuid, created: u64, refunds: &Value) -> Value {
    json!({"id": id, "status": "succeeded", "amount": 500, "currency": "eur", "created": created,
           "metadata": {"payment_id": payment_id}, "latest_charge": {"refunds": {"data": refunds, "has_more": false}}})
}

#[tokio::test]
async fn only_the_customers_input_declines_an_order() {
    let create = async |status: u16, error: Value| {
        let stripe = scripted(move |_| (status, json!({"error": error.clone()}))).await;
        stripe
            .charge(&new_request((1, VISA)), &FirstCharge::default())
            .await
            .unwrap_err()
    };
    let too_small =
        json!({"type": "invalid_request_error", "code": "amount_too_small", "param": "amount"});
    assert_eq!(
        create(400, too_small).await,
        GatewayError::Rejected("amount_too_small".to_owned())
    );
    let used = json!({"type": "invalid_request_error", "message": "This PaymentMethod was previously used without …"});
    assert_eq!(
        create(400, used).await,
        GatewayError::Rejected("payment_method_already_used".to_owned())
    );
    let missing = |param| json!({"type": "invalid_request_error", "code": "parameter_missing", "param": param});
    assert_eq!(
        create(400, missing("source")).await,
        GatewayError::Rejected("payment_method_needs_customer".to_owned())
    );
    let wrong_key = json!({"type": "invalid_request_error", "message": "Invalid API Key provided: sk_test_***pted"});
    assert_eq!(create(401, wrong_key).await, GatewayError::WrongKey);
    for (status, error) in [
        (
            400,
            json!({"type": "invalid_request_error", "code": "testmode_charges_only"}),
        ),
        (400, missing("return_url")),
        (400, json!({"type": "idempotency_error"})),
        (
            409,
            json!({"type": "invalid_request_error", "code": "idempotency_key_in_use"}),
        ),
        (500, json!({"type": "api_error"})),
    ] {
        let error = create(status, error).await;
        assert_matches!(&error, GatewayError::InDoubt { reason, .. } if !reason.contains("sk_"));
    }
}

#[tokio::test]
async fn an_error_has_the_id_of_its_request() {
    for (status, body) in [
        (400, json!({"error": {"code": "testmode_charges_only"}})),
        (429, json!({"error": {"code": "rate_limit"}})),
        (502, json!("a proxy's page")),
        (200, json!("no intent")),
    ] {
        let stripe = scripted(move |_| (status, body.clone())).await;
        let query = ChargeQuery::recorded(Uuid::nil(), Some("pi_1"));
        let error = stripe.look_up(&query).await.unwrap_err().to_string();
        assert!(error.ends_with("(Request-Id req_1)"), "{error}");
    }
}

#[tokio::test]
async fn a_refund_is_final_only_when_it_has_succeeded() {
    for (refunds, expected) in [
        (
            json!([{"amount": 500, "status": "pending"}]),
            ChargeStatus::RefundPending,
        ),
        (
            json!([{"amount": 100, "status": "succeeded"}]),
            ChargeStatus::Captured,
        ),
        (
            json!([{"amount": 500, "status": "failed", "failure_reason": "lost_or_stolen_card"}]),
            ChargeStatus::RefundFailed("lost_or_stolen_card".to_owned()),
        ),
        (
            json!([{"amount": 500, "status": "failed", "failure_reason": "charge_for_pending_refund_disputed"}]),
            ChargeStatus::Captured,
        ),
        (
            json!([{"amount": 500, "status": "succeeded"}, {"amount": 500, "status": "failed"}]),
            ChargeStatus::Refunded,
        ),
    ] {
        // The response to the refund request is a replay, and says that it has succeeded.
        let stripe = scripted(move |uri| match uri.path() {
            "/v1/refunds" => (200, json!({"id": "re_1", "status": "succeeded"})),
            _ => (200, succeeded("pi_1", Uuid::nil(), 0, &refunds)),
        });
        assert_eq!(
            refund(&stripe.await, &new_request((500, VISA)), "pi_1").await,
            Ok(expected)
        );
    }
}

async fn status_of(stripe: &dyn Gateway) -> ChargeStatus {
    let query = ChargeQuery::recorded(Uuid::nil(), Some("pi_1"));
    stripe.look_up(&query).await.unwrap().unwrap().status
}

#[tokio::test]
async fn the_refunds_beyond_the_ten_that_a_charge_embeds_count_too() {
    let refunds: Vec<Value> = (0..125)
        .map(|n| json!({"id": format!("re_{n}"), "amount": 4, "status": "succeeded"}))
        .collect();
    let stripe = scripted(move |uri| match (uri.path(), uri.query()) {
        ("/v1/refunds", Some("payment_intent=pi_1&limit=100")) => {
            (200, json!({"data": refunds[..100], "has_more": true}))
        }
        ("/v1/refunds", Some("payment_intent=pi_1&limit=100&starting_after=re_99")) => {
            (200, json!({"data": refunds[100..], "has_more": false}))
        }
        _ => {
            let mut intent = succeeded("pi_1", Uuid::nil(), 0, &json!(refunds[..10]));
            intent["latest_charge"]["refunds"]["has_more"] = true.into();
            (200, intent)
        }
    });
    assert_eq!(status_of(&stripe.await).await, ChargeStatus::Refunded);
}

#[tokio::test]
async fn only_a_lost_dispute_over_all_that_is_left_returns_the_money() {
    for (status, amount, is_refundable, refunded, expected) in [
        (
            "warning_needs_response",
            500,
            true,
            0,
            ChargeStatus::Captured,
        ),
        ("warning_closed", 500, true, 0, ChargeStatus::Captured),
        ("under_review", 500, false, 0, ChargeStatus::Disputed),
        ("appeal_under_review", 500, false, 0, ChargeStatus::Disputed),
        ("won", 500, true, 0, ChargeStatus::Captured),
        ("lost", 400, false, 0, ChargeStatus::Captured),
        ("lost", 400, false, 100, ChargeStatus::Refunded),
        ("lost", 510, false, 0, ChargeStatus::Refunded),
        ("lost", 450, false, 0, ChargeStatus::Refunded),
        ("lost", 449, false, 0, ChargeStatus::Captured),
        ("lost", 360, false, 100, ChargeStatus::Refunded),
        ("won", 500, true, 499, ChargeStatus::Captured),
        (
            "prevented resolution",
            500,
            false,
            0,
            ChargeStatus::Refunded,
        ),
        (
            "prevented resolution",
            250,
            false,
            250,
            ChargeStatus::Captured,
        ),
        ("prevented block", 500, true, 0, ChargeStatus::Captured),
    ] {
        let (status, case_type) = status.split_once(' ').unwrap_or((status, "chargeback"));
        let stripe = scripted(move |uri| {
            if uri.path() == "/v1/refunds" {
                return (500, json!({}));
            }
            if uri.path() == "/v1/disputes" {
                let dispute = json!({"id": "du_1", "status": status, "amount": amount,
                                     "payment_method_details": {"card": {"case_type": case_type}},
                                     "is_charge_refundable": is_refundable, "payment_intent": "pi_1"});
                return (200, json!({"data": [dispute], "has_more": false}));
            }
            let refunds = json!([{"amount": refunded, "status": "succeeded"}]);
            let mut intent = succeeded("pi_1", Uuid::nil(), 0, &refunds);
            intent["latest_charge"]["disputed"] = true.into();
            (200, intent)
        });
        let stripe = stripe.await;
        assert_eq!(status_of(&stripe).await, expected, "{status} {amount}");
        if expected != ChargeStatus::Captured {
            let refunded = refund(&stripe, &new_request((500, VISA)), "pi_1").await;
            assert_eq!(refunded, Ok(expected), "no refund is requested");
        }
    }
}

#[tokio::test]
async fn an_intent_that_the_search_lacks_is_found_in_the_list() {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    // The order is older than the lag of the search, so its intent may be in either place.
    let payment_id = Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, now - 5_000, 0));
    let other = move |id: &str, age: u64| succeeded(id, Uuid::nil(), now - age, &json!([]));
    let wanted = succeeded("pi_wanted", payment_id, now - 1, &json!([]));
    for is_indexed in [true, false] {
        let wanted = wanted.clone();
        let stripe = scripted(move |uri| {
            let page = |data: Value| (200, json!({"data": data, "has_more": true}));
            match (
                uri.path(),
                uri.query()
                    .and_then(|query| query.split_once("starting_after=")),
            ) {
                ("/v1/payment_intents/search", _) => page(if is_indexed {
                    json!([wanted])
                } else {
                    json!([])
                }),
                ("/v1/payment_intents/pi_wanted", _) => (200, wanted.clone()),
                ("/v1/payment_intents", None) => page(json!([other("pi_new", 0)])),
                ("/v1/payment_intents", Some((_, "pi_new"))) if is_indexed => {
                    page(json!([other("pi_other", 1), other("pi_old", 7_200)]))
                }
                // The list must end with this page, because its last intent is older than the
                // order.
                ("/v1/payment_intents", Some((_, "pi_new"))) => {
                    page(json!([wanted, other("pi_old", 7_200)]))
                }
                _ => (500, json!({})),
            }
        });
        let query = ChargeQuery {
            payment_id,
            charge_id: None,
            unrecorded_until: Some(Instant::now()),
        };
        let found = stripe.await.look_up(&query).await;
        assert_eq!(
            found,
            Ok(Some(Charge {
                id: "pi_wanted".to_owned(),
                status: ChargeStatus::Captured
            }))
        );
    }
}

mod nightly {
    #[tokio::test]
    #[ignore = "long drill"]
    async fn random_faults_with_stripe_lose_no_money() {
        // An odd seed uses the fake Stripe. This one also has the long deadline.
        crate::faults::nemesis::assert_guarantees_hold(507).await;
    }
}
