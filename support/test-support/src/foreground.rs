//! Services that run until Ctrl-C on their documented ports, for `cargo dev`.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::Context;
use tokio::time::sleep;

use crate::dev_env::development_settings;
use crate::terminal::{CYAN, PLAIN, YELLOW, note, print_line};
use crate::{Nats, Postgres, Service, free_port, is_free, program, short_path, workspace};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a service with its [`settings`].
pub async fn start(
    name: &str,
    postgres: &Postgres,
    nats: &Nats,
    moved: &mut Vec<String>,
) -> anyhow::Result<Service> {
    let settings = settings(name, postgres, nats, moved).await?;
    let settings: Vec<(&str, &str)> = settings
        .iter()
        .map(|(variable, value)| (variable.as_str(), value.as_str()))
        .collect();
    Service::start_program(program(name).await?, &settings)
}

/// The environment of a service: the values of its `dev.env`, its documented ports, the broker, and
/// a database with its name, which this function creates. If a port is taken, `moved` gets a note.
pub async fn settings(
    name: &str,
    postgres: &Postgres,
    nats: &Nats,
    moved: &mut Vec<String>,
) -> anyhow::Result<BTreeMap<String, String>> {
    let mut settings = BTreeMap::new();
    for (variable, in_the_file) in development_settings(name)? {
        // Your shell wins, so that you can try another value without editing the file.
        let value = std::env::var(&variable).unwrap_or(in_the_file);
        settings.insert(variable, value);
    }
    let [http, admin] = documented_ports(name)?.map(|port| address(name, port, moved));
    let database = postgres.ensure_database(database_of(name)).await?;
    settings.extend([
        ("HTTP_ADDR".to_owned(), http),
        ("ADMIN_ADDR".to_owned(), admin),
        ("DATABASE_URL".to_owned(), database),
        ("NATS_URL".to_owned(), nats.url().to_owned()),
    ]);
    Ok(settings)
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

/// Prints the URLs of a service's API documentation and health status, and the path of its log.
pub fn show(service: &Service) {
    // A relay, or a service that only consumes, has no HTTP API.
    let has_api = TcpStream::connect(service.url("").trim_start_matches("http://")).is_ok();
    let http = if has_api {
        service.url("/docs")
    } else {
        String::new()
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
