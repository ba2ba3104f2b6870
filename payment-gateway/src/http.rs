//! The gateway for any server that speaks the HTTP protocol of docs/protocol.md. Usually that server
//! is an adapter of yours in front of your provider.

use std::io;

use async_trait::async_trait;
use opentelemetry::global;
use opentelemetry_http::HeaderInjector;
use reqwest::header::HeaderMap;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use uuid::Uuid;

use super::client::{Client, Response, fetch_page, send};
use super::{
    Charge, ChargePage, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayConfig,
    GatewayError, ListedCharge, PreparedCharges, RefundRequest,
};

/// The gateway's reason for a decline is stored, logged and published, so its length is limited.
const MAX_REASON_CHARS: usize = 200;

/// The provider for any server that speaks the HTTP protocol of docs/protocol.md.
#[expect(
    missing_debug_implementations,
    reason = "the output would have secrets"
)]
pub struct HttpGateway {
    client: Client,
}

#[async_trait]
impl Gateway for HttpGateway {
    fn account(&self) -> Vec<&str> {
        Vec::new()
    }

    async fn charge(
        &self,
        request: &ChargeRequest,
        _: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        let mut body = json!({
            "payment_id": request.payment_id,
            "order_id": request.order_id,
            "customer_id": request.customer_id,
            "amount": request.amount,
            "currency": request.currency,
        });
        let token = request.payment_method.as_ref().map(|method| &*method.0);
        if let Some(token) = token {
            body["payment_method"] = token.into();
        }
        let response = self.post("charges", request.payment_id, &body).await?;
        let clean = |reason: &str| Some(redact(reason, token));
        check_rejection(&response, clean)?;
        response.json::<ChargeBody>()?.into_charge(clean)
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        let payment_id = query.payment_id;
        let request = self.client.bearer_request(
            Method::GET,
            &["charges"],
            &[("payment_id", &payment_id.to_string())],
        );
        let page: Page<Entry> = send(request.headers(trace_headers())).await?.json()?;
        let mut charges = Vec::new();
        for entry in page.charges {
            // A charge of another payment means that the gateway has ignored the filter and sent
            // the first page of its whole list. Our charge may be on a later page, so answering "no
            // charge" could make the customer pay twice.
            if entry.payment_id != payment_id {
                return Err(GatewayError::in_doubt(
                    "GET /charges ignores its parameter payment_id",
                ));
            }
            if query.charge_id.is_none_or(|id| id == entry.charge.id) {
                charges.push(entry.charge.into_charge(only_code)?);
            }
        }
        Ok(Charge::furthest(charges))
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        let body = json!({
            "payment_id": request.payment_id,
            "order_id": request.order_id,
            "charge_id": request.charge_id,
            "amount": request.amount,
            "currency": request.currency,
        });
        let response = self.post("refunds", request.key, &body).await?;
        check_rejection(&response, only_code)?;
        match response.json()? {
            RefundBody::Refunded {} => Ok(ChargeStatus::Refunded),
            RefundBody::Pending {} => Ok(ChargeStatus::RefundPending),
            // This is not `RefundFailed`, because the gateway never accepted the refund. The
            // service may therefore ask again.
            RefundBody::Failed { reason } => {
                let reason = reason.as_deref().and_then(only_code);
                Err(GatewayError::Rejected(
                    reason.unwrap_or("failed".to_owned()),
                ))
            }
        }
    }

    async fn list(
        &self,
        since: OffsetDateTime,
        cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
        let since = since.unix_timestamp().max(0).to_string();
        let mut query = vec![("since", &*since)];
        query.extend(cursor.map(|after| ("after", after)));
        let response = fetch_page(
            self.client
                .bearer_request(Method::GET, &["charges"], &query),
        )
        .await?;
        let has_no_list = matches!(
            response.status,
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED
        );
        if has_no_list && cursor.is_none() {
            return Ok(None);
        }
        let page: Page<Value> = response.json()?;
        let mut charges = Vec::new();
        // Other applications may use the same account, and their charges can have any shape. So an
        // entry is parsed only if it has both of our ids.
        let is_ours = |entry: &&Value| {
            ["payment_id", "order_id"]
                .iter()
                .all(|id| Uuid::deserialize(&entry[id]).is_ok())
        };
        for entry in page.charges.iter().filter(is_ours) {
            let entry = Entry::deserialize(entry).map_err(|_| {
                GatewayError::in_doubt("invalid response: a listed charge is incomplete")
            })?;
            charges.push(ListedCharge {
                charge: entry.charge.into_charge(only_code)?,
                payment_id: entry.payment_id,
                order_id: entry.order_id,
                amount: entry.amount,
                currency: entry.currency,
                overpaid: 0,
            });
        }
        Ok(Some(ChargePage {
            charges,
            next: page.next,
        }))
    }
}

impl HttpGateway {
    /// Sends no request. Fails if the URL or the API key is malformed.
    pub fn new(config: &GatewayConfig) -> io::Result<Self> {
        Ok(Self {
            client: Client::new(config)?,
        })
    }

