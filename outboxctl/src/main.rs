//! The `outboxctl` binary.

#[tokio::main]
async fn main() -> std::process::ExitCode {
    outboxctl::run().await
}
