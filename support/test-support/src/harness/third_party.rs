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
pub struct ThirdParty {
    url: String,
    /// What the server has done so far, by idempotency key.
    effects: Arc<Mutex<HashMap<Vec<u8>, Effect>>>,
    _server: AbortOnDropHandle<std::io::Result<()>>,
}

struct Effect {
    /// The path and the body.
    request: String,
    response: Value,
}

impl ThirdParty {
    /// Starts the server. `respond` makes the JSON response for each new key, such as a label with
    /// a new id. A repeated request gets the first response again.
    pub async fn start(respond: fn() -> Value) -> Self {
        let effects = Arc::new(Mutex::new(HashMap::new()));
        let shared = Arc::clone(&effects);
        let requests = Arc::new(AtomicUsize::new(0));
        let act = async move |uri: Uri, headers: HeaderMap, body: String| {
            match requests.fetch_add(1, Ordering::Relaxed) % 4 {
                0 => return Err(StatusCode::SERVICE_UNAVAILABLE),
                // A route cannot close its connection, except by ending the connection's task.
                2 => std::panic::resume_unwind(Box::new(())),
                _ => {}
            }
            let key = match headers.get("idempotency-key") {
                Some(key) => key.as_bytes().to_vec(),
                None => Uuid::new_v4().into(),
            };
            let mut effects = shared.lock().unwrap();
            let effect = effects.entry(key).or_insert_with(|| Effect {
                request: format!("{uri} {body}"),
                response: respond(),
            });
            Ok(Json(effect.response.clone()))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = axum::serve(listener, Router::new().fallback(act));
        Self {
            url,
            effects,
            _server: AbortOnDropHandle::new(tokio::spawn(server.into_future())),
        }
    }

    /// The server's address, such as `http://127.0.0.1:40312`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Asserts how often the server has acted on requests that have `id` in their path or body.
    #[track_caller]
    pub fn assert_effects(&self, id: Uuid, expected: usize) {
        let id = id.to_string();
        let requests: Vec<String> = (self.effects.lock().unwrap().values())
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
