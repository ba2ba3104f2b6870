// dev: if it publishes
//! The HTTP API: clients create and read parcels.
//!
//! With `OIDC_ISSUER`, every route needs a token. For ownership, extract
//! [`service_kit::http::Caller`], store its `id`, and check `may_access`.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use outbox_core::EventContext;
use service_kit::AppState;
use service_kit::http::{NoParameters, Problem, run_detached};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::parcel::{self, Parcel};

#[derive(OpenApi)]
#[openapi(info(description = "Parcels."))]
struct Api;

/// The routes of the service.
pub fn routes(state: &AppState) -> OpenApiRouter {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(show, create))
        .with_state(state.clone())
}

/// Create one parcel. The client chooses its id, so that it can repeat a request without a
/// response.
#[utoipa::path(put, path = "/parcels/{id}", params(("id" = Uuid, Path)), responses(
    (status = CREATED, description = "The parcel is new."),
    (status = NO_CONTENT, description = "The parcel exists. Nothing changed."),
    (status = NOT_FOUND, description = "The id is no UUID."),
))]
async fn create(
    State(AppState { outbox, tasks, .. }): State<AppState>,
    Extension(context): Extension<EventContext>,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<StatusCode, Problem> {
    let Path(id) = id.map_err(|_| no_such_parcel())?;
    let is_new = run_detached(&tasks, async move {
        let mut tx = outbox.begin(&context).await?;
        let is_new = parcel::create(&mut tx, id).await?;
        tx.commit().await.map(|()| is_new)
    })
    .await?;
    Ok(if is_new {
        StatusCode::CREATED
    } else {
        StatusCode::NO_CONTENT
    })
}

/// Read one parcel.
#[utoipa::path(get, path = "/parcels/{id}", params(("id" = Uuid, Path)), responses(
    (status = OK, body = Parcel, description = "The parcel."),
    (status = NOT_FOUND, description = "No parcel has this id."),
))]
async fn show(
    State(AppState { db, .. }): State<AppState>,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<Json<Parcel>, Problem> {
    let Path(id) = id.map_err(|_| no_such_parcel())?;
    parcel::find(&db, id)
        .await?
        .map(Json)
        .ok_or_else(no_such_parcel)
}

/// A malformed id is a 404 too.
fn no_such_parcel() -> Problem {
    Problem::not_found("there is no such parcel")
}
// dev: end
