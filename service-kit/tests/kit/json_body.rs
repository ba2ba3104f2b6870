//! `JsonBody` with the struct that a new service would write.

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use garde::Validate;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use service_kit::http::JsonBody;
use tower::ServiceExt;

/// The author has not thought of `deny_unknown_fields`.
#[derive(Default, Serialize, Deserialize, Validate)]
struct Room {
    #[garde(range(min = 1))]
    price_cents: i64,
    #[garde(dive)]
    beds: Option<Vec<Bed>>,
    #[garde(skip)]
    view: Option<View>,
}

#[derive(Serialize, Deserialize, Validate)]
struct Bed {
    #[garde(range(max = 200))]
    width_cm: u16,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct View {
    of_sea: bool,
}

async fn post_room(body: &Value) -> (StatusCode, Value) {
    let echo = async |JsonBody(room): JsonBody<Room>| Json(room);
    let request = Request::post("/rooms")
        .header("content-type", "application/json")
        .body(Body::from(format!("\n {body}")))
        .unwrap();
    let router = Router::new().route("/rooms", post(echo));
    let response = router.oneshot(request).await.unwrap();
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, serde_json::from_slice(&body).unwrap())
}

async fn assert_errors(body: Value, errors: Value) {
    let (status, problem) = post_room(&body).await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{body}");
    assert_eq!(problem["errors"], errors, "{body}");
}

#[tokio::test]
async fn a_valid_body_reaches_the_handler() {
    for room in [
        json!({"price_cents": 13900, "beds": [{"width_cm": 90}], "view": {"of_sea": true}}),
        json!({"price_cents": 1, "beds": null, "view": null}),
    ] {
        assert_eq!(post_room(&room).await, (StatusCode::OK, room));
    }
}

#[tokio::test]
async fn a_wrong_type_is_named() {
    assert_errors(
        json!({"price_cents": "13900"}),
        json!({"price_cents": "invalid type: string \"13900\", expected an integer"}),
    )
    .await;
    assert_errors(
        json!({"price_cents": 1, "beds": [{"width_cm": 90}, {"width_cm": null}]}),
        json!({"beds[1].width_cm": "invalid type: null, expected an integer"}),
    )
    .await;
    assert_errors(
        json!({"price_cents": 1, "beds": [{"width_cm": -1}]}),
        json!({"beds[0].width_cm": "invalid value: integer `-1`, which is out of range"}),
    )
    .await;
}

#[tokio::test]
async fn a_missing_field_is_named() {
    assert_errors(json!({}), json!({"price_cents": "is missing"})).await;
    assert_errors(
        json!({"price_cents": 1, "beds": [{}]}),
        json!({"beds[0].width_cm": "is missing"}),
    )
    .await;
}

#[tokio::test]
async fn a_misspelt_field_is_named() {
    let unknown = "is not a known field";
    assert_errors(
        json!({"price_cent": 13900}),
        json!({"price_cent": unknown, "price_cents": "is missing"}),
    )
    .await;
    assert_errors(
        json!({"price_cents": 1, "bed": []}),
        json!({"bed": unknown}),
    )
    .await;
    assert_errors(
        json!({"price_cents": 1, "beds": [{"width_cm": 90, "soft": true}]}),
        json!({"beds[0].soft": unknown}),
    )
    .await;
    assert_errors(
        json!({"price_cents": 1, "view": {"of_see": true}}),
        json!({"view.of_see": unknown}),
    )
    .await;
}

#[tokio::test]
async fn a_struct_is_read_from_an_object_only() {
    for (body, path) in [
        (json!([]), "."),
        (json!([13900, null, null]), "."),
        (json!(null), "."),
        (json!({"price_cents": 1, "view": []}), "view"),
        (json!({"price_cents": 1, "view": "sea"}), "view"),
        (json!({"price_cents": 1, "beds": [[90]]}), "beds[0]"),
    ] {
        assert_errors(body, json!({path: "must be an object"})).await;
    }
}

#[tokio::test]
async fn every_broken_rule_is_named() {
    assert_errors(
        json!({"price_cents": 0, "beds": [{"width_cm": 90}, {"width_cm": 900}]}),
        json!({"price_cents": "lower than 1", "beds[1].width_cm": "greater than 200"}),
    )
    .await;
}
