//! The program `template-service`; `--help` lists its settings.

use std::process::ExitCode;

fn main() -> ExitCode {
    template_service::run()
}
