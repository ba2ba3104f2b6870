//! A panic is printed, reaches the application's own hook, and stops no other request.

use test_support::processes::await_log_line;
use test_support::requests::send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{await_eq, http_client};
use tokio::task::JoinSet;

use crate::output::LoggingService;
use crate::{NOTES, start_notes};

/// Many more than the service has threads.
const PANICS: usize = 20;

#[tokio::test]
async fn a_panic_is_printed_and_reaches_the_hook_of_the_application() {
    for (has_own_hook, reported) in [("true", "1"), ("false", "0")] {
        let (service, _nats) = start_notes(&[("OWN_PANIC_HOOK", has_own_hook)]).await;
        let url = service.url("/panics");
        let http = http_client();
        send(http.post(&url).body("a bug")).await.problem(500);

        await_log_line(&service, &["panicked at"]).await;
        assert_eq!(send(http.get(&url)).await.body, reported);
    }
}

#[tokio::test]
async fn a_panic_after_serve_has_returned_is_printed() {
    for has_own_hook in ["true", "false"] {
        let settings = [
            ("OWN_PANIC_HOOK", has_own_hook),
            ("PANIC_AFTER_SERVE", "true"),
        ];
        let (service, _nats) = start_notes(&settings).await;
        service.terminate(WAIT_TIMEOUT).await.unwrap();
        let log = service.log();
        assert!(log.contains("the clean-up has a bug"), "{log}");
    }
}

/// A pipe holds 64 KiB, so the first few of these messages fill it.
fn long_message() -> String {
    "a bug ".repeat(10_000)
}

#[tokio::test]
async fn with_an_unread_log_each_request_that_panics_gets_its_response() {
    let (_unread, log) = std::io::pipe().unwrap();
    let service = LoggingService::start_program(NOTES, &[], log).await;
    for _ in 0..PANICS {
        let request = http_client().post(format!("{}/panics", service.http));
        send(request.body(long_message())).await.problem(500);
    }
}

#[tokio::test]
async fn a_hook_of_the_application_that_an_unread_log_blocks_stops_no_other_request() {
    let (_unread, log) = std::io::pipe().unwrap();
    let settings = [
        ("OWN_PANIC_HOOK", "true"),
        ("TOKIO_WORKER_THREADS", "2"),
        // The blocked hook holds the lock that each backtrace needs.
        ("RUST_BACKTRACE", "1"),
    ];
    let service = LoggingService::start_program(NOTES, &settings, log).await;
    let url = format!("{}/panics", service.http);
    let http = http_client();
    let _blocked: JoinSet<_> = (0..PANICS)
        .map(|_| http.post(&url).body(long_message()).send())
        .collect();

    let reported = async || send(http.get(&url)).await.body;
    await_eq("all panics are reported", PANICS.to_string(), reported).await;
}
