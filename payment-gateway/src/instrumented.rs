//! The spans and the metric of the calls to a provider.

use async_trait::async_trait;
use reqwest::header::HeaderMap;
use time::OffsetDateTime;
use tracing::Instrument;
use tracing::field::Empty;

use super::{
    Charge, ChargePage, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayError,
    Notification, PreparedCharges, RefundRequest, WebhookError,
};

/// The name of the metric that counts the calls.
pub const GATEWAY_CALLS: &str = "gateway_calls_total";

/// Gives each charge, look-up and refund a tracing span, and counts it. payment-service wraps every
/// provider in this type, so a new provider needs no code for that.
#[expect(missing_debug_implementations, reason = "a provider need not have it")]
pub struct Instrumented(pub Box<dyn Gateway>);

#[async_trait]
impl Gateway for Instrumented {
    fn account(&self) -> Vec<&str> {
        self.0.account()
    }

    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        observe(
            "charge",
            self.0.charge(request, prepared),
            |charge| match charge.status {
                ChargeStatus::Declined(_) => "declined",
                _ => "done",
            },
        )
        .await
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        observe("look_up", self.0.look_up(query), |_| "done").await
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        observe("refund", self.0.refund(request), |status| match status {
            ChargeStatus::RefundFailed(_) => "rejected",
            _ => "done",
        })
        .await
    }

    async fn list(
        &self,
        since: OffsetDateTime,
        cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
        self.0.list(since, cursor).await
    }

    fn prepares_charges(&self) -> bool {
        self.0.prepares_charges()
    }

    fn warning(&self) -> Option<&'static str> {
        self.0.warning()
    }

    fn verify_webhook(
        &self,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Vec<Notification>, WebhookError> {
        self.0.verify_webhook(headers, body)
    }
}

async fn observe<T>(
    call: &'static str,
    request: impl Future<Output = Result<T, GatewayError>>,
    outcome: impl Fn(&T) -> &'static str,
) -> Result<T, GatewayError> {
    let span = tracing::trace_span!(
        target: "trace", // as for all spans that the service exports
        "gateway",
        otel.name = call,
        otel.kind = "client",
        outcome = Empty,
        otel.status_code = Empty,
        error.type = Empty,
    );
    let response = request.instrument(span.clone()).await;
    let outcome = match &response {
        Ok(response) => outcome(response),
        Err(GatewayError::Rejected(_)) => "rejected",
        Err(_) => "transient",
    };
    metrics::counter!(GATEWAY_CALLS, "call" => call, "outcome" => outcome).increment(1);
    span.record("outcome", outcome);
    if let Some(error_type) = response.as_ref().err().and_then(error_type) {
        span.record("otel.status_code", "error")
            .record("error.type", error_type);
    }
    response
}

/// Names a failed call in its span. The error's text stays out, because it can quote the provider.
/// A rejection is no failure: like a decline, it is the answer of a gateway that works.
fn error_type(error: &GatewayError) -> Option<&'static str> {
    match error {
        GatewayError::Rejected(_) => None,
        GatewayError::Unavailable { .. } | GatewayError::WrongKey => Some("unavailable"),
        GatewayError::InDoubt { .. } => Some("in_doubt"),
    }
}
