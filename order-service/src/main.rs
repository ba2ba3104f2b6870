//! The program `order-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    order_service::run()
}
