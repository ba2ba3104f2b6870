//! The `outbox-relay` binary.

fn main() -> std::process::ExitCode {
    service_kit::run_relay()
}
