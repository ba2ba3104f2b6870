// dev: if it publishes
//! The HTTP API, through which clients create, change and read parcels.
//!
//! With `OIDC_ISSUER`, every route needs a bearer token, and each parcel belongs to the caller who
//! has created it. So in each route that you add, pass the stored owner to [`Caller::may_access`]
//! before you show or change the parcel.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use garde::Validate;
use outbox_core::EventContext;
use serde::Deserialize;
use service_kit::AppState;
use service_kit::http::{Caller, JsonBody, NoParameters, Problem, is_visible_ascii, run_detached};
use utoipa::{OpenApi, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::parcel::{self, Parcel};

#[derive(OpenApi)]
#[openapi(info(description = "Parcels."))]
struct Api;

/// The routes of the service. The doc comment of each route becomes its description in the OpenAPI
/// document.
pub fn routes(state: &AppState) -> OpenApiRouter {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(show, create))
        // dev: for each action
        .routes(routes!(mark_shipped))
        // dev: end
        .with_state(state.clone())
}

/// What a client sends to create one parcel.
#[derive(Debug, Deserialize, Validate, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewParcel {
    /// What people call the parcel. No two of your parcels have the same reference.
    #[garde(custom(is_reference))]
    #[schema(pattern = "^[!-~]{1,64}$", examples("A-1042"))]
    reference: String,
}

fn is_reference(text: &str, _context: &()) -> garde::Result {
    if is_visible_ascii(text, 64) {
        Ok(())
    } else {
        Err(garde::Error::new(
            "must be 1 to 64 visible ASCII characters",
        ))
    }
}

/// Create one parcel. The client chooses its id, so that it can repeat a request without a
/// response.
#[utoipa::path(
    put, path = "/parcels/{id}", params(("id" = Uuid, Path)),
    // Without an example of the whole body, Postman invents values that the service may refuse.
    request_body(content = NewParcel, example = json!({"reference": "A-1042"})),
    responses(
        (status = CREATED, description = "The parcel is new."),
        (status = NO_CONTENT, description = "The parcel exists with this reference. Nothing changed."),
        (status = NOT_FOUND, description = "The id is no UUID."),
        (status = CONFLICT, description = "The id or the reference belongs to another parcel."),
    ),
)]
async fn create(
    State(AppState {
        db, outbox, tasks, ..
    }): State<AppState>,
    Extension(context): Extension<EventContext>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
    JsonBody(body): JsonBody<NewParcel>,
) -> Result<StatusCode, Problem> {
    let Path(id) = id.map_err(|_| no_such_parcel())?;
    let reference = body.reference.clone();
    let is_new = run_detached(&tasks, async move {
        let mut tx = outbox.begin(&context).await?;
        // The unique index decides whether the reference is free. A SELECT before the INSERT
        // could not decide that, because two concurrent requests would both find nothing.
        match parcel::create(&mut tx, id, caller.id, Some(&reference)).await {
            Ok(is_new) => tx.commit().await.map(|()| is_new),
            Err(error) if violates(&error, "parcels_reference_is_unique") => Ok(false),
            Err(error) => Err(error),
        }
    })
    .await?;
    if is_new {
        return Ok(StatusCode::CREATED);
    }
    // The id or the reference is taken, which is no conflict if the client has only repeated its
    // request. Compare every field that you add to the body, or a request with other values would
    // get 204 although nothing has changed. As a reminder, the pattern on the next line stops
    // compiling when you add a field.
    let NewParcel { reference } = body;
    match parcel::find(&db, &caller, id).await? {
        Some(found) if found.reference == Some(reference) => Ok(StatusCode::NO_CONTENT),
        Some(_) => Err(conflict("this parcel exists with another reference")),
        None => Err(conflict("another parcel has this id or reference")),
    }
}

/// Returns true if PostgreSQL has refused a statement because of the constraint with this name.
fn violates(error: &outbox_core::Error, constraint: &str) -> bool {
    match error {
        outbox_core::Error::Database(sqlx::Error::Database(error)) => {
            error.constraint() == Some(constraint)
        }
        _ => false,
    }
}

fn conflict(detail: &str) -> Problem {
    Problem::new(StatusCode::CONFLICT, detail)
}

// dev: for each action
/// Give a new parcel the status `shipped`. A repeated request changes nothing.
#[utoipa::path(put, path = "/parcels/{id}/shipped", params(("id" = Uuid, Path)), responses(
    (status = NO_CONTENT, description = "The parcel has this status."),
    (status = NOT_FOUND, description = "You have no parcel with this id."),
    (status = CONFLICT, description = "The parcel is no longer new."),
))]
async fn mark_shipped(
    State(AppState { outbox, tasks, .. }): State<AppState>,
    Extension(context): Extension<EventContext>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<StatusCode, Problem> {
    let Path(id) = id.map_err(|_| no_such_parcel())?;
    run_detached(&tasks, async move {
        let mut tx = outbox.begin(&context).await?;
        let event = crate::events::ParcelShipped { parcel_id: id };
        let status = parcel::ParcelStatus::Shipped;
        parcel::change_status(&mut tx, &caller, id, status, &event).await?;
        tx.commit().await?;
        Ok::<_, parcel::ParcelError>(StatusCode::NO_CONTENT)
    })
    .await
}

// dev: end
// dev: if it has actions
impl From<parcel::ParcelError> for Problem {
    fn from(error: parcel::ParcelError) -> Self {
        match error {
            parcel::ParcelError::NotFound => no_such_parcel(),
            parcel::ParcelError::WrongStatus(_) => conflict(&error.to_string()),
            parcel::ParcelError::Transaction(error) => error.into(),
        }
    }
}

// dev: end
/// Read one parcel.
#[utoipa::path(get, path = "/parcels/{id}", params(("id" = Uuid, Path)), responses(
    (status = OK, body = Parcel, description = "The parcel."),
    (status = NOT_FOUND, description = "You have no parcel with this id."),
))]
async fn show(
    State(AppState { db, .. }): State<AppState>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<Json<Parcel>, Problem> {
    let Path(id) = id.map_err(|_| no_such_parcel())?;
    parcel::find(&db, &caller, id)
        .await?
        .map(Json)
        .ok_or_else(no_such_parcel)
}

/// The response for an unknown id, and also for a malformed id such as `/parcels/abc`.
fn no_such_parcel() -> Problem {
    Problem::not_found("there is no such parcel")
}
// dev: end
