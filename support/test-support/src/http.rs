//! The HTTP client of tests.

use std::time::Duration;

use reqwest::Client;

/// Creates an HTTP client for servers on this machine, which therefore uses no proxy. Tests cannot
/// share one, because connections belong to the runtime that opened them.
pub fn http_client() -> Client {
    // rustls panics if it has two crypto providers and no default, and any dependency of a test may
    // have enabled a second one. An error means that another call has installed one already.
    let _ = async_nats::rustls::crypto::aws_lc_rs::default_provider().install_default();
    // Tests use no TLS, and loading the system's root certificates is slow.
    Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(Duration::from_secs(30))
        .build()
        .expect("an HTTP client needs nothing from outside")
}
