//! Limits the number of open connections of a listener, and so the memory that unauthenticated clients
//! can use.
//!
//! Each connection can make the server hold a head and a body of 64 KiB each. Without a limit, a
//! client that opens enough connections gets the process killed. If the server simply refused new
//! connections at the limit, a client could lock everybody else out with idle ones. So the server
//! accepts the new connection, and closes the one that has gone longest without a response.
//!
//! The server spares a connection whose request a route is working on, because otherwise an
//! unauthenticated client could cut other clients' requests off just by connecting.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The open connections of one listener.
#[derive(Debug, Clone)]
pub struct Connections {
    limit: usize,
    queue: Arc<Mutex<Queue>>,
}

/// Whom a connection waits for: its client, or the route that works on its request.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    waits_for_route: Arc<AtomicBool>,
}

impl Activity {
    pub fn wait_for_route(&self) {
        self.waits_for_route.store(true, Ordering::Relaxed);
    }

    pub fn wait_for_client(&self) {
        self.waits_for_route.store(false, Ordering::Relaxed);
    }

    fn waits_for_client(&self) -> bool {
        !self.waits_for_route.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Entry {
    close: CancellationToken,
    activity: Activity,
}

/// The lowest ticket has gone longest without a response.
#[derive(Debug, Default)]
struct Queue {
    by_ticket: BTreeMap<u64, Entry>,
    next_ticket: u64,
}

impl Queue {
    fn push(&mut self, entry: Entry) -> u64 {
        self.next_ticket += 1;
        self.by_ticket.insert(self.next_ticket, entry);
        self.next_ticket
    }

    /// Closes the oldest connection that waits for its client.
    ///
    /// Only the older half of the connections is searched, and if routes work on all of those, the
    /// oldest closes after all. Otherwise an unauthenticated client with many slow requests would have
    /// each new connection closed before its client could send anything.
    fn close_one(&mut self) {
        let mut older = self.by_ticket.iter().take(self.by_ticket.len() / 2 + 1);
        let ticket = older
            .find(|(_, entry)| entry.activity.waits_for_client())
            .or(self.by_ticket.first_key_value())
            .map(|(ticket, _)| *ticket);
        if let Some(entry) = ticket.and_then(|ticket| self.by_ticket.remove(&ticket)) {
            entry.close.cancel();
        }
    }
}

impl Connections {
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            queue: Arc::default(),
        }
    }

    /// Counts `stream` as open until the result is dropped. At the limit, another connection closes.
    pub fn admit<S>(&self, stream: S, activity: Activity) -> Admitted<S> {
        let close = CancellationToken::new();
        let mut queue = self.queue();
        if queue.by_ticket.len() >= self.limit {
            queue.close_one();
        }
        let entry = Entry {
            close: close.clone(),
            activity,
        };
        Admitted {
            stream,
            ticket: queue.push(entry),
            closed: Box::pin(close.cancelled_owned()),
            connections: self.clone(),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A stream that fails once its connection has to make room for another.
pub struct Admitted<S> {
    stream: S,
    ticket: u64,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    connections: Connections,
}

impl<S: Unpin> Admitted<S> {
    fn open_stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.closed.as_mut().poll(context) {
            Poll::Ready(()) => Err(ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }

    /// Notes that the route has responded, so that the next step is up to the client.
    fn move_to_back(&mut self) {
        let mut queue = self.connections.queue();
        if let Some(entry) = queue.by_ticket.remove(&self.ticket) {
            entry.activity.wait_for_client();
            self.ticket = queue.push(entry);
        }
    }
}

impl<S> Drop for Admitted<S> {
    fn drop(&mut self) {
        self.connections.queue().by_ticket.remove(&self.ticket);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Admitted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.open_stream(context)?.poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Admitted<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.move_to_back();
        self.open_stream(context)?
            .poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