    async fn post(&self, path: &str, key: Uuid, body: &Value) -> Result<Response, GatewayError> {
        let request = self.client.bearer_request(Method::POST, &[path], &[]);
        send(
            request
                .header("Idempotency-Key", key.to_string())
                .headers(trace_headers())
                .json(body),
        )
        .await
    }
}

/// Returns the `traceparent` of the current span, so that the spans of your adapter join the
/// order's trace. Requests to Stripe get no such header, because Stripe is no part of your traces.
fn trace_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    global::get_text_map_propagator(|propagator| {
        propagator.inject(&mut HeaderInjector(&mut headers));
    });
    headers
}

/// Returns `Rejected` if the gateway refuses the request itself, with 400, 402 or 422. A 403 or a
/// 404 points to a mistake in our settings, so such a response must not decline an order.
fn check_rejection(
    response: &Response,
    clean: impl Fn(&str) -> Option<String>,
) -> Result<(), GatewayError> {
    use StatusCode as Code;
    if !matches!(
        response.status,
        Code::BAD_REQUEST | Code::PAYMENT_REQUIRED | Code::UNPROCESSABLE_ENTITY
    ) {
        return Ok(());
    }
    // Only the protocol's `reason` shows that the gateway itself has answered. An HTML page, or JSON
    // such as `{"message": "Bad Request"}`, comes from a proxy on the way, and says nothing about the order.
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let status = response.status;
    Err(match body["reason"].as_str().map(str::trim) {
        None | Some("") => GatewayError::in_doubt(format!("{status} without a reason")),
        Some(reason) => GatewayError::Rejected(clean(reason).unwrap_or(status.to_string())),
    })
}

/// Makes a reason safe to store and to publish. The payment method is removed, because providers
/// quote it in their messages. NUL is replaced, because PostgreSQL cannot store that character.
fn redact(reason: &str, token: Option<&str>) -> String {
    let reason = match token {
        Some(token) => reason.replace(token, "…"),
        None => reason.to_owned(),
    };
    reason
        .replace('\0', "\u{fffd}")
        .chars()
        .take(MAX_REASON_CHARS)
        .collect()
}

/// Returns the reason only if it is a code such as `card_expired`. During a look-up or a refund the
/// service does not know the payment method, so `redact` could not remove the payment method from
/// free text.
fn only_code(reason: &str) -> Option<String> {
    let is_code = reason
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    (is_code && (1..=MAX_REASON_CHARS).contains(&reason.len())).then(|| reason.to_owned())
}

#[derive(Deserialize)]
struct ChargeBody {
    id: String,
    status: Status,
    reason: Option<String>,
    refund_pending: Option<bool>,
    disputed: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Pending,
    Captured,
    Declined,
    Refunded,
}

impl ChargeBody {
    fn into_charge(self, clean: impl Fn(&str) -> Option<String>) -> Result<Charge, GatewayError> {
        // PostgreSQL cannot store NUL. A reason can be altered to fit, but an id must stay exact,
        // so the response is refused.
        if self.id.contains('\0') {
            return Err(GatewayError::in_doubt(
                "invalid response: a NUL in the id of the charge",
            ));
        }
        let status = match self.status {
            Status::Pending => ChargeStatus::Pending,
            Status::Captured if self.refund_pending == Some(true) => ChargeStatus::RefundPending,
            Status::Captured if self.disputed == Some(true) => ChargeStatus::Disputed,
            Status::Captured => ChargeStatus::Captured,
            Status::Declined => ChargeStatus::Declined(
                self.reason
                    .as_deref()
                    .and_then(clean)
                    .unwrap_or("declined".to_owned()),
            ),
            Status::Refunded => ChargeStatus::Refunded,
        };
        Ok(Charge {
            id: self.id,
            status,
        })
    }
}

#[derive(Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
enum RefundBody {
    Refunded {},
    Pending {},
    Failed { reason: Option<String> },
}

#[derive(Deserialize)]
struct Page<T> {
    charges: Vec<T>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(flatten)]
    charge: ChargeBody,
    payment_id: Uuid,
    order_id: Uuid,
    amount: i64,
    currency: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn looked_up(body: Value) -> ChargeStatus {
        ChargeBody::deserialize(body)
            .unwrap()
            .into_charge(only_code)
            .unwrap()
            .status
    }

    #[test]
    fn a_look_up_passes_on_no_text_that_could_quote_the_payment_method() {
        for (reason, expected) in [
            ("card_expired", "card_expired"),
            ("card tok_secret is closed", "declined"),
        ] {
            let status = looked_up(json!({"id": "ch", "status": "declined", "reason": reason}));
            assert_eq!(status, ChargeStatus::Declined(expected.to_owned()));
        }
    }

    #[test]
    fn a_look_up_can_show_a_pending_refund() {
        let status = looked_up(json!({"id": "ch", "status": "captured", "refund_pending": true}));
        assert_eq!(status, ChargeStatus::RefundPending);
    }

    #[test]
    fn a_look_up_can_show_an_open_dispute() {
        let status = looked_up(json!({"id": "ch", "status": "captured", "disputed": true}));
        assert_eq!(status, ChargeStatus::Disputed);
    }
}
