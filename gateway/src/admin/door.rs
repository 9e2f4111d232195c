//! The accept side: a cap on connections and on the life of each.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use weida_net::ServerTls;

use super::wire::{Proof, Stream, Wire};
use crate::topology::state::State;

/// Answer to one connection too many; the client hears why instead of hanging.
const FULL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
/// Turned-away connections kept open for a moment, oldest out.
const MAX_TURNED_AWAY: usize = 16;
/// A client that has not sent its whole request by then gives its place back: half a request must not keep a probe out.
const ASKING_TIME: Duration = Duration::from_secs(2);
/// After an error of the accept call, for instance "too many open files".
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Where requests come in.
#[derive(Debug)]
pub(super) enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Socket {
    async fn accept(&self) -> io::Result<(Stream, Origin)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                Ok((Either::Left(stream), Origin::Net(from)))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let uid = stream.peer_cred()?.uid();
                Ok((Either::Right(stream), Origin::Local { uid }))
            }
        }
    }
}

/// Where a request comes from: an address for counting guesses, never for deciding who it is; or what the kernel says of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Net(SocketAddr),
    Local { uid: u32 },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Net(address) => address.fmt(f),
            Self::Local { uid } => write!(f, "uid {uid}"),
        }
    }
}

/// Accepts at most so many connections at once.
#[derive(Debug)]
pub(super) struct Door {
    socket: Socket,
    /// What whoever comes is shown, where TLS is spoken.
    certificates: Option<ServerTls>,
    state: Arc<State>,
    places: Arc<Semaphore>,
    life: Duration,
    /// Answered and half closed: closing at once would reset them, and the answer could be lost on its way.
    turned_away: VecDeque<Stream>,
}

impl Door {
    pub(super) fn new(
        socket: Socket,
        state: Arc<State>,
        max_connections: usize,
        life: Duration,
    ) -> Self {
        Self {
            socket,
            certificates: None,
            state,
            places: Arc::new(Semaphore::new(max_connections)),
            life,
            turned_away: VecDeque::with_capacity(MAX_TURNED_AWAY),
        }
    }

    /// Speaks TLS.
    pub(super) fn showing(mut self, certificates: Option<ServerTls>) -> Self {
        self.certificates = certificates;
        self
    }

    /// Says "full" to one connection. A fresh socket takes these few bytes at once.
    fn turn_away(&mut self, stream: Stream) {
        self.state.requests().count_rejected_connection();
        let (_written, socket) = match &stream {
            Either::Left(stream) => (stream.try_write(FULL), socket2::SockRef::from(stream)),
            Either::Right(stream) => (stream.try_write(FULL), socket2::SockRef::from(stream)),
        };
        let _: io::Result<()> = socket.shutdown(std::net::Shutdown::Write);
        if self.turned_away.len() == MAX_TURNED_AWAY {
            self.turned_away.pop_front();
        }
        self.turned_away.push_back(stream);
    }
}

impl axum::serve::Listener for Door {
    type Io = Guest;
    type Addr = Visitor;

    async fn accept(&mut self) -> (Guest, Visitor) {
        loop {
            let (stream, from) = match self.socket.accept().await {
                Ok(accepted) => accepted,
                Err(_temporary) => {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            match Arc::clone(&self.places).try_acquire_owned() {
                Ok(place) => {
                    let visitor = Visitor::new(from);
                    let tls = self.certificates.as_ref().map(ServerTls::acceptor);
                    let guest = Guest {
                        stream: Wire::new(stream, tls.as_ref(), &visitor.proof),
                        life: Box::pin(tokio::time::sleep(self.life.min(ASKING_TIME))),
                        answer_time: Some(self.life),
                        asked: Arc::clone(&visitor.asked),
                        stays: Arc::clone(&visitor.stays),
                        _place: place,
                    };
                    return (guest, visitor);
                }
                Err(_full) => self.turn_away(stream),
            }
        }
    }

    fn local_addr(&self) -> io::Result<Visitor> {
        let from = match &self.socket {
            Socket::Tcp(listener) => Origin::Net(listener.local_addr()?),
            Socket::Unix(_) => Origin::Local { uid: 0 },
        };
        Ok(Visitor::new(from))
    }
}

/// Who asks, and how long it may stay.
#[derive(Clone, Debug)]
pub(super) struct Visitor {
    pub(super) from: Origin,
    /// Set when its whole request is here.
    asked: Arc<AtomicBool>,
    /// Set by a page whose answer goes on.
    pub(super) stays: Arc<OnceLock<Duration>>,
    /// The certificate that it has, once it has said a word.
    pub(super) proof: Proof,
}

impl Visitor {
    pub(super) fn new(from: Origin) -> Self {
        Self {
            from,
            asked: Arc::default(),
            stays: Arc::default(),
            proof: Proof::default(),
        }
    }

    /// Its whole request is here: from now on it waits for us.
    pub(super) fn has_asked(&self) {
        self.asked.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, Door>> for Visitor {
    fn connect_info(stream: IncomingStream<'_, Door>) -> Self {
        stream.remote_addr().clone()
    }
}

/// One connection, for a limited time.
pub(super) struct Guest {
    stream: Wire,
    life: Pin<Box<Sleep>>,
    /// How long it may live once it has asked, or the answer begins; taken then.
    answer_time: Option<Duration>,
    /// Its whole request is here; looked at when its time is over.
    asked: Arc<AtomicBool>,
    /// How long it may live after that; looked at when its time is over.
    stays: Arc<OnceLock<Duration>>,
    _place: OwnedSemaphorePermit,
}

impl Guest {
    /// An error once its time is over: a client that reads or writes one byte a minute holds no place.
    fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.life.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        if self.asked.load(Ordering::Relaxed)
            && let Some(life) = self.answer_time.take()
        {
            self.life.as_mut().reset(Instant::now() + life);
            return self.poll_over(cx);
        }
        let stays = std::mem::take(&mut self.stays);
        if let Some(longer) = stays.get() {
            self.life.as_mut().reset(Instant::now() + *longer);
            return self.poll_over(cx);
        }
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }
}

impl AsyncRead for Guest {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(over) = self.poll_over(cx) {
            return Poll::Ready(Err(over));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Guest {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(life) = self.answer_time.take() {
            self.life.as_mut().reset(Instant::now() + life);
        }
        if let Poll::Ready(over) = self.poll_over(cx) {
            return Poll::Ready(Err(over));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::UnixStream;

    use super::*;

    /// Who has sent half a request is cut soon; who has sent all of it waits for an answer that takes its time.
    #[tokio::test(start_paused = true)]
    async fn gateway_10_who_has_asked_may_wait() {
        let life = Duration::from_secs(30);
        for (has_asked, wanted) in [(false, ASKING_TIME), (true, ASKING_TIME + life)] {
            let (stream, _client) = UnixStream::pair().unwrap();
            let visitor = Visitor::new(Origin::Local { uid: 0 });
            let places = Arc::new(Semaphore::new(1));
            let mut guest = Guest {
                stream: Wire::Clear(Either::Right(stream)),
                life: Box::pin(tokio::time::sleep(ASKING_TIME)),
                answer_time: Some(life),
                asked: Arc::clone(&visitor.asked),
                stays: Arc::clone(&visitor.stays),
                _place: places.try_acquire_owned().unwrap(),
            };
            if has_asked {
                visitor.has_asked();
            }
            let begun = Instant::now();
            let error = guest.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            // The clock has steps of a millisecond.
            assert_eq!(begun.elapsed().as_secs(), wanted.as_secs());
        }
    }
}
