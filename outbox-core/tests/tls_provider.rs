//! A process has only one default rustls provider, so this test needs a program of its own.

use async_nats::rustls::crypto::aws_lc_rs;
use outbox_core::Broker;

#[tokio::test]
async fn tls_without_a_usable_provider_is_refused_with_advice() {
    // This workspace always builds rustls with a provider. Without cipher suites, the provider makes
    // the same call panic that panics in an application with no provider, or with two.
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.clear();
    provider.install_default().unwrap();

    for url in [
        "tls://127.0.0.1:1",
        "wss://127.0.0.1:1",
        "nats://127.0.0.1:1,tls://127.0.0.1:2",
    ] {
        let error = Broker::connect(url, "shipping").await.unwrap_err();
        assert!(error.to_string().contains("install_default"), "{error}");
    }
    Broker::connect("nats://127.0.0.1:1", "shipping")
        .await
        .unwrap();
}
