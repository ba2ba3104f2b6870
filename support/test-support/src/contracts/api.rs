//! Compares a running service with the description of its HTTP API.

use std::path::Path;

use serde_json::Value;
use tokio::process::Command;

use crate::{Service, isolated_command, python_packages};

/// Fuzzes the service with schemathesis and checks each response against `/openapi.json`.
/// `known_ids` maps parameter names to existing ids.
pub async fn assert_api(service: &Service, known_ids: Value) {
    assert_api_at(&service.url("/openapi.json"), known_ids).await;
}

async fn assert_api_at(document_url: &str, known_ids: Value) {
    let packages = python_packages().await.unwrap();
    let mut schemathesis = Command::from(isolated_command("python3"));
    schemathesis
        .current_dir(&packages)
        .env("PYTHONPATH", &packages)
        .env(
            "SCHEMATHESIS_HOOKS",
            Path::new(env!("CARGO_MANIFEST_DIR")).join("src/contracts/api.py"),
        )
        .env("KNOWN_IDS", known_ids.to_string())
        .args(
            "-m schemathesis.cli run --checks all --continue-on-failure --no-color --seed 1"
                .split(' '),
        )
        .args("--max-examples 40 --generation-database none".split(' '))
        .arg(document_url);
    let output = schemathesis.output().await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{report}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(report.contains(" passed"), "{report}");
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde::Serialize;
    use serde_json::json;
    use time::OffsetDateTime;
    use tokio::net::TcpListener;
    use utoipa::{OpenApi, ToSchema};

    use super::*;

    /// The author has forgotten `#[serde(with = "time::serde::rfc3339")]`.
    #[derive(Serialize, ToSchema)]
    struct Booking {
        booked_at: OffsetDateTime,
    }

    #[utoipa::path(get, path = "/booking", responses((status = OK, body = Booking)))]
    async fn booking() -> Json<Booking> {
        Json(Booking {
            booked_at: OffsetDateTime::UNIX_EPOCH,
        })
    }

    #[derive(OpenApi)]
    #[openapi(paths(booking))]
    struct Api;

    #[tokio::test]
    #[ignore = "needs schemathesis"]
    #[should_panic(expected = "Schema at /properties/booked_at")]
    async fn a_field_of_a_response_that_differs_from_its_schema_is_named() {
        let router = Router::new()
            .route("/booking", get(booking))
            .route("/openapi.json", get(Json(Api::openapi())));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/openapi.json", listener.local_addr().unwrap());
        tokio::spawn(async { axum::serve(listener, router).await });
        assert_api_at(&url, json!({})).await;
    }
}
