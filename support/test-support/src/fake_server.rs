//! Runs a fake server, such as a payment provider or a trace collector, on a thread of its own.
//!
//! `#[tokio::test]` has only one thread. A server that is spawned there answers no request while
//! the test computes, and on a busy machine that can take longer than the client's timeout. The
//! service under test would then see an outage that the test never meant to cause.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread::JoinHandle;

use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

/// A server on 127.0.0.1. On drop, it closes its port and all its connections.
#[derive(Debug)]
#[must_use = "the server stops when you drop it"]
pub struct FakeServer {
    address: SocketAddr,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl FakeServer {
    /// Calls `serve` with a listener on a free port, as in
    /// `FakeServer::start(|listener| axum::serve(listener, router))`.
    pub fn start<F: IntoFuture>(
        serve: impl FnOnce(TcpListener) -> F + Send + 'static,
    ) -> io::Result<Self> {
        Self::start_at(0, serve)
    }

    /// Does the same as [`start`](Self::start), on this port.
    pub fn start_at<F: IntoFuture>(
        port: u16,
        serve: impl FnOnce(TcpListener) -> F + Send + 'static,
    ) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime can be built").block_on(async {
                let listener = TcpListener::from_std(listener).expect("the runtime is running");
                stopped
                    .run_until_cancelled(serve(listener).into_future())
                    .await;
            });
        });
        Ok(Self {
            address,
            stop,
            thread: Some(thread),
        })
    }

    /// The address on which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address as a URL, such as `http://127.0.0.1:40312`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // If the thread has panicked, it has printed its message already.
            let _ = thread.join();
        }
    }
}

#[cfg(all(test, feature = "collector", feature = "crash-points"))]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpStream;

    use crate::Proxy;
    use crate::collector::Collector;
    use crate::harness::ThirdParty;
    use crate::things::WAIT_TIMEOUT;

    #[tokio::test]
    async fn each_fake_answers_while_the_test_blocks_its_thread() {
        let collector = Collector::start().await;
        let third_party = ThirdParty::start(|| serde_json::Value::Null).await;
        let (through_proxy, _proxy) = Proxy::of(collector.url()).await.unwrap();

        for url in [collector.url(), third_party.url(), &through_proxy] {
            let address = url.trim_start_matches("http://").trim_end_matches('/');
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            let mut status_line = String::new();
            BufReader::new(stream).read_line(&mut status_line).unwrap();
            assert!(status_line.starts_with("HTTP/"), "{url}: {status_line}");
        }
    }
}
