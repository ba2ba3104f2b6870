//! Everybody may read a note, but only a caller with a token may take one.

use std::net::SocketAddr;

use axum::extract::{ConnectInfo, Extension, Path, State};
use axum::http::StatusCode;
use axum::http::header::CACHE_CONTROL;
use axum::response::IntoResponse;
use axum::routing::{any, get};
use outbox_core::EventContext;
use service_kit::AppState;
use service_kit::http::{Caller, NoDatabase, Problem, run_detached};
use tower_http::cors::CorsLayer;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::handlers::{NoteTaken, work};

pub fn protected(state: &AppState) -> OpenApiRouter {
    // A real service names its origin, as `allow_origin` does.
    let with_cors = OpenApiRouter::new()
        .route("/address", get(client_address))
        .layer(CorsLayer::permissive());
    OpenApiRouter::new()
        .routes(routes!(take_note))
        .route("/any-method", any("secret"))
        .route("/fails", get(StatusCode::BAD_GATEWAY))
        .route("/price", get(price))
        .route("/rates", get(exchange_rates))
        .route("/report", get(slow_report))
        .route("/terms", get(terms))
        .route("/unchanged", get(StatusCode::NOT_MODIFIED))
        .merge(with_cors)
        .fallback((StatusCode::NOT_FOUND, "try /notes"))
        .with_state(state.clone())
}

pub fn public(_: &AppState) -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(read_note))
        .route("/greeting", get(greet))
        .route("/may-access", get(may_access))
}

#[utoipa::path(get, path = "/notes/{note}", params(("note" = String, Path)))]
async fn read_note(Path(note): Path<String>) {
    work("route", &note);
}

#[utoipa::path(put, path = "/notes/{note}", params(("note" = String, Path)))]
async fn take_note(
    State(AppState { outbox, tasks, .. }): State<AppState>,
    Extension(context): Extension<EventContext>,
    Path(note): Path<String>,
) -> Result<(), Problem> {
    run_detached(&tasks, async move {
        work("run_detached", &note);
        let mut tx = outbox.begin(&context).await?;
        // This is not safe to repeat, because the app has no table in which to find the note.
        // docs/routes.md shows what a real route does.
        tx.append(note, 1, &NoteTaken)?;
        tx.commit().await
    })
    .await
}

#[tracing::instrument(level = "debug", skip_all)]
async fn greet(caller: Option<Caller>) -> &'static str {
    match caller {
        Some(_) => "welcome back",
        None => "hello, stranger",
    }
}

/// Says whether the caller may access a resource that has no owner.
async fn may_access(caller: Caller) -> String {
    caller.may_access(None).to_string()
}

/// Logs lines whose fields make a span, when they are evaluated or when they are formatted.
async fn price() {
    let email = "alice@shop.example";
    tracing::info!(email, total = total(), "priced");
    tracing::error!(email, total = total(), "priced too high");
    tracing::error!(email, total = %std::fmt::from_fn(|f| write!(f, "{}", total())), "priced late");
}

#[tracing::instrument]
fn total() -> u32 {
    42
}

async fn terms() -> impl IntoResponse {
    ([(CACHE_CONTROL, "private, max-age=60")], "be kind")
}

async fn client_address(ConnectInfo(address): ConnectInfo<SocketAddr>) -> String {
    address.ip().to_string()
}

async fn exchange_rates(_: NoDatabase) -> String {
    ask_the_bank().await
}

/// Stands for another service that hangs.
async fn ask_the_bank() -> String {
    tracing::info!("asking the bank");
    std::future::pending().await
}

async fn slow_report(State(state): State<AppState>) -> Result<(), Problem> {
    sqlx::query("SELECT pg_sleep(60)")
        .execute(&state.db)
        .await?;
    Ok(())
}
