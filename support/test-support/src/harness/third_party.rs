//! A fake of another system, such as a carrier or a mail server.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Json, Router};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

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
    _server: AbortOnDropHandle<std::io::Result<()>>,
}

#[derive(Debug, Default)]
struct State {
    /// What the server has done so far, by idempotency key.
    effects: HashMap<Vec<u8>, Effect>,
    /// The response to the requests that contain an id, by that id.
    refusals: HashMap<String, (StatusCode, Value)>,
}

impl State {
    /// A key that has acted keeps its first response, so it is never refused.
    fn refusal(&self, key: &[u8], request: &str) -> Option<(StatusCode, Value)> {
        let (_, refusal) = self.refusals.iter().find(|(id, _)| request.contains(*id))?;
        (!self.effects.contains_key(key)).then(|| refusal.clone())
    }
}

#[derive(Debug)]
struct Effect {
    /// The path and the body.
    request: String,
    response: Value,
}

impl ThirdParty {
    /// Starts the server. `respond` makes the JSON response for each new key, such as a label with
    /// a new id. A repeated request gets the first response again.
    pub async fn start(respond: fn() -> Value) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let requests = Arc::new(AtomicUsize::new(0));
        let act = async move |uri: Uri, headers: HeaderMap, body: String| {
            let key = match headers.get("idempotency-key") {
                Some(key) => key.as_bytes().to_vec(),
                None => Uuid::new_v4().into(),
            };
            let request = format!("{uri} {body}");
            // A refusal comes before the failures, so that the last error of a handler that retries
            // for ever names the refusal.
            if let Some((status, response)) = shared.lock().unwrap().refusal(&key, &request) {
                return Ok((status, Json(response)));
            }
            match requests.fetch_add(1, Ordering::Relaxed) % 4 {
                0 => return Err(StatusCode::SERVICE_UNAVAILABLE),
                // A route cannot close its connection, except by ending the connection's task.
                2 => std::panic::resume_unwind(Box::new(())),
                _ => {}
            }
            let effects = &mut shared.lock().unwrap().effects;
            let effect = effects.entry(key).or_insert_with(|| Effect {
                request,
                response: respond(),
            });
            Ok((StatusCode::OK, Json(effect.response.clone())))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = axum::serve(listener, Router::new().fallback(act));
        Self {
            url,
            state,
            _server: AbortOnDropHandle::new(tokio::spawn(server.into_future())),
        }
    }

    /// The server's address, such as `http://127.0.0.1:40312`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// From now on, refuses each new request that has `id` in its path or body. Such a request has no
    /// effect, and gets `status` with the JSON `response`. For example, a payment provider may
    /// answer a declined card with 402 and `{"code": "card_declined"}`.
    pub fn refuse(&self, id: Uuid, status: StatusCode, response: Value) {
        let refusals = &mut self.state.lock().unwrap().refusals;
        refusals.insert(id.to_string(), (status, response));
    }

    /// Asserts how often the server has acted on requests that have `id` in their path or body.
    #[track_caller]
    pub fn assert_effects(&self, id: Uuid, expected: usize) {
        let id = id.to_string();
        let requests: Vec<String> = (self.state.lock().unwrap().effects.values())
            .filter(|effect| effect.request.contains(&id))
            .map(|effect| effect.request.clone())
            .collect();
        assert!(
            requests.len() == expected,
            "the third party has acted {} times instead of {expected}, once for each idempotency key; it also answers every other request with 503 or a closed connection: {requests:?}",
            requests.len()
        );
    }
}
