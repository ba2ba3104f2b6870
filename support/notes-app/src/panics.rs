//! A route that panics, and a panic hook like the one that an error tracker installs.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::routing::get;
use service_kit::AppState;
use utoipa_axum::router::OpenApiRouter;

static REPORTED: AtomicUsize = AtomicUsize::new(0);

/// As Sentry's hook does, this one reports the panic, and then calls the hook that it has replaced.
pub fn install_hook() {
    let next = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        REPORTED.fetch_add(1, Ordering::Relaxed);
        next(panic);
    }));
}

pub fn routes(_: &AppState) -> OpenApiRouter {
    OpenApiRouter::new().route("/panics", get(count_reported).post(panic_with))
}

async fn count_reported() -> String {
    REPORTED.load(Ordering::Relaxed).to_string()
}

async fn panic_with(message: String) {
    panic!("{message}");
}
