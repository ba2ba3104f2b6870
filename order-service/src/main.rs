//! The program `order-service`; `--help` lists its settings.

use std::process::ExitCode;

/// The service allocates many small values for each event, which this allocator does faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    order_service::run()
}
