//! A TCP proxy that injects network faults.
//!
//! Unlike noxious and tokio-netem, it can simulate half-open connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use reqwest::Url;
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::FakeServer;

/// Forwards connections from a free local port. Closes them on drop.
#[derive(Debug)]
pub struct Proxy {
    listener: FakeServer,
    /// The id of the next connection.
    next_id: Arc<AtomicU64>,
    faults: watch::Sender<Faults>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Faults {
    /// Overrides the upstream address.
    server: Option<SocketAddr>,
    refuses: bool,
    holds: bool,
    delay: Duration,
    /// Connections with a lower id are reset.
    cut_below: u64,
    /// Connections with a lower id stay open but forward nothing.
    blackhole_below: u64,
    /// Exempts the ping of a PostgreSQL client from that.
    forwards_pings: bool,
}

impl Proxy {
    /// The [delay](Self::delay) that gives a round trip of about 2 ms, as between two zones. Tokio's
    /// timer rounds it up to the next millisecond.
    pub const BETWEEN_ZONES: Duration = Duration::from_micros(1);

    /// A proxy of the server that listens, now or later, on this port of 127.0.0.1.
    pub async fn start(server_port: u16) -> io::Result<Self> {
        Self::to(([127, 0, 0, 1], server_port).into())
    }

    fn to(server: SocketAddr) -> io::Result<Self> {
        let (faults, receiver) = watch::channel(Faults::default());
        let next_id = Arc::default();
        let ids = Arc::clone(&next_id);
        Ok(Self {
            listener: FakeServer::start(move |listener| accept(listener, server, ids, receiver))?,
            next_id,
            faults,
        })
    }

    /// A proxy of the server at this URL, and the URL through the proxy.
    pub async fn of(url: &str) -> anyhow::Result<(String, Self)> {
        let mut url: Url = url.parse()?;
        let port = url
            .port()
            .unwrap_or(if url.scheme() == "nats" { 4222 } else { 5432 });
        let server = lookup_host((url.host_str().context("the URL names a host")?, port))
            .await?
            .next();
        let proxy = Self::to(server.context("the host has an address")?)?;
        url.set_host(Some("127.0.0.1"))?;
        url.set_port(Some(proxy.port()))
            .ok()
            .context("the URL can have a port")?;
        Ok((url.into(), proxy))
    }

    /// The listening port.
    pub fn port(&self) -> u16 {
        self.listener.address().port()
    }

    /// Simulates a failover: switches to another local port and resets all connections.
    pub fn redirect(&self, port: u16) {
        self.faults
            .send_modify(|faults| faults.server = Some(([127, 0, 0, 1], port).into()));
        self.cut();
    }

    /// Resets all open connections.
    pub fn cut(&self) {
        let next_id = self.next_id.load(Ordering::SeqCst);
        self.faults.send_modify(|faults| faults.cut_below = next_id);
    }

    /// Silently drops all traffic on open connections. New connections work.
    pub fn blackhole(&self) {
        let next_id = self.next_id.load(Ordering::SeqCst);
        self.faults
            .send_modify(|faults| faults.blackhole_below = next_id);
    }

    /// Like [`Self::blackhole`], but PostgreSQL pings still pass for a second. sqlx pings a
    /// released connection without a timeout, which is a known limit: see "Half-open connections"
    /// in docs/failover.md.
    pub async fn blackhole_after_pings(&self) {
        self.faults
            .send_modify(|faults| faults.forwards_pings = true);
        self.blackhole();
        sleep(Duration::from_secs(1)).await;
        self.faults
            .send_modify(|faults| faults.forwards_pings = false);
    }

    /// Sets whether new connections are reset.
    pub fn refuse(&self, refuses: bool) {
        self.faults.send_modify(|faults| faults.refuses = refuses);
    }

    /// Pauses or resumes forwarding.
    pub fn hold(&self, holds: bool) {
        self.faults.send_modify(|faults| faults.holds = holds);
    }

