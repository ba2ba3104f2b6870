//! Readiness components, and the `health` command for containers without curl.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::start::failure;

pub const START: &str = "start";
pub const STOP: &str = "stop";
pub const REQUESTS: &str = "requests";
pub const CONNECTIONS: &str = "connections for requests";

/// Queries an admin listener for readiness.
pub async fn check_health(admin_addr: SocketAddr) -> ExitCode {
    let request = async {
        let mut stream = TcpStream::connect(admin_addr).await?;
        stream.write_all(b"GET /health/status HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    match tokio::time::timeout(Duration::from_secs(4), request).await {
        Ok(Ok(response)) if response.split(' ').nth(1) == Some("200") => ExitCode::SUCCESS,
        Ok(Ok(response)) => failure(response.lines().last().unwrap_or("no response")),
        Ok(Err(error)) => failure(&format!("{admin_addr}: {error}")),
        Err(_elapsed) => failure(&format!("{admin_addr}: no response in 4 seconds")),
    }
}
