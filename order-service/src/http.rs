//! The HTTP API, through which clients place, read, list and cancel orders.
//!
//! A route validates the request, checks who is calling, and leaves every change to `commands`. The
//! routes that write use `run_detached`, so that a transaction runs to its end even if the client
//! hangs up. The doc comments of the routes become the text of the OpenAPI document.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Extension, FromRequestParts, Path, Query, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outbox_core::{EventContext, GroupCommit, acquire, crash_point};
use serde::{Deserialize, Serialize};
use service_kit::AppState;
use service_kit::http::{
    Caller, JsonBody, NoParameters, Problem, is_visible_ascii, run_detached, single,
};
use sqlx::PgPool;
use utoipa::{IntoParams, OpenApi, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::commands::{OrderError, cancel_order};
use crate::idempotency;
use crate::new_order::NewOrder;
use crate::order::{Order, Request, Status};
use crate::store::{self, Cursor, Filter};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");

const DEFAULT_LIMIT: i64 = 20;
const MAX_LIMIT: i64 = 100;

#[derive(OpenApi)]
#[openapi(info(description = "Place, read, list and cancel orders."))]
struct Api;

/// Passes each request to `commands::place_orders`, together with those that arrive at the same time.
pub type NewOrders = GroupCommit<Request, Option<Order>, OrderError>;

pub fn routes(state: &AppState, new_orders: NewOrders) -> OpenApiRouter {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(place))
        .with_state((state.clone(), Arc::new(new_orders)))
        .routes(routes!(list))
        .routes(routes!(show))
        .routes(routes!(cancel))
        .with_state(state.clone())
}

/// Place an order.
///
/// The order is `pending` until its payment is captured or declined. Choose a new idempotency key
/// for each order. If you get no response or a server error, repeat the request with the same key:
/// if the first request has placed the order, the service responds with that order. A key that came
/// with another order is refused with 422.
#[utoipa::path(
    post, path = "/orders",
    // Without an example of the whole body, Postman invents values that the service refuses.
    request_body(content = NewOrder, example = json!({
        "customer_id": "0197a5c0-0000-7000-8000-000000000009",
        "total": {"amount": 12500, "currency": "EUR"},
        "payment_method": "pm_card_visa",
    })),
    params((
        "idempotency-key" = String, Header, max_length = 255, pattern = "^[!-~]+$",
        description = "A random value, such as a UUID. By default it expires after a day, and a repeat then places a new order. The order's first event carries it.",
        example = "5d1c0b7a-92e4-4f6b-8a35-c07e19d4b2f8",
    )),
    responses((status = CREATED, body = Order, description = "The order.", headers(
        ("location" = String, description = "The path of the order."),
        ("idempotency-replayed" = bool, description = "`true` if an earlier request with this key placed the order."),
    )), (status = FORBIDDEN, description = "The customer is not the caller.")),
)]
async fn place(
    State((AppState { outbox, tasks, .. }, new_orders)): State<(AppState, Arc<NewOrders>)>,
    Extension(context): Extension<EventContext>,
    caller: Caller,
    _: NoParameters,
    headers: HeaderMap,
    JsonBody(order): JsonBody<NewOrder>,
) -> Result<Response, Problem> {
    let key = idempotency_key(&headers, &caller)?;
    if let Some(id) = caller.id.filter(|id| *id != order.customer_id) {
        return Err(Problem::new(
            StatusCode::FORBIDDEN,
            format!("customer_id must be {id}"),
        ));
    }
    let request = Request::new(order, key, context);
    let place = async move {
        if let Some(order) = new_orders.submit(request.clone()).await? {
            crash_point!("order.after_commit");
            return Ok::<_, OrderError>(created(order));
        }
        let earlier = idempotency::replay(&outbox, &request).await?;
        Ok(([(IDEMPOTENCY_REPLAYED, "true")], created(earlier)).into_response())
    };
    run_detached(&tasks, place).await
}

fn created(order: Order) -> Response {
    let location = format!("/orders/{}", order.id);
    (
        StatusCode::CREATED,
        [(header::LOCATION, location)],
        Json(order),
    )
        .into_response()
}

/// Cancel an order.
///
/// Its payment, if it has one, is refunded. An order that is cancelled or refunded already stays as
/// it is.
#[utoipa::path(post, path = "/orders/{id}/cancel", params(("id" = Uuid, Path)), responses(
    (status = OK, body = Order, description = "The order."),
    (status = NOT_FOUND, description = "No order has this id."),
    (status = CONFLICT, description = "The order is declined."),
))]
async fn cancel(
    State(AppState { outbox, tasks, .. }): State<AppState>,
    Extension(context): Extension<EventContext>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<Json<Order>, Problem> {
    let id = parse_id(id)?;
    let cancel = async move { cancel_order(&outbox, id, caller, &context).await };
    Ok(Json(run_detached(&tasks, cancel).await?))
}

/// Read an order.
#[utoipa::path(get, path = "/orders/{id}", params(("id" = Uuid, Path)), responses(
    (status = OK, body = Order, description = "The order."),
    (status = NOT_FOUND, description = "No order has this id."),
))]
async fn show(
    State(AppState { db, .. }): State<AppState>,
    caller: Caller,
    _: NoParameters,
    id: Result<Path<Uuid>, PathRejection>,
) -> Result<Json<Order>, Problem> {
    find(&db, &caller, parse_id(id)?)
        .await?
        .map(Json)
        .ok_or_else(no_such_order)
}

