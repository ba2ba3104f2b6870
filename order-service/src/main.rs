//! The program `order-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    service_kit::run_program(
        order_service::SERVICE,
        order_service::run(service_kit::config::read()),
    )
}
