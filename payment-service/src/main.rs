//! The program `payment-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    payment_service::run()
}
