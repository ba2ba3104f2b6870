//! Services that run until Ctrl-C on their documented ports, for `cargo dev`.

use std::time::Duration;

use anyhow::Context;
use tokio::time::sleep;

use crate::terminal::{CYAN, PLAIN, YELLOW, note, print_line};
use crate::{Nats, Postgres, Service, free_port, is_free, short_path, workspace};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a service on its documented ports, with a database that has its name. Adds to `moved`
/// what replaces a taken port.
pub async fn start(
    name: &str,
    postgres: &Postgres,
    nats: &Nats,
    moved: &mut Vec<String>,
) -> anyhow::Result<Service> {
    let [http, admin] = documented_ports(name)?.map(|port| address(name, port, moved));
    let database = postgres.ensure_database(database_of(name)).await?;
    let settings = [
        ("HTTP_ADDR", &*http),
        ("ADMIN_ADDR", &admin),
        ("DATABASE_URL", &database),
        ("NATS_URL", nats.url()),
    ];
    let gateway = std::env::var("PAYMENT_GATEWAY_URL").ok();
    let settings = [
        &settings[..],
        gateway
            .as_deref()
            .map(|url| ("PAYMENT_GATEWAY_URL", url))
            .as_slice(),
    ]
    .concat();
    Service::start(name, &settings).await
}

/// The name of a service's database.
pub fn database_of(service: &str) -> &str {
    service.trim_end_matches("-service")
}

/// The ports of the HTTP API and of the admin listener, as the service's `config.rs` has them.
pub fn documented_ports(service: &str) -> anyhow::Result<[u16; 2]> {
    let path = workspace().join(service).join("src/config.rs");
    let config = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut addresses = config
        .split("\"127.0.0.1:")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap_or_default());
    let mut port = || addresses.next().and_then(|port| port.parse().ok());
    port()
        .zip(port())
        .map(<[u16; 2]>::from)
        .with_context(|| format!("{} has no two addresses", path.display()))
}

/// The documented address, or another address if its port is taken.
pub fn address(service: &str, documented: u16, moved: &mut Vec<String>) -> String {
    let mut port = documented;
    if !is_free(documented) {
        port = free_port();
        let text = format!("port {documented} is taken: {service} uses {port} instead");
        note(YELLOW, &text);
        moved.push(text);
    }
    format!("127.0.0.1:{port}")
}

/// Prints a service's URLs and log path.
pub fn show(service: &Service) {
    let http = if service.name() == "outbox-relay" {
        String::new()
    } else {
        service.url("/")
    };
    print_line!("  {CYAN}{:<16}{PLAIN} {http}", service.name());
    print_line!(
        "  {:<16} {}",
        "  health",
        service.admin_url("/health/status")
    );
    print_line!("  {:<16} {}", "  log", short_path(service.log_path()));
}

/// Waits until a service exits unexpectedly, and returns its exit status and log tail.
pub async fn wait_for_unexpected_exit(
    services: Vec<&Service>,
    is_expected: impl Fn(&Service) -> bool,
) -> String {
    loop {
        for service in &services {
            match service.exit_status().await {
                Ok(Some(status)) if !is_expected(service) => {
                    return format!(
                        "{} exited with {status}\n{}",
                        service.name(),
                        service.log_tail()
                    );
                }
                Ok(_) => {}
                Err(reason) => return format!("{} cannot be watched: {reason:#}", service.name()),
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
