//! The transport underneath a connection: QUIC, Unix sockets or in-process queues. All carry the
//! same frames, but only QUIC uses TLS. See `docs/internals/wire-protocol.md#local-transports`.
//!
//! A [`Link`] opens streams and reports when and why it closed; it does not interpret stream data.
//! It is an enum rather than a trait object, so the QUIC path costs one predictable branch.

use std::net::SocketAddr;

use quinn::ConnectionError;
use weida_core::{CloseReason, Limits};

use crate::link::inproc::InprocLink;
use crate::link::unix::SocketGroup;
use crate::stats::TransportStats;

mod error;
mod halves;
pub(crate) mod inproc;
mod priority;
mod send_queue;
pub(crate) mod unix;

pub(crate) use self::error::{RecvError, SendError};
use crate::socket::canonical;
pub(crate) use halves::{RecvHalf, SendHalf, varint};
pub(crate) use send_queue::SendQueue;

/// An established transport connection.
#[derive(Clone)]
pub(crate) enum Link {
    /// A QUIC connection.
    Quic(quinn::Connection),
    /// One end of an in-process link.
    Inproc(InprocLink),
    /// A group of Unix sockets. Its futures are boxed to keep those of the other variants small.
    Unix(SocketGroup),
}

/// Reason why a link closed.
#[derive(Clone, Debug)]
pub(crate) enum CloseCause {
    /// A QUIC connection error.
    Quic(ConnectionError),
    /// This side closed a local link.
    Local,
    /// The peer closed or dropped a local link.
    Peer(Option<CloseReason>),
}

/// Error from opening a stream.
#[derive(Clone, Debug)]
pub(crate) enum OpenError {
    /// The link is closed.
    Closed(CloseCause),
    /// The Unix socket client has no spare ("parked") connection on which the server could open a
    /// stream.
    NoParkedConnection,
}

impl Link {
    /// Returns the close cause, or `None` while the link is open.
    pub(crate) fn close_cause(&self) -> Option<CloseCause> {
        match self {
            Self::Quic(quic) => quic.close_reason().map(CloseCause::Quic),
            Self::Inproc(end) => end.close_cause(),
            Self::Unix(group) => group.close_cause(),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Quic(quic) => quic.close_reason().is_some(),
            Self::Inproc(end) => end.is_closed(),
            Self::Unix(group) => group.is_closed(),
        }
    }

