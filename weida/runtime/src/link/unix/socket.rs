//! A Unix socket that registers with Tokio only when an operation has to wait.
//!
//! Each message uses its own socket, which can almost always be read and written without waiting.
//! Skipping registration saves two system calls at each end.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::OnceLock;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{RecvFlags, SendAncillaryBuffer};
use socket2::{SockAddr, SockRef};
use tokio::io::{Interest, Ready};
use tokio::net::UnixStream;
use weida_core::LocalPrincipal;

use super::platform::{self, READ_CLOSED, SEND_FLAGS};
use crate::exec::Exec;

/// One end of a connected Unix stream socket.
///
/// As with Tokio's sockets, call a `try_` method and wait for readiness if it returns `WouldBlock`.
pub(crate) struct LazyUnixSocket {
    /// The registered socket, set by the first wait.
    registered: OnceLock<UnixStream>,
    /// The descriptor before registration. Each call holds the lock.
    unregistered: Mutex<Option<OwnedFd>>,
    /// A duplicate for the Tokio runtime to which the tasks move at exit.
    moved: OnceLock<UnixStream>,
    exec: Exec,
}

impl LazyUnixSocket {
    /// Wraps a connected non-blocking socket.
    pub(super) fn new(exec: &Exec, fd: OwnedFd) -> Self {
        Self {
            registered: OnceLock::new(),
            unregistered: Mutex::new(Some(fd)),
            moved: OnceLock::new(),
            exec: exec.clone(),
        }
    }

    /// Connects without waiting. Returns `WouldBlock` if the listener's backlog is full.
    pub(super) fn connect(exec: &Exec, addr: &SockAddr) -> io::Result<Self> {
        let socket = platform::socket()?;
        socket.connect(addr)?;
        Ok(Self::new(exec, socket.into()))
    }

    /// Returns the peer's credentials at the time of connecting (`SO_PEERCRED`).
    pub(crate) fn principal(&self) -> io::Result<LocalPrincipal> {
        self.with_fd(platform::principal)
    }

    /// Reads into the spare capacity of `buf`. Returns 0 at end of stream.
    pub(crate) fn try_read(&self, buf: &mut Vec<u8>) -> io::Result<usize> {
        self.try_io(Interest::READABLE, |fd| {
            let spare = rustix::buffer::spare_capacity(buf);
            Ok(rustix::net::recv(fd, spare, RecvFlags::empty())?.0)
        })
    }

    /// Succeeds if data or the end of the stream is available, without consuming anything.
    pub(super) fn try_peek(&self) -> io::Result<()> {
        self.try_io(Interest::READABLE, |fd| {
            let mut byte = [0];
            rustix::net::recv(fd, &mut byte[..], RecvFlags::PEEK)?;
            Ok(())
        })
    }