    /// Delays everything by this time, in each direction.
    pub fn delay(&self, delay: Duration) {
        self.faults.send_modify(|faults| faults.delay = delay);
    }
}

async fn accept(
    listener: TcpListener,
    server: SocketAddr,
    next_id: Arc<AtomicU64>,
    faults: watch::Receiver<Faults>,
) {
    loop {
        let Ok((client, _)) = listener.accept().await else {
            continue;
        };
        // The borrow keeps the test from changing the faults until this connection has its id.
        // Otherwise the connection could pass before `refuse(true)`, and get its id after `cut`.
        let current = faults.borrow();
        if current.refuses {
            let _ = client.set_zero_linger();
            continue;
        }
        let id = next_id.fetch_add(1, Ordering::SeqCst);
        let server = current.server.unwrap_or(server);
        tokio::spawn(connect(client, server, id, faults.clone()));
    }
}

/// Forwards both directions until either side closes.
async fn connect(
    mut client: TcpStream,
    server: SocketAddr,
    id: u64,
    faults: watch::Receiver<Faults>,
) {
    let Ok(mut server) = TcpStream::connect(server).await else {
        // The server is unreachable, so the client loses its connection too.
        let _ = client.set_zero_linger();
        return;
    };
    // Disable Nagle's algorithm, which adds latency.
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let mut cut_signal = faults.clone();
    let is_cut = {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        tokio::select! {
            _ = forward(from_client, to_server, id, faults.clone()) => false,
            _ = forward(from_server, to_client, id, faults) => false,
            _ = cut_signal.wait_for(|faults| id < faults.cut_below) => true,
        }
    };
    if is_cut {
        let _ = (client.set_zero_linger(), server.set_zero_linger());
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    id: u64,
    mut faults: watch::Receiver<Faults>,
) -> io::Result<()> {
    let mut bytes = vec![0; 16 * 1024];
    loop {
        let length = from.read(&mut bytes).await?;
        let delay = faults.borrow().delay;
        sleep(delay).await;
        // Sync, and its response ReadyForQuery.
        let is_ping = matches!(&bytes[..length], b"S\0\0\0\x04" | b"Z\0\0\0\x05I");
        let passes = |faults: &Faults| {
            !faults.holds && (id >= faults.blackhole_below || is_ping && faults.forwards_pings)
        };
        if faults.wait_for(passes).await.is_err() || length == 0 {
            return Ok(());
        }
        to.write_all(&bytes[..length]).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::time::{Instant, timeout};

    use super::*;

    const DELAY: Duration = Duration::from_millis(200);

    async fn echo() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = client.split();
                    io::copy(&mut from, &mut to).await
                });
            }
        });
        port
    }

    async fn client(proxy: &Proxy) -> TcpStream {
        TcpStream::connect(("127.0.0.1", proxy.port()))
            .await
            .unwrap()
    }

    async fn ping(client: &mut TcpStream) -> io::Result<()> {
        client.write_all(b"hello").await?;
        let mut response = [0; 5];
        client.read_exact(&mut response).await?;
        assert_eq!(&response, b"hello");
        Ok(())
    }

    #[tokio::test]
    async fn bytes_arrive_and_after_a_cut_a_new_connection_works() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut before = client(&proxy).await;
        ping(&mut before).await.unwrap();
        proxy.cut();
        assert_eq!(
            before.read_u8().await.unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
        ping(&mut client(&proxy).await).await.unwrap();
    }

    #[tokio::test]
    async fn while_it_refuses_only_old_connections_work() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut before = client(&proxy).await;
        ping(&mut before).await.unwrap();
        proxy.refuse(true);
        // The proxy resets the connection on its own thread. So the reset can arrive during the
        // ping, or even before `connect` has returned.
        let connect_and_ping = async {
            let mut new = TcpStream::connect(("127.0.0.1", proxy.port())).await?;
            ping(&mut new).await
        };
        assert!(connect_and_ping.await.is_err());
        ping(&mut before).await.unwrap();
        proxy.refuse(false);
        ping(&mut client(&proxy).await).await.unwrap();
    }

    #[tokio::test]
    async fn held_bytes_arrive_after_the_release() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut client = client(&proxy).await;
        proxy.hold(true);
        client.write_all(b"!").await.unwrap();
        assert!(timeout(DELAY, client.read_u8()).await.is_err());
        proxy.hold(false);
        assert_eq!(client.read_u8().await.unwrap(), b'!');
    }

    #[tokio::test]
    async fn a_lost_connection_stays_open_and_silent_beside_a_new_one() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut lost = client(&proxy).await;
        ping(&mut lost).await.unwrap();
        proxy.blackhole();
        assert!(timeout(DELAY, ping(&mut lost)).await.is_err());
        ping(&mut client(&proxy).await).await.unwrap();
    }

    #[tokio::test]
    async fn a_delay_holds_up_both_directions() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut client = client(&proxy).await;
        proxy.delay(DELAY);
        let started_at = Instant::now();
        ping(&mut client).await.unwrap();
        assert!(started_at.elapsed() >= 2 * DELAY);
    }

    #[tokio::test]
    async fn when_it_is_dropped_its_connections_and_its_port_are_gone() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut client = client(&proxy).await;
        let port = proxy.port();
        ping(&mut client).await.unwrap();
        drop(proxy);
        assert!(client.read_u8().await.is_err());
        while TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }
}
