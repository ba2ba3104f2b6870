//! `POST /webhooks/gateway`: the provider says that a payment has changed.
//!
//! A webhook is only a hint. The service believes nothing in it but the payment's id, and looks
//! that payment up now instead of later. So a webhook that is lost, repeated or out of order does
//! no harm.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use outbox_core::{AppendError, EventContext, Outbox, timeouts};
use service_kit::AppState;
use service_kit::http::{Problem, RawBody, run_detached};
use utoipa_axum::router::OpenApiRouter;
use uuid::Uuid;

use crate::gateway::{Gateway, WebhookError};
use crate::settlement::CheckPayment;
use crate::store;

/// The route needs no bearer token, and is no part of the OpenAPI document: only the provider calls
/// it.
pub fn routes(state: &AppState, gateway: Arc<dyn Gateway>) -> OpenApiRouter {
    OpenApiRouter::new()
        .route("/webhooks/gateway", post(receive))
        .with_state((state.clone(), gateway))
}

async fn receive(
    State((state, gateway)): State<(AppState, Arc<dyn Gateway>)>,
    Extension(context): Extension<EventContext>,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<StatusCode, Problem> {
    let payment_id = gateway
        .verify_webhook(&headers, &body)
        .map_err(|error| match error {
            WebhookError::NotConfigured => Problem::not_found(error.to_string()),
            WebhookError::InvalidSignature | WebhookError::Expired => {
                Problem::bad_request(error.to_string())
            }
        })?;
    if let Some(payment_id) = payment_id {
        run_detached(&state.tasks, check_now(state.outbox, context, payment_id)).await?;
    }
    Ok(StatusCode::OK)
}

/// Replaces the payment's timeout, if it has one, with one that is due now.
async fn check_now(
    outbox: Outbox,
    context: EventContext,
    payment_id: Uuid,
) -> Result<(), AppendError> {
    // The charge is not ours, or the handler that is about to store its payment knows the outcome.
    if store::find(outbox.pool(), payment_id).await?.is_none() {
        return Ok(());
    }
    let mut tx = outbox.begin(&context).await?;
    timeouts::schedule(
        &mut tx,
        payment_id,
        Duration::ZERO,
        &CheckPayment { payment_id },
    )
    .await?;
    tx.commit().await
}