    /// Waits until the link is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn closed(&self) {
        match self {
            Self::Quic(quic) => drop(quic.closed().await),
            Self::Inproc(end) => end.closed().await,
            Self::Unix(group) => drop(group.closed().await),
        }
    }

    /// Closes the link. Only the code and reason of the first call reach the peer.
    pub(crate) fn close(&self, code: u64, reason: &str) {
        match self {
            // Closing again would make quinn replace the original reason with `LocallyClosed`.
            Self::Quic(_) if self.is_closed() => {}
            Self::Quic(quic) => quic.close(varint(code), reason.as_bytes()),
            Self::Inproc(end) => end.close(code, reason),
            // Unix sockets cannot carry a close code.
            Self::Unix(group) => group.close(CloseCause::Local),
        }
    }

    /// Returns whether the link closes without a code or reason, as Unix sockets do.
    pub(crate) fn lacks_close_reason(&self) -> bool {
        matches!(self, Self::Unix(_))
    }

    /// Returns how many unidirectional streams the peer can always have open at the same time.
    pub(crate) fn guaranteed_inbound_streams(&self, limits: &Limits) -> usize {
        match self {
            Self::Quic(_) => {
                // quinn returns the credit of closed streams in batches of one eighth of the limit.
                let streams = limits.max_concurrent_uni_streams as usize;
                streams - streams / 8
            }
            Self::Inproc(_) | Self::Unix(_) => limits.max_local_streams,
        }
    }

    /// Opens a unidirectional stream, waiting for stream credit if necessary.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn open_uni(&self) -> Result<SendHalf, OpenError> {
        match self {
            Self::Quic(quic) => match quic.open_uni().await {
                Ok(stream) => Ok(SendHalf::quic(stream)),
                Err(error) => Err(OpenError::Closed(CloseCause::Quic(error))),
            },
            Self::Inproc(end) => end.open_uni().await.map(SendHalf::inproc),
            Self::Unix(group) => Box::pin(group.open_uni()).await.map(SendHalf::unix),
        }
    }

    /// Opens a bidirectional stream. See [`Link::open_uni`].
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf), OpenError> {
        match self {
            Self::Quic(quic) => match quic.open_bi().await {
                Ok((send, recv)) => Ok((SendHalf::quic(send), RecvHalf::Quic(recv))),
                Err(error) => Err(OpenError::Closed(CloseCause::Quic(error))),
            },
            Self::Inproc(end) => {
                let (send, recv) = end.open_bi().await?;
                Ok((SendHalf::inproc(send), RecvHalf::Inproc(recv)))
            }
            Self::Unix(group) => {
                let (send, recv) = Box::pin(group.open_bi()).await?;
                Ok((SendHalf::unix(send), RecvHalf::unix(recv)))
            }
        }
    }

    /// Reserves a stream for a pub/sub message. A Unix socket server cannot connect to its client,
    /// so it must take one of the client's spare ("parked") connections at publish time. Other
    /// links return `None` and open the stream when the message is written.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::NoParkedConnection`] if the peer has no spare connection.
    pub(crate) fn reserve(&self) -> Result<Option<SendHalf>, OpenError> {
        match self {
            Self::Quic(_) | Self::Inproc(_) => Ok(None),
            // The client can open sockets itself.
            Self::Unix(group) if !group.is_server() => Ok(None),
            Self::Unix(group) => match group.take_parked() {
                Some(parked) => Ok(Some(SendHalf::unix(parked))),
                None => Err(OpenError::NoParkedConnection),
            },
        }
    }

    /// Waits until the peer has parked a connection or the link is closed. Returns immediately on
    /// links that do not need parked connections.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait_for_parked(&self) {
        match self {
            Self::Quic(_) | Self::Inproc(_) => {}
            Self::Unix(group) => group.wait_for_parked().await,
        }
    }

    /// Returns a counter that changes with any stream traffic.
    pub(crate) fn activity(&self) -> u64 {
        match self {
            Self::Quic(quic) => {
                let stats = quic.stats();
                stats.frame_tx.stream + stats.frame_rx.stream
            }
            Self::Inproc(end) => end.activity(),
            Self::Unix(group) => group.activity(),
        }
    }

    /// Returns the UDP bytes received, or 0 for local transports.
    pub(crate) fn bytes_received(&self) -> u64 {
        match self {
            Self::Quic(quic) => quic.stats().udp_rx.bytes,
            Self::Inproc(_) | Self::Unix(_) => 0,
        }
    }

    /// Returns the peer's UDP address, or `None` for local transports.
    pub(crate) fn remote_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Quic(quic) => Some(canonical(quic.remote_address())),
            Self::Inproc(_) | Self::Unix(_) => None,
        }
    }

    /// Returns QUIC statistics, or `None` for local transports.
    pub(crate) fn stats(&self) -> Option<TransportStats> {
        match self {
            Self::Quic(quic) => Some(TransportStats::from_quinn(quic)),
            Self::Inproc(_) | Self::Unix(_) => None,
        }
    }
}

impl CloseCause {
    /// Returns the code and reason with which the peer closed the link, if any.
    pub(crate) fn peer_reason(&self) -> Option<CloseReason> {
        match self {
            Self::Quic(ConnectionError::ApplicationClosed(close)) => Some(CloseReason::new(
                close.error_code.into_inner(),
                &close.reason,
            )),
            Self::Peer(reason) => reason.clone(),
            Self::Quic(_) | Self::Local => None,
        }
    }

    /// Returns whether this side closed the link.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Quic(error) => matches!(error, ConnectionError::LocallyClosed),
            Self::Local => true,
            Self::Peer(_) => false,
        }
    }
}

impl From<ConnectionError> for CloseCause {
    fn from(error: ConnectionError) -> Self {
        Self::Quic(error)
    }
}