/// Reads an order on behalf of `caller`. Another customer's order looks like a missing order, so
/// that a caller cannot find out which ids exist.
async fn find(db: &PgPool, caller: &Caller, id: Uuid) -> sqlx::Result<Option<Order>> {
    Ok(store::find(&mut *acquire(db).await?, id)
        .await?
        .filter(|order| caller.may_access(order.customer_id)))
}

/// A malformed id such as `/orders/abc` names no order, so the response is 404, as for an unknown
/// id.
fn parse_id(id: Result<Path<Uuid>, PathRejection>) -> Result<Uuid, Problem> {
    id.map(|Path(id)| id).map_err(|_| no_such_order())
}

fn no_such_order() -> Problem {
    Problem::not_found("there is no such order")
}

#[derive(Debug, Deserialize, FromRequestParts, IntoParams)]
#[into_params(parameter_in = Query)]
#[from_request(via(Query), rejection(Problem))]
#[serde(deny_unknown_fields)] // without its mistyped filter, a list would show everybody's orders
struct ListQuery {
    customer_id: Option<Uuid>,
    status: Option<Status>,
    #[param(minimum = 1, maximum = 100, default = 20)]
    limit: Option<i64>,
    /// `next` of the page before.
    after: Option<Uuid>,
}

#[derive(Debug, Serialize, ToSchema)]
struct List {
    items: Vec<Order>,
    /// The cursor of the next page, if more orders follow.
    next: Option<Uuid>,
}

/// List orders, the newest first.
#[utoipa::path(get, path = "/orders", params(ListQuery), responses((status = OK, body = List, description = "A page.")))]
async fn list(
    State(AppState { db, .. }): State<AppState>,
    caller: Caller,
    query: ListQuery,
) -> Result<Json<List>, Problem> {
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(Problem::bad_request(format!(
            "limit must be from 1 to {MAX_LIMIT}"
        )));
    }
    let from = match query.after {
        None => Cursor::START,
        Some(id) => find(&db, &caller, id)
            .await?
            .map(Cursor::after)
            .ok_or_else(|| Problem::bad_request("after is not a cursor of this list"))?,
    };
    if query.customer_id.is_some_and(|id| !caller.may_access(id)) {
        return Ok(Json(List {
            items: Vec::new(),
            next: None,
        }));
    }
    // The query asks for one row more than `limit`, because that row shows whether a next page
    // exists.
    let filter = Filter {
        customer_id: caller.id.or(query.customer_id),
        status: query.status,
    };
    let mut items = store::list(&mut *acquire(&db).await?, &filter, from, limit + 1).await?;
    let has_more = items.len() as i64 > limit;
    items.truncate(limit as usize);
    let next = items.last().filter(|_| has_more).map(|order| order.id);
    Ok(Json(List { items, next }))
}

/// Reads the header `Idempotency-Key`, and returns the key in the form in which the key is stored.
///
/// The header is required, because a request that gets 503 may still commit. Many HTTP clients and
/// proxies then repeat the request by themselves, and without a key the customer would pay twice.
fn idempotency_key(headers: &HeaderMap, caller: &Caller) -> Result<String, Problem> {
    let key = single(headers, &IDEMPOTENCY_KEY)?.unwrap_or_default();
    if !is_visible_ascii(key, 255) {
        return Err(Problem::bad_request(
            "an order needs a key of 1 to 255 visible ASCII characters, as in the header \
             `Idempotency-Key: 5d1c0b7a-92e4-4f6b-8a35-c07e19d4b2f8`; choose a new key for each \
             order, and send the same key in each retry",
        ));
    }
    // Two customers may choose the same key, so the stored key begins with the caller's id and a
    // space. A client's key cannot contain a space, so no client can forge that prefix.
    Ok(caller.id.map_or(key.to_owned(), |id| format!("{id} {key}")))
}

impl From<OrderError> for Problem {
    fn from(error: OrderError) -> Self {
        match error {
            OrderError::NotFound => no_such_order(),
            OrderError::CannotCancel(_) => Self::new(StatusCode::CONFLICT, error.to_string()),
            OrderError::KeyMismatch => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, error.to_string())
            }
            OrderError::KeyExpired => Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            OrderError::Transaction(error) => error.into(),
        }
    }
}