    /// Writes a prefix of `bytes` and returns its length.
    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.try_io(Interest::WRITABLE, |fd| {
            Ok(rustix::net::send(fd, bytes, SEND_FLAGS)?)
        })
    }

    /// Writes a prefix of `slices` and returns its length.
    pub(super) fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_io(Interest::WRITABLE, |fd| {
            let mut no_ancillary = SendAncillaryBuffer::default();
            let sent = rustix::net::sendmsg(fd, slices, &mut no_ancillary, SEND_FLAGS)?;
            Ok(sent)
        })
    }

    /// Shuts down the write direction.
    pub(crate) fn shut_down_writing(&self) -> io::Result<()> {
        self.with_fd(|fd| SockRef::from(&fd).shutdown(std::net::Shutdown::Write))
    }

    /// Shuts down both directions, which wakes all readers and writers at both ends.
    pub(super) fn shut_down(&self) {
        // This fails only if the peer has already disconnected.
        drop(self.with_fd(|fd| SockRef::from(&fd).shutdown(std::net::Shutdown::Both)));
    }

    /// Returns whether the peer has closed both directions.
    pub(super) fn is_hung_up(&self) -> bool {
        self.has_events(PollFlags::HUP)
    }

    /// Returns whether the peer has closed its write direction, even if unread data remains.
    pub(super) fn is_read_closed(&self) -> bool {
        self.has_events(READ_CLOSED)
    }

    /// Polls without waiting and returns whether any of `flags` is set.
    fn has_events(&self, flags: PollFlags) -> bool {
        let polled_events = self.with_fd(|fd| {
            let mut polled = [PollFd::from_borrowed_fd(fd, flags)];
            rustix::event::poll(&mut polled, Some(&Timespec::default()))?;
            Ok(polled[0].revents())
        });
        // Treat an error as a closed socket.
        polled_events.map_or(true, |events| events.intersects(flags))
    }

    /// Waits until the peer closes its write direction. No other task may read from the socket.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn wait_for_read_closed(&self) {
        loop {
            match self.ready(Interest::READABLE).await {
                Ok(ready) if !ready.is_read_closed() => self.clear_readiness(Interest::READABLE),
                // An error means that the Tokio runtime has shut down.
                Ok(_) | Err(_) => return,
            }
        }
    }

    /// Clears the cached readiness for `interest`, so that the next wait needs a new event. Another
    /// task waiting for the same interest could then hang.
    fn clear_readiness(&self, interest: Interest) {
        if let Some(stream) = self.registration() {
            let stale = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
            drop(stream.try_io(interest, stale));
        }
    }

    /// Waits until the socket may be readable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        self.ready(Interest::READABLE).await.map(drop)
    }

    /// Waits until the socket may be writable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.ready(Interest::WRITABLE).await.map(drop)
    }

    /// Polling version of [`LazyUnixSocket::readable`].
    pub(super) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_read_ready(cx)
    }

    /// Polling version of [`LazyUnixSocket::writable`].
    pub(super) fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_write_ready(cx)
    }

    /// Waits for readiness, which stays set until an operation returns `WouldBlock`.
    async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        loop {
            let stream = self.registered()?;
            tokio::select! {
                biased;
                () = self.exec.moved() => {}
                ready = stream.ready(interest) => return ready,
            }
        }
    }

    /// Runs `call` and clears the readiness if it returns `WouldBlock`.
    fn try_io<R>(
        &self,
        interest: Interest,
        call: impl FnOnce(BorrowedFd<'_>) -> io::Result<R>,
    ) -> io::Result<R> {
        match self.registration() {
            Some(stream) => stream.try_io(interest, || call(stream.as_fd())),
            None => self.with_fd(call),
        }
    }

    /// Runs `call` on the descriptor without affecting readiness.
    fn with_fd<R>(&self, call: impl FnOnce(BorrowedFd<'_>) -> io::Result<R>) -> io::Result<R> {
        if let Some(stream) = self.registered.get() {
            return call(stream.as_fd());
        }
        let unregistered = self.unregistered.lock();
        match (&*unregistered, self.registered.get()) {
            (Some(fd), _) => call(fd.as_fd()),
            (None, Some(stream)) => call(stream.as_fd()),
            (None, None) => Err(Self::not_registered()),
        }
    }

    /// Returns the registration with the Tokio runtime on which the tasks run now.
    fn registration(&self) -> Option<&UnixStream> {
        if self.exec.has_moved() {
            self.moved.get()
        } else {
            self.registered.get()
        }
    }

    /// Registers the socket with Tokio on first use.
    fn registered(&self) -> io::Result<&UnixStream> {
        if let Some(stream) = self.registration() {
            return Ok(stream);
        }
        if self.exec.has_moved() {
            let duplicate = self.with_fd(|fd| fd.try_clone_to_owned())?;
            let _context = self.exec.handle().enter();
            let stream = UnixStream::from_std(duplicate.into())?;
            return Ok(self.moved.get_or_init(|| stream));
        }
        let mut unregistered = self.unregistered.lock();
        if let Some(fd) = unregistered.take() {
            let _context = self.exec.handle().enter();
            let stream = UnixStream::from_std(fd.into())?;
            return Ok(self.registered.get_or_init(|| stream));
        }
        self.registered.get().ok_or_else(Self::not_registered)
    }

    /// Returns the error for a socket that was closed because its registration failed.
    fn not_registered() -> io::Error {
        io::ErrorKind::NotConnected.into()
    }
}

/// Waits until the peer closes the socket. No other task may write to it.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(crate) async fn wait_for_hangup(socket: &LazyUnixSocket) {
    loop {
        match socket.ready(Interest::WRITABLE).await {
            Ok(ready) if !ready.is_write_closed() => {}
            Ok(_) | Err(_) => return,
        }
        socket.clear_readiness(Interest::WRITABLE);
        tokio::task::yield_now().await;
    }
}
