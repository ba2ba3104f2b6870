//! The route `POST /webhooks/gateway`, through which the provider says that a charge has changed.
//!
//! The service treats a webhook only as a hint, and looks its payment up now instead of at the next
//! scheduled check. The new status always comes from the look-up, so a webhook that is repeated or
//! out of order does no harm. A lost webhook only delays a payment that is still pending. But a final
//! payment has no scheduled check, so if `refund.failed` is lost, only the audit finds the failure.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::routing::post;
use futures::{StreamExt, TryStreamExt, stream};
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use outbox_core::{EventContext, Outbox, timeouts};
use payment_gateway::{Notification, Subject, WebhookError};
use service_kit::AppState;
use service_kit::http::{Problem, RawBody, run_detached};
use tokio::sync::Semaphore;
use utoipa_axum::router::OpenApiRouter;

use crate::gateway::guard::Guard;
use crate::settlement::CheckPayment;
use crate::store;

/// How many notifications of one webhook are handled at once, each on a connection of its own.
const CONCURRENCY: usize = 4;

/// Returns the webhook's route. Only the provider calls this route, so the route is not in the
/// OpenAPI document, and checks the provider's signature instead of a bearer token.
pub fn routes(state: &AppState, guard: Arc<Guard>) -> OpenApiRouter {
    OpenApiRouter::new()
        .route("/webhooks/gateway", post(receive))
        .with_state((state.clone(), guard))
}

async fn receive(
    State((state, guard)): State<(AppState, Arc<Guard>)>,
    Extension(context): Extension<EventContext>,
    request: Request,
) -> Result<StatusCode, Problem> {
    let headers = request.headers().clone();
    let RawBody(body) = read_body(request).await?;
    let verified = guard.unchecked().gateway.verify_webhook(&headers, &body);
    drop(body);
    let notifications: HashSet<_> = verified.map_err(refuse)?.into_iter().collect();
    // After an error, the provider sends the whole webhook again, which does no harm.
    let check = move |it| check_now(state.outbox.clone(), context.clone(), it);
    let checks = stream::iter(notifications).map(Ok);
    run_detached(
        &state.tasks,
        checks.try_for_each_concurrent(CONCURRENCY, check),
    )
    .await?;
    Ok(StatusCode::OK)
}

/// The webhook of a dispute quotes its evidence, and can be far larger than a request to the API. But
/// strangers reach this route, so only a few bodies at a time may have 1 MiB.
async fn read_body(request: Request) -> Result<RawBody, Problem> {
    static LARGE_BODIES: Semaphore = Semaphore::const_new(16);

    let length = request.body().size_hint().upper();
    let may_be_large = length.is_none_or(|length| length > 64 * 1024);
    let permit = may_be_large.then(|| LARGE_BODIES.try_acquire().ok());
    let kibibytes = if let Some(Some(_)) = permit { 1024 } else { 64 };
    let body = RawBody::up_to(kibibytes, request).await;
    body.inspect_err(|_| log_refusal("check that its retry arrives: it was too large or too slow"))
}

fn refuse(error: WebhookError) -> Problem {
    log_refusal(match error {
        WebhookError::NotConfigured | WebhookError::InvalidSignature => {
            "check GATEWAY_WEBHOOK_SECRET"
        }
        WebhookError::Expired => "check this machine's clock",
        WebhookError::Unreadable => "check the format that the webhook is set to",
        WebhookError::Thin => "replace the webhook with one that sends snapshot events",
    });
    match error {
        WebhookError::NotConfigured => Problem::not_found(error.to_string()),
        _ => Problem::bad_request(error.to_string()),
    }
}

/// Warns of a refused webhook, because with a wrong secret you would otherwise lose every webhook
/// without a sign. But anybody can send a bad webhook. So each cause gets at most one line a minute,
/// the line quotes nothing of the request, and the health status does not change.
fn log_refusal(advice: &'static str) {
    static LIMIT: LazyLock<DefaultKeyedRateLimiter<&str>> =
        LazyLock::new(|| RateLimiter::keyed(Quota::per_minute(NonZeroU32::MIN)));

    if LIMIT.check_key(&advice).is_ok() {
        tracing::warn!("refused a webhook; if your payment provider has sent it, {advice}");
    }
}

/// Schedules a `CheckPayment` that is due at once. If the payment has a later check scheduled, the
/// new timeout replaces that check.
async fn check_now(
    outbox: Outbox,
    context: EventContext,
    Notification { subject, topic }: Notification,
) -> Result<(), outbox_core::Error> {
    let payment = match subject {
        Subject::Payment(id) => store::find(outbox.pool(), id).await?,
        Subject::Charge(id) if id.contains('\0') => None, // PostgreSQL would refuse the query
        Subject::Charge(id) => store::find_by_charge(outbox.pool(), &id).await?,
    };
    // Without a payment there is nothing to check. Either the charge is not ours, or the handler of
    // `OrderCreated` is about to store the payment, and gets the status from the gateway itself.
    let Some(payment) = payment else {
        return Ok(());
    };
    // Each paid order causes several webhooks. If each cost a look-up, those look-ups would use up
    // `GATEWAY_RATE`, and a customer who has just passed 3-D Secure would wait behind them.
    if !payment.may_change_by(topic) {
        return Ok(());
    }
    let payment_id = payment.id;
    let mut tx = outbox.begin(&context).await?;
    let check = CheckPayment {
        payment_id,
        errors: 0,
    };
    timeouts::schedule(&mut tx, payment_id, Duration::ZERO, &check).await?;
    tx.commit().await
}
