//! A TCP socket that can read a fast trickle of small segments in batches.
//!
//! A broker that writes each message separately wakes the gateway for each one, and the wake-up
//! costs several times as much as routing the message. Not reading does not help, because the
//! kernel reports every segment to tokio's reactor. So a batching socket leaves the reactor, and is
//! read on each tick of the timer.

mod batching;
mod user_timeout;

use std::io::{self, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};
use tracing::debug;

use self::batching::ReadBatching;
use self::user_timeout::UserTimeout;
use crate::Progress;

/// The timer rounds this up to its next tick, which is about 1 ms away.
const NEXT_TICK: Duration = Duration::from_micros(1);

/// The unsent bytes at which a write waits. With the kernel's default of megabytes, a client could
/// not see for minutes whether a slow line still moves.
pub(crate) const MAX_UNSENT: usize = 16 << 10;

/// The TCP socket below a [`Stream`](crate::Stream). See
/// [`Stream::batch_reads`](crate::Stream::batch_reads).
#[derive(Debug)]
pub struct Socket {
    mode: Mode,
    /// The timer outlives [`Mode::Timer`], so that it still wakes a reader if a write ends that.
    batching: Option<(ReadBatching, Pin<Box<Sleep>>)>,
    /// Whether a write waits for the reactor, so that the socket must not leave it.
    is_write_blocked: bool,
    progress: Progress,
    user_timeout: UserTimeout,
    /// The bytes written since the last flush, if a flush waits for them to leave.
    unflushed: Option<usize>,
}

#[derive(Debug)]
enum Mode {
    Reactor(TcpStream),
    /// The socket is read whenever the timer has elapsed.
    Timer(std::net::TcpStream),
    /// Changing the mode failed, which closed the socket.
    Closed,
}

impl Mode {
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Reactor(socket) => Some(socket.as_fd()),
            Self::Timer(socket) => Some(socket.as_fd()),
            Self::Closed => None,
        }
    }
}

impl From<TcpStream> for Socket {
    fn from(socket: TcpStream) -> Self {
        if let Err(error) = limit_unsent(&socket) {
            debug!(%error, "failed to limit the send buffer");
        }
        Self {
            mode: Mode::Reactor(socket),
            batching: None,
            is_write_blocked: false,
            progress: Progress::default(),
            user_timeout: UserTimeout::new(),
            unflushed: None,
        }
    }
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn limit_unsent(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT as u32)
}

/// This buffer also holds the bytes in flight, so it has to be larger.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn limit_unsent(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_send_buffer_size(MAX_UNSENT * 8)
}

fn is_writable(socket: BorrowedFd<'_>) -> io::Result<bool> {
    let mut sockets = [PollFd::new(&socket, PollFlags::OUT)];
    Ok(poll(&mut sockets, Some(&Timespec::default()))? > 0)
}

/// Waits until the kernel has few unsent bytes.
fn poll_sent(socket: &TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    // tokio takes a socket for writable until an operation says otherwise.
    let check = || {
        if is_writable(socket.as_fd())? {
            Ok(())
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        }
    };
    loop {
        ready!(socket.poll_write_ready(cx))?;
        match socket.try_io(Interest::WRITABLE, check) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            result => return Poll::Ready(result),
        }
    }
}

impl Socket {
    pub(crate) const fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Makes a flush after a large write wait until the bytes have left.
    pub(crate) const fn wait_in_flush(&mut self) {
        self.unflushed = Some(0);
    }

    /// Records whether a write or a flush has to wait.
    fn set_write_blocked(&mut self, is_blocked: bool) {
        if self.is_write_blocked && !is_blocked {
            self.progress.record_sent();
        }
        self.is_write_blocked = is_blocked;
    }

    fn poll_user_timeout(&mut self, cx: &mut Context<'_>) {
        if let Some(socket) = self.mode.as_fd() {
            self.user_timeout.poll(socket, cx);
        }
    }

    pub(crate) fn batch_reads(&mut self) {
        let timer = Box::pin(sleep(NEXT_TICK));
        self.batching = Some((ReadBatching::new(Instant::now()), timer));
    }

    /// Chooses how to wait for more input once the socket is empty.
    fn on_empty(&mut self) -> io::Result<()> {
        let Some((batching, timer)) = &mut self.batching else {
            return Ok(());
        };
        let now = Instant::now();
        let uses_timer = batching.should_wait(now) && !self.is_write_blocked;
        if uses_timer {
            timer.as_mut().reset(now + NEXT_TICK);
        }
        self.set_mode(uses_timer)
    }

