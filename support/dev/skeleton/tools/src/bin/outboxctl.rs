//! The operator's command line and web UI.

#[tokio::main]
async fn main() -> std::process::ExitCode {
    outboxctl::run().await
}
