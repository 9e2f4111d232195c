//! Parked connections on Unix sockets.
//!
//! A server cannot connect to its client. A client that expects messages therefore opens spare
//! ("parked") sockets in advance, and the server uses one per message. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::io;
use std::time::Duration;

use weida_core::{CursorLevel, Error, Result};

use super::Connection;
use crate::link::Link;
use crate::link::unix::{GroupEvent, LazyUnixSocket, SocketGroup};

/// Initial backoff before replacing a parked connection that was closed unused.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Size of the first read on a parked connection.
const READ_BYTES: usize = 4 << 10;

impl Connection {
    /// Ensures that the peer can open streams to this side. Does nothing on transports that allow
    /// this natively.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsupported`], without sending anything, if parking is disabled. Returns
    /// the I/O error if no connection could be parked.
    pub(crate) async fn enable_reverse_streams(&self) -> Result<()> {
        let Link::Unix(group) = self.link() else {
            return Ok(());
        };
        let max = self.shared().config.limits.max_parked_reverse;
        if max == 0 {
            return Err(Error::Unsupported);
        }
        let Some(parking) = group.parking() else {
            return Ok(());
        };
        // Concurrent callers wait for the first. If that one is cancelled, the next takes over.
        let parked = parking
            .get_or_try_init(|| self.open_parked(group, max))
            .await;
        parked.copied()
    }

    /// Parks up to `max` connections, at least one.
    async fn open_parked(&self, group: &SocketGroup, max: usize) -> Result<()> {
        let mut parked = Vec::new();
        while parked.len() < max {
            match group.park_one().await {
                Ok(socket) => parked.push(socket),
                Err(error) if parked.is_empty() => return Err(error.into()),
                Err(error) => {
                    let parked = parked.len();
                    tracing::debug!(%error, parked, "failed to open all spare connections");
                    break;
                }
            }
        }
        // Spawn only after the last await, so that a cancelled call closes the sockets it opened.
        for socket in parked {
            let task = keep_parked(group.clone(), Some(socket));
            self.shared().tasks.spawn(task);
        }
        Ok(())
    }

    /// Ensures, on a best-effort basis, that the reports for `levels` can reach this side.
    pub(crate) async fn enable_reports(&self, levels: &[CursorLevel]) {
        if !levels.is_empty()
            && let Err(error) = Box::pin(self.enable_reverse_streams()).await
        {
            tracing::debug!(%error, "failed to open a spare connection for reports");
        }
    }
}

/// Keeps one connection parked until the group is closed.
async fn keep_parked(group: SocketGroup, parked: Option<LazyUnixSocket>) {
    tokio::select! {
        biased;
        _ = group.closed() => {}
        () = replenish(&group, parked) => {}
    }
}

/// Passes each parked connection to the accept loop when data arrives, and parks a new one.
async fn replenish(group: &SocketGroup, mut parked: Option<LazyUnixSocket>) {
    let exec = &group.shared().exec;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let socket = match parked.take() {
            Some(socket) => Ok(socket),
            None => group.park_one().await,
        };
        let used = match socket {
            Ok(socket) => wait_for_first_bytes(socket).await,
            Err(error) => Err(error),
        };
        match used {
            Ok(inbound) => {
                backoff = INITIAL_BACKOFF;
                // Waits while too many messages are unread. The publisher then finds no parked
                // connection and counts a drop.
                if group.inbox().send(inbound).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "spare connection lost");
                exec.delay(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        }
    }
}

async fn wait_for_first_bytes(socket: LazyUnixSocket) -> io::Result<GroupEvent> {
    // Allocate the buffer only once the socket is readable, because it may stay parked for long.
    loop {
        socket.readable().await?;
        let mut early = Vec::with_capacity(READ_BYTES);
        match socket.try_read(&mut early) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => return Ok(GroupEvent::Stream(socket, early.into())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}