    fn set_mode(&mut self, uses_timer: bool) -> io::Result<()> {
        self.mode = match std::mem::replace(&mut self.mode, Mode::Closed) {
            Mode::Reactor(socket) if uses_timer => Mode::Timer(socket.into_std()?),
            Mode::Timer(socket) if !uses_timer => Mode::Reactor(TcpStream::from_std(socket)?),
            mode @ (Mode::Reactor(_) | Mode::Timer(_) | Mode::Closed) => mode,
        };
        Ok(())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.poll_user_timeout(cx);
        let written = match (&mut self.mode, data) {
            (Mode::Reactor(socket), [bytes]) => Pin::new(socket).poll_write(cx, bytes),
            (Mode::Reactor(socket), _) => Pin::new(socket).poll_write_vectored(cx, data),
            (Mode::Timer(socket), _) => match socket.write_vectored(data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.set_mode(false)?;
                    return self.poll_send(cx, data);
                }
                written => Poll::Ready(written),
            },
            (Mode::Closed, _) => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        };
        self.set_write_blocked(written.is_pending());
        if let (Poll::Ready(Ok(bytes)), Some(unflushed)) = (&written, &mut self.unflushed) {
            *unflushed += bytes;
        }
        if let (Poll::Ready(Ok(bytes)), Some((batching, _))) = (&written, &mut self.batching) {
            batching.on_written(*bytes);
        }
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.poll_user_timeout(cx);
        let room = buf.remaining();
        loop {
            match (&mut this.mode, &mut this.batching) {
                (Mode::Reactor(socket), batching) => {
                    if Pin::new(socket).poll_read(cx, buf)?.is_ready() {
                        this.progress.record_received(room - buf.remaining());
                        if let Some((batching, _)) = batching {
                            batching.on_read(room - buf.remaining());
                        }
                        return Poll::Ready(Ok(()));
                    }
                    this.on_empty()?;
                    if matches!(this.mode, Mode::Reactor(_)) {
                        return Poll::Pending;
                    }
                }
                (Mode::Timer(socket), Some((batching, timer))) => {
                    ready!(timer.as_mut().poll(cx));
                    match socket.read(buf.initialize_unfilled()) {
                        Ok(bytes) => {
                            buf.advance(bytes);
                            this.progress.record_received(bytes);
                            batching.on_read(bytes);
                            if bytes < room {
                                this.on_empty()?;
                            }
                            return Poll::Ready(Ok(()));
                        }
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                            this.on_empty()?;
                        }
                        Err(error) => return Poll::Ready(Err(error)),
                    }
                }
                (Mode::Timer(_), None) | (Mode::Closed, _) => {
                    return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
                }
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let (Mode::Reactor(socket), Some(MAX_UNSENT..)) = (&this.mode, this.unflushed) {
            let sent = poll_sent(socket, cx);
            this.set_write_blocked(sent.is_pending());
            ready!(sent)?;
            this.progress.record_flushed();
        }
        if let Some(unflushed) = &mut this.unflushed {
            *unflushed = 0;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().mode {
            Mode::Reactor(socket) => Pin::new(socket).poll_shutdown(cx),
            Mode::Timer(socket) => Poll::Ready(socket.shutdown(Shutdown::Write)),
            Mode::Closed => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::advance;

    use super::*;

    /// Returns a socket that has just received a fast trickle, and its peer.
    async fn batching_pair() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut socket = Socket::from(TcpStream::connect(address).await.unwrap());
        let (mut peer, _) = listener.accept().await.unwrap();
        socket.batch_reads();
        peer.write_all(&[0]).await.unwrap();
        socket.read_u8().await.unwrap();
        for _ in 0..20 {
            let (batching, _) = socket.batching.as_mut().unwrap();
            (0..10).for_each(|_| batching.on_read(80));
            advance(Duration::from_millis(1)).await;
            assert!(socket.read_u8().now_or_never().is_none());
            if matches!(socket.mode, Mode::Timer(_)) {
                break;
            }
        }
        assert!(matches!(socket.mode, Mode::Timer(_)));
        (socket, peer)
    }

    #[tokio::test(start_paused = true)]
    async fn batching_socket_reads_on_the_next_tick_and_writes_at_once() {
        let (mut socket, mut peer) = batching_pair().await;
        peer.write_all(b"ab").await.unwrap();
        peer.shutdown().await.unwrap();
        assert!(socket.read_u8().now_or_never().is_none());
        socket.write_u8(7).now_or_never().unwrap().unwrap();
        socket.shutdown().await.unwrap();
        let start = Instant::now();
        let mut input = Vec::new();
        let mut output = Vec::new();
        socket.read_to_end(&mut input).await.unwrap();
        assert!(start.elapsed() < Duration::from_millis(5));
        peer.read_to_end(&mut output).await.unwrap();
        assert_eq!((&input[..], &output[..]), (&b"ab"[..], &[7][..]));
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_socket_returns_to_the_reactor() {
        let (mut socket, mut peer) = batching_pair().await;
        let read = tokio::time::timeout(Duration::from_millis(10), socket.read_u8());
        read.await.unwrap_err();
        assert!(matches!(socket.mode, Mode::Reactor(_)));
        peer.write_u8(7).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_write_strands_neither_the_writer_nor_a_reader_in_another_task() {
        let (socket, mut peer) = batching_pair().await;
        let (mut reader, mut writer) = tokio::io::split(socket);
        let mut read = tokio::task::JoinSet::new();
        read.spawn(async move { reader.read_u8().await.unwrap() });
        tokio::task::yield_now().await;
        let sent = vec![1; 16 << 20];
        let mut received = vec![0; 16 << 20];
        tokio::try_join!(writer.write_all(&sent), peer.read_exact(&mut received)).unwrap();
        assert!(sent == received);
        peer.write_u8(7).await.unwrap();
        assert_eq!(read.join_all().await, [7]);
    }
}
