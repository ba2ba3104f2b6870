//! A fake of another system, such as a carrier or a mail server.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use serde_json::Value;
use uuid::Uuid;

use crate::FakeServer;

/// Where a redirect leads.
const LOGIN_PAGE: &str = "/third-party/login";

/// An HTTP server that acts once for each value of the header `Idempotency-Key`, as a real provider
/// does. A request without that header acts each time.
///
/// Every other request has no effect, beginning with the first, and gets 503 or a closed connection
/// in turn. So a handler that ignores an error, or gives up after one, loses its effect and fails
/// your test.
#[derive(Debug)]
pub struct ThirdParty {
    url: String,
    state: Arc<Mutex<State>>,
    _server: FakeServer,
}

#[derive(Debug, Default)]
struct State {
    /// What the server has done so far, in order.
    effects: Vec<Effect>,
    /// The response to each effect, by idempotency key.
    responses: HashMap<Vec<u8>, Value>,
    /// The response to the requests that contain an id, by that id.
    refusals: HashMap<String, (StatusCode, Value)>,
}

impl State {
    /// A key that has acted keeps its first response, so it is never refused.
    fn refusal(&self, key: &[u8], request: &Effect) -> Option<(StatusCode, Value)> {
        let (_, refusal) = self.refusals.iter().find(|(id, _)| request.mentions(id))?;
        (!self.responses.contains_key(key)).then(|| refusal.clone())
    }
}

/// A request on which a [`ThirdParty`] has acted.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Effect {
    /// The path with its query, such as `/tickets/42/void`.
    pub path: String,
    /// The JSON of the body. Any other body, such as a form, is a JSON string.
    pub body: Value,
    /// The value of the header `Idempotency-Key`, or `None` if the request had no such header.
    pub idempotency_key: Option<String>,
}

impl Effect {
    fn mentions(&self, id: &str) -> bool {
        self.path.contains(id) || self.body.to_string().contains(id)
    }
}

impl ThirdParty {
    /// Starts the server. `respond` makes the JSON response for each new key, such as a label with
    /// a new id. A repeated request gets the first response again.
    pub async fn start(respond: fn() -> Value) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let requests = Arc::new(AtomicUsize::new(0));
        let act = async move |uri: Uri, headers: HeaderMap, body: String| {
            let header = headers.get("idempotency-key");
            let key = match header {
                Some(key) => key.as_bytes().to_vec(),
                None => Uuid::new_v4().into(),
            };
            let request = Effect {
                path: uri.to_string(),
                body: serde_json::from_str(&body).unwrap_or(Value::String(body)),
                idempotency_key: header.map(|key| String::from_utf8_lossy(key.as_bytes()).into()),
            };
            // A refusal comes before the failures, so that the last error of a handler that retries
            // for ever names the refusal.
            if let Some((status, response)) = shared.lock().unwrap().refusal(&key, &request) {
                let location = status.is_redirection().then_some([(LOCATION, LOGIN_PAGE)]);
                return (status, location, Json(response)).into_response();
            }
            match requests.fetch_add(1, Ordering::Relaxed) % 4 {
                0 => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
                // A route cannot close its connection, except by ending the connection's task.
                2 => std::panic::resume_unwind(Box::new(())),
                _ => {}
            }
            let State {
                effects, responses, ..
            } = &mut *shared.lock().unwrap();
            let response = responses.entry(key).or_insert_with(|| {
                effects.push(request);
                respond()
            });
            Json(response.clone()).into_response()
        };
        let router = Router::new()
            .route(LOGIN_PAGE, get(async || "Please log in."))
            .fallback(act);
        let server = FakeServer::start(|listener| axum::serve(listener, router)).unwrap();
        Self {
            url: server.url(),
            state,
            _server: server,
        }
    }

    /// The server's address, such as `http://127.0.0.1:40312`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// From now on, refuses each new request that has `id` in its path or body. Such a request has no
    /// effect, and gets `status` with the JSON `response`. For example, a payment provider may
    /// answer a declined card with 402 and `{"code": "card_declined"}`.
    ///
    /// A redirect such as 302 leads to a login page that answers 200, as that of a proxy does.
    pub fn refuse(&self, id: Uuid, status: StatusCode, response: Value) {
        let refusals = &mut self.state.lock().unwrap().refusals;
        refusals.insert(id.to_string(), (status, response));
    }

    /// Returns the requests on which the server has acted and that have `id` in their path or body,
    /// in the order of their effects. A count alone would not show that a cancellation has gone to
    /// `/issue` in place of `/void`.
    pub fn effects(&self, id: Uuid) -> Vec<Effect> {
        let id = id.to_string();
        let effects = &self.state.lock().unwrap().effects;
        effects
            .iter()
            .filter(|effect| effect.mentions(&id))
            .cloned()
            .collect()
    }

    /// Asserts how often the server has acted on requests that have `id` in their path or body.
    #[track_caller]
    pub fn assert_effects(&self, id: Uuid, expected: usize) {
        let requests = self.effects(id);
        if requests.len() == expected {
            return;
        }
        let mut message = format!(
            "the third party has acted {} times instead of {expected} for the id {id}, once for each idempotency key; it also answers every other request with 503 or a closed connection: {requests:?}",
            requests.len()
        );
        let others = self.latest_effects_without(id);
        if requests.len() < expected && !others.is_empty() {
            message += &format!(
                "\nIts latest effects under other ids follow. They may belong to other runs, but if one belongs to this run, put the scenario's id into your event or request: {others:?}"
            );
        }
        panic!("{message}");
    }

    /// Returns only three, because all runs of a scenario share the server.
    fn latest_effects_without(&self, id: Uuid) -> Vec<Effect> {
        let id = id.to_string();
        let effects = &self.state.lock().unwrap().effects;
        effects
            .iter()
            .rev()
            .filter(|effect| !effect.mentions(&id))
            .take(3)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::failure::catch;

    #[tokio::test]
    async fn a_missing_effect_is_reported_with_its_id_and_the_effects_under_other_ids() {
        let server = ThirdParty::start(|| Value::Null).await;
        let expected_id = Uuid::now_v7();
        let sent_id = Uuid::now_v7();
        for status in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK] {
            let request = crate::http_client().post(server.url()).json(&sent_id);
            assert_eq!(request.send().await.unwrap().status(), status);
        }

        let failure = catch(async { server.assert_effects(expected_id, 1) }).await;

        let message = failure.unwrap_err().to_string();
        assert!(message.contains(&expected_id.to_string()), "{message}");
        assert!(message.contains(&sent_id.to_string()), "{message}");
    }
}
