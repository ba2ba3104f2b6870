//! Neither a forgotten setting nor a cache gives a caller's data to a stranger.

use test_support::issuer::Issuer;
use test_support::processes::{UNREACHABLE_DATABASE, startup_error};
use test_support::requests::send_repeating_503;
use test_support::{free_port, http_client};

use crate::{NOTES, start_notes};

const OPT_OUT: (&str, &str) = ("ALLOW_ANONYMOUS", "true");

#[tokio::test]
async fn beyond_loopback_a_service_refuses_to_start_without_an_issuer() {
    for address in ["0.0.0.0:0", "[::]:0"] {
        for more in [
            ("OIDC_ISSUER", ""),
            ("ALLOW_ANONYMOUS", ""),
            ("ALLOW_ANONYMOUS", "false"),
        ] {
            let settings = [UNREACHABLE_DATABASE, ("HTTP_ADDR", address), more];
            let line = startup_error(NOTES, &settings).await;
            for word in ["HTTP_ADDR", "OIDC_ISSUER", "ALLOW_ANONYMOUS=true"] {
                assert!(line.contains(word), "{settings:?}: {line}");
            }
        }
    }
}

#[tokio::test]
async fn beyond_loopback_the_opt_out_lets_a_stranger_in_unless_there_is_an_issuer() {
    let issuer = Issuer::start();
    for (access, status) in [
        (vec![OPT_OUT], 200),
        (issuer.settings().to_vec(), 401),
        ([&issuer.settings()[..], &[OPT_OUT]].concat(), 401),
    ] {
        let port = free_port();
        let address = format!("0.0.0.0:{port}");
        let _running = start_notes(&[&access[..], &[("HTTP_ADDR", &address)]].concat()).await;
        let request = http_client().get(format!("http://127.0.0.1:{port}/address"));
        let response = send_repeating_503(request).await;
        assert_eq!(response.status, status, "{access:?}");
    }
}

#[tokio::test]
async fn a_cache_may_store_only_what_is_public_or_what_its_route_allows() {
    const NO_STORE: Option<&str> = Some("no-store");
    let issuer = Issuer::start();
    let (service, _nats) = start_notes(&issuer.settings()).await;
    let token = issuer.token(None, 0);
    let member = Some(&token);
    for (path, token, status, cache_control) in [
        ("/address", member, 200, NO_STORE),
        ("/address", None, 401, NO_STORE),
        ("/unknown", member, 404, NO_STORE),
        ("/fails", member, 502, NO_STORE),
        ("/health/ready", None, 200, NO_STORE),
        // These two routes are public.
        ("/greeting", None, 200, None),
        ("/greeting", member, 200, NO_STORE),
        ("/may-access", None, 401, NO_STORE),
        ("/terms", member, 200, Some("private, max-age=60")),
        ("/unchanged", member, 304, None),
    ] {
        let mut request = http_client().get(service.url(path));
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let response = send_repeating_503(request).await;
        let values = response.headers.get_all("cache-control");
        let values: Vec<_> = values.iter().map(|value| value.to_str().unwrap()).collect();
        assert_eq!(response.status, status, "{path}: {response:?}");
        assert_eq!(values, cache_control.as_slice(), "{path}: {response:?}");
    }
}

/// A gateway in front of the service may check the callers, so the header cannot depend on a token.
#[tokio::test]
async fn a_cache_may_store_no_protected_route_without_an_issuer_either() {
    let (service, _nats) = start_notes(&[]).await;
    let response = send_repeating_503(http_client().get(service.url("/address"))).await;
    assert_eq!(response.header("cache-control"), Some("no-store"));
}
