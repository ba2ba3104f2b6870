//! Serves HTTP on a listener.

use std::future::{Ready, ready};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension};
use axum::middleware::{AddExtension, map_request};
use axum_server::accept::Accept;
use axum_server::{Handle, Server};
use tokio::net::{TcpListener, TcpStream};
use tokio_io_timeout::TimeoutWriter;
use tokio_util::sync::CancellationToken;
use tower::Layer;

use crate::http::body::MAX_BODY_BYTES;
use crate::http::connections::{Activity, Admitted, Connections};
use crate::http::incoming::receive;
use crate::start::StartError;

/// The limits of a listener.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The timeout for reading request headers.
    pub head: Duration,
    /// The timeout for a stalled response.
    pub write: Duration,
    /// The timeout for requests in flight at shutdown.
    pub finish: Duration,
    /// The number of open connections. A further one closes the connection that has waited longest
    /// for its client.
    pub connections: usize,
}

impl Default for Limits {
    fn default() -> Self {
        // Load balancers close their idle connections within a minute, and must be the first to do
        // so.
        Self {
            head: Duration::from_secs(75),
            write: Duration::from_secs(20),
            finish: Duration::ZERO,
            // Enough for the probes of an admin listener, and for the operators of a web UI.
            connections: 256,
        }
    }
}

const MAX_HEADER_BYTES: usize = 64 * 1024;

/// After the server stops accepting connections, a request may still arrive on an open one for this
/// time.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(200);

/// Binds an address, which `setting` names.
pub async fn bind(setting: &str, address: SocketAddr) -> Result<TcpListener, StartError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|error| StartError::setting(setting, format!("{address}: {error}")))
}

/// Serves until `shutdown`. Unlike `axum::serve`, it times out slow clients (Slowloris).
pub async fn serve(
    listener: TcpListener,
    router: Router,
    limits: Limits,
    shutdown: CancellationToken,
) {
    // For a route that reads its body with one of axum's own extractors, which allow 2 MB.
    let router = router.layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    let router = router.layer(map_request(receive));
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    let connections = Handle::new();
    let mut server = Server::<SocketAddr>::from_listener(listener)
        .acceptor(Acceptor {
            write_timeout: limits.write,
            connections: Connections::new(limits.connections),
        })
        .handle(connections.clone())
        .http1_only()
        .accept_error_handler(warn_once_a_second());
    server
        .http_builder()
        .http1()
        .header_read_timeout(limits.head)
        .max_buf_size(MAX_HEADER_BYTES);
    tokio::select! {
        biased; // accepts every client that has connected before it closes the listener
        result = server.serve(service) => {
            if let Err(error) = result {
                tracing::error!(%error, "the server stops");
            }
        }
        () = shutdown.cancelled() => {}
    }
    if wait_for_close(&connections, SHUTDOWN_LINGER).await {
        return;
    }
    connections.graceful_shutdown(None);
    if !wait_for_close(&connections, limits.finish).await {
        tracing::warn!(
            connections = connections.connection_count(),
            "the server closes connections that are still open"
        );
        connections.shutdown();
    }
}

