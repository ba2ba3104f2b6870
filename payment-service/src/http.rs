//! The HTTP API, through which clients read payments. No route creates a payment, because a payment
//! begins with the event `OrderCreated` and not with a request.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, Query, State};
use serde::Deserialize;
use service_kit::AppState;
use service_kit::http::{Caller, NoParameters, Problem};
use sqlx::PgPool;
use utoipa::{IntoParams, OpenApi};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::payment::Payment;
use crate::store;

#[derive(OpenApi)]
#[openapi(info(
    description = "Payments of orders. A payment begins with the event of an order, not with a request."
))]
struct Api;

pub fn routes(state: &AppState) -> OpenApiRouter {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(find))
        .routes(routes!(show))
        .with_state(state.db.clone())
}

/// Read a payment.
#[utoipa::path(get, path = "/payments/{id}", params(("id" = Uuid, Path)), responses(
    (status = OK, body = Payment, description = "The payment."),
    (status = NOT_FOUND, description = "No payment has this id."),
))]
async fn show(
    State(db): State<PgPool>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<Json<Payment>, Problem> {
    // No payment can have a malformed id, so such an id gets the same 404 as an unknown id.
    let Path(id) = id.map_err(|_| no_such_payment())?;
    respond(caller, store::find(&db, id).await?)
}

#[derive(Debug, Deserialize, FromRequestParts, IntoParams)]
#[into_params(parameter_in = Query)]
#[from_request(via(Query), rejection(Problem))]
#[serde(deny_unknown_fields)]
struct FindQuery {
    order_id: Uuid,
}

/// Read the payment of an order.
#[utoipa::path(get, path = "/payments", params(FindQuery), responses(
    (status = OK, body = Payment, description = "The payment."),
    (status = NOT_FOUND, description = "The order has no payment, or not yet."),
))]
async fn find(
    State(db): State<PgPool>,
    caller: Caller,
    query: FindQuery,
) -> Result<Json<Payment>, Problem> {
    respond(caller, store::find_by_order(&db, query.order_id).await?)
}

/// Returns the payment if the caller may read it. Another customer's payment gets 404 and not 403,
/// so that the response does not reveal that the payment exists.
fn respond(caller: Caller, payment: Option<Payment>) -> Result<Json<Payment>, Problem> {
    payment
        .filter(|payment| caller.may_access(payment.customer_id))
        .map(Json)
        .ok_or_else(no_such_payment)
}

fn no_such_payment() -> Problem {
    Problem::not_found("there is no such payment")
}
