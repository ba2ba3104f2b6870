//! The program `payment-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    service_kit::run_program(
        payment_service::SERVICE,
        payment_service::run(service_kit::config::read()),
    )
}
