//! The Unix socket that carries one stream of a socket group (the sockets that form one
//! connection).

use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::SocketGroup;
use crate::link::CloseCause;
use crate::link::error::SendError;
use crate::link::unix::socket::LazyUnixSocket;

/// A socket shared by the two halves of one stream. Dropping the last half closes it and releases
/// its share of the stream limit.
pub(crate) struct StreamSocket {
    pub(in crate::link::unix) socket: LazyUnixSocket,
    group: SocketGroup,
    /// The result of the local send half, once it has ended.
    send_result: OnceLock<Result<(), SendError>>,
    changed: Notify,
    _permit: Option<OwnedSemaphorePermit>,
}

impl StreamSocket {
    /// Wraps `socket` and registers it with `group`, which shuts it down on close.
    pub(in crate::link::unix) fn new(
        socket: LazyUnixSocket,
        group: &SocketGroup,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Arc<Self> {
        let stream = Arc::new(Self {
            socket,
            group: group.clone(),
            send_result: OnceLock::new(),
            changed: Notify::new(),
            _permit: permit,
        });
        group.register_socket(&stream);
        stream
    }

    pub(in crate::link::unix) fn group(&self) -> &SocketGroup {
        &self.group
    }

    /// Shuts the socket down, which wakes all readers and writers.
    pub(in crate::link::unix) fn shut_down(&self) {
        self.socket.shut_down();
    }

    /// Records the result of the send half and wakes the tasks that wait for its receipt.
    pub(in crate::link::unix) fn end(&self, result: &Result<(), SendError>) {
        self.send_result.get_or_init(|| result.clone());
        self.changed.notify_waiters();
    }

    /// Waits until the kernel has accepted all data of the send half, or the stream has failed.
    pub(in crate::link::unix) async fn acknowledged(self: Arc<Self>) -> Result<(), SendError> {
        let mut hung_up = pin!(wait_until_hung_up(&self));
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(result) = self.send_result.get() {
                return result.clone();
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = hung_up.as_mut() => return Err(self.write_error()),
            }
        }
    }

    /// Returns the error for a failed write. A client closes a socket to stop the stream, whereas a
    /// server closing it means that the connection is lost.
    pub(in crate::link::unix) fn write_error(&self) -> SendError {
        match self.group.close_cause() {
            Some(cause) => SendError::Lost(cause),
            None if self.group.is_server() => SendError::Stopped(weida_core::codes::CANCELED),
            None => SendError::Lost(CloseCause::Peer(None)),
        }
    }

    /// Returns the close cause for a failed read.
    pub(in crate::link::unix) fn read_close_cause(&self) -> CloseCause {
        self.group.close_cause().unwrap_or(CloseCause::Peer(None))
    }
}

/// Waits until the peer has closed both directions. A half-close is ignored.
///
/// # Cancel safety
///
/// This function is cancel safe.
async fn wait_until_hung_up(stream: &StreamSocket) {
    let socket = &stream.socket;
    loop {
        let Ok(()) = socket.readable().await else {
            return; // the Tokio runtime has shut down
        };
        if socket.is_hung_up() {
            return;
        }
        // Peeking clears the readiness if no data is available.
        match socket.try_peek() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // With unread data or after a half-close the socket stays ready, so poll with a timer.
            _ => stream.group.shared().exec.delay(HANGUP_POLL_INTERVAL).await,
        }
    }
}

/// Interval for checking whether the peer has closed a socket that stays readable.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
