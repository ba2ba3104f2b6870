//! The program `template-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    service_kit::run_program(
        template_service::SERVICE,
        template_service::run(service_kit::config::read()),
    )
}