async fn wait_for_close(connections: &Handle<SocketAddr>, deadline: Duration) -> bool {
    let close = async {
        while connections.connection_count() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(deadline, close).await.is_ok()
}

#[derive(Debug, Clone)]
struct Acceptor {
    write_timeout: Duration,
    connections: Connections,
}

impl<S> Accept<TcpStream, S> for Acceptor {
    type Stream = Admitted<Pin<Box<TimeoutWriter<TcpStream>>>>;
    type Service = AddExtension<S, Activity>;
    type Future = Ready<io::Result<(Self::Stream, Self::Service)>>;

    fn accept(&self, stream: TcpStream, service: S) -> Self::Future {
        let mut stream = TimeoutWriter::new(stream);
        stream.set_timeout(Some(self.write_timeout));
        let activity = Activity::default();
        let stream = self.connections.admit(Box::pin(stream), activity.clone());
        ready(Ok((stream, Extension(activity).layer(service))))
    }
}

fn warn_once_a_second() -> impl Fn(Option<&SocketAddr>, &io::Error) + Send + Sync + 'static {
    let started = Instant::now();
    let last_second = AtomicU64::new(u64::MAX);
    move |_client, error| {
        let second = started.elapsed().as_secs();
        if error.kind() != ErrorKind::ConnectionAborted
            && last_second.swap(second, Ordering::Relaxed) != second
        {
            tracing::warn!(%error, "the server cannot accept a connection; it tries again");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::body::{Body, Bytes};
    use axum::routing::{get, post};
    use futures::StreamExt;
    use tokio::io::unix::AsyncFd;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::Barrier;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(500);

    async fn start() -> SocketAddr {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        spawn_server(listener, CancellationToken::new());
        address
    }

    /// Serves `hello` with short limits.
    fn spawn_server(listener: TcpListener, shutdown: CancellationToken) {
        let router = Router::new().route("/", get(|| async { "hello" }));
        tokio::spawn(serve(
            listener,
            router,
            Limits {
                head: TIMEOUT,
                write: TIMEOUT,
                finish: TIMEOUT,
                ..Limits::default()
            },
            shutdown,
        ));
    }

    /// Returns a listener, and a client that waits in the listener's accept queue.
    async fn listener_with_a_waiting_client() -> (TcpListener, TcpStream) {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        // On macOS, `connect` can return before the listener has got the last packet of the
        // handshake. The client is in the queue only when the listener is readable.
        #[expect(deprecated, reason = "its successor needs `unsafe`")]
        let listener = AsyncFd::new(listener.into_std().unwrap()).unwrap();
        listener.readable().await.unwrap().retain_ready();
        let listener = TcpListener::from_std(listener.into_inner()).unwrap();
        // Lets the runtime poll its sockets, so that it knows of the waiting client too.
        tokio::task::yield_now().await;
        (listener, client)
    }

    #[tokio::test]
    async fn a_client_that_never_finishes_its_head_is_cut_off_and_others_are_served() {
        let address = start().await;
        let read_all = async |request: &[u8]| {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(request).await.unwrap();
            let mut response = String::new();
            let read = client.read_to_string(&mut response);
            // Cut off with or without a reset.
            let _ = tokio::time::timeout(60 * TIMEOUT, read)
                .await
                .expect("the connection ends");
            response
        };
        let (silent, half, whole) = tokio::join!(
            read_all(b""),
            read_all(b"GET / HTTP/1.1\r\nhost"),
            read_all(b"GET / HTTP/1.1\r\nhost: test\r\n\r\n"),
        );
        assert_eq!((silent.as_str(), half.as_str()), ("", ""));
        assert!(whole.ends_with("hello"), "{whole}");
    }

    #[tokio::test]
    async fn a_client_that_sends_requests_and_never_reads_is_cut_off() {
        let address = start().await;
        let mut client = TcpStream::connect(address).await.unwrap();
        let requests = "GET / HTTP/1.1\r\nhost: test\r\n\r\n".repeat(1_000);
        let send = async { while client.write_all(requests.as_bytes()).await.is_ok() {} };
        tokio::time::timeout(60 * TIMEOUT, send)
            .await
            .expect("the connection ends");
    }

    #[tokio::test]
    async fn at_the_limit_the_connection_that_is_idle_longest_makes_room() {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", get(|| async { "hello" }));
        let limits = Limits {
            connections: 2,
            ..Limits::default()
        };
        tokio::spawn(serve(listener, router, limits, CancellationToken::new()));
        let is_served = async |client: &mut TcpStream| {
            let request = b"GET / HTTP/1.1\r\nhost: test\r\n\r\n";
            let sent = client.write_all(request).await;
            sent.is_ok() && client.read(&mut [0; 1024]).await.unwrap_or(0) > 0
        };

        let mut busy = TcpStream::connect(address).await.unwrap();
        let mut idle = TcpStream::connect(address).await.unwrap();
        assert!(is_served(&mut idle).await);
        assert!(is_served(&mut busy).await);
        let mut newest = TcpStream::connect(address).await.unwrap();
        assert!(is_served(&mut newest).await);
        assert!(is_served(&mut busy).await);
        assert!(!is_served(&mut idle).await);
    }

    #[tokio::test]
    async fn strangers_at_the_limit_cannot_cut_off_a_request_that_a_route_works_on() {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let meeting = Arc::new(Barrier::new(2));
        let slow = {
            let meeting = Arc::clone(&meeting);
            async move |_: Bytes| {
                meeting.wait().await;
                meeting.wait().await;
                "done"
            }
        };
        let limits = Limits {
            connections: 4,
            ..Limits::default()
        };
        let router = Router::new().route("/", post(slow));
        tokio::spawn(serve(listener, router, limits, CancellationToken::new()));
        let head =
            "POST / HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: 2\r\n\r\n";
        let send = async |body: &str| {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = format!("{head}{body}");
            client.write_all(request.as_bytes()).await.unwrap();
            client
        };

        let mut client = send("{}").await;
        meeting.wait().await;
        let mut strangers = Vec::new();
        for _ in 0..10 {
            strangers.push(send("{").await);
        }
        // Cut off with or without a reset.
        let _ = strangers[0].read(&mut [0; 1024]).await;
        let mut response = String::new();
        let read = async { tokio::join!(meeting.wait(), client.read_to_string(&mut response)) };
        let _ = tokio::time::timeout(60 * TIMEOUT, read).await;
        assert!(response.ends_with("done"), "{response}");
    }

    /// Each small frame would keep one of hyper's read buffers alive.
    #[tokio::test]
    async fn a_body_that_arrives_byte_by_byte_reaches_every_extractor_in_few_frames() {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let frame_sizes = async |body: Body| {
            let sizes = body.into_data_stream().map(|frame| frame.unwrap().len());
            format!("{:?}", sizes.take(3).collect::<Vec<_>>().await)
        };
        let router = Router::new().route("/", post(frame_sizes));
        let shutdown = CancellationToken::new();
        tokio::spawn(serve(listener, router, Limits::default(), shutdown));

        // hyper makes a frame of each chunk, as it does of each packet.
        let request = format!(
            "POST / HTTP/1.1\r\nhost: test\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n{}0\r\n\r\n",
            "1\r\nx\r\n".repeat(20_000)
        );
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("[16384, 3616]"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_have_connected_before_the_shutdown_are_served() {
        // A paused clock stands still while a blocking task runs, so a slow machine cannot use up
        // `SHUTDOWN_LINGER`.
        let (_running, ended) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || ended.recv_timeout(60 * TIMEOUT));

        // Each server finds a client and the shutdown at once. There are many servers, because one
        // that chose between the two at random would pass half of the time.
        let shutdown = CancellationToken::new();
        shutdown.cancel();
        let mut clients = Vec::new();
        for _ in 0..50 {
            let (listener, client) = listener_with_a_waiting_client().await;
            spawn_server(listener, shutdown.clone());
            clients.push(client);
        }
        let address = clients[0].peer_addr().unwrap();
        for client in &mut clients {
            client
                .write_all(b"GET / HTTP/1.1\r\nhost: test\r\n\r\n")
                .await
                .unwrap();
        }
        for client in &clients {
            client.peek(&mut [0]).await.unwrap();
        }
        // Each client has its response, so the server may now close the idle connections.
        tokio::time::resume();
        for mut client in clients {
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("hello"), "{response}");
        }
        assert!(
            TcpStream::connect(address).await.is_err(),
            "the listener is closed"
        );
    }
}
