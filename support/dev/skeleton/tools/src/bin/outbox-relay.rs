//! A relay in a process of its own, for a service that runs with `RELAY=off`.

fn main() -> std::process::ExitCode {
    service_kit::run_relay()
}
