//! What carries a connection: one variant per transport, one shape above them.
//!
//! A [`Link`] opens and ends streams and says when and why it is gone; what the
//! streams mean is decided elsewhere. It is an enum and not a trait object, so
//! the QUIC path costs one predictable branch. `[weida 13]`

use std::net::SocketAddr;

use quinn::ConnectionError;
use weida_core::{CloseReason, Limits};

use super::halves::{RecvHalf, SendHalf, varint};
use crate::local::inproc::End;
use crate::local::unix::Group;
use crate::stats::TransportStats;

/// One live transport.
#[derive(Clone, Debug)]
pub(crate) enum Link {
    /// A QUIC connection.
    Quic(quinn::Connection),
    /// One end of a link inside this process.
    Inproc(End),
    /// A group of local sockets. Its futures are boxed, or those of every other link would be as large.
    Unix(Group),
}

/// Why a link is gone.
#[derive(Clone, Debug)]
pub(crate) enum Gone {
    /// QUIC says so in its own words.
    Quic(ConnectionError),
    /// This side ended a local link.
    Local,
    /// The other side of a local link ended it, or is no more.
    Peer(Option<CloseReason>),
}

/// Why no stream was opened.
#[derive(Clone, Debug)]
pub(crate) enum OpenFail {
    /// The link is gone.
    Gone(Gone),
    /// The peer of a socket has parked no connection. `[weida TR-5]`
    NoneParked,
}

impl Link {
    /// Why the link is gone; `None` while it is up.
    pub(crate) fn gone(&self) -> Option<Gone> {
        match self {
            Self::Quic(quic) => quic.close_reason().map(Gone::Quic),
            Self::Inproc(end) => end.gone(),
            Self::Unix(group) => group.gone(),
        }
    }

    pub(crate) fn is_gone(&self) -> bool {
        match self {
            Self::Quic(quic) => quic.close_reason().is_some(),
            Self::Inproc(end) => end.is_gone(),
            Self::Unix(group) => group.is_gone(),
        }
    }

    /// Resolves once the link is gone.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub(crate) async fn closed(&self) {
        match self {
            Self::Quic(quic) => drop(quic.closed().await),
            Self::Inproc(end) => end.closed().await,
            Self::Unix(group) => drop(group.closed().await),
        }
    }

    /// Ends the link; the first call decides what the peer hears.
    pub(crate) fn close(&self, code: u64, reason: &str) {
        match self {
            // The stack would forget why it ended, and say that we closed it.
            Self::Quic(_) if self.is_gone() => {}
            Self::Quic(quic) => quic.close(varint(code), reason.as_bytes()),
            Self::Inproc(end) => end.close(code, reason),
            // Sockets carry no code: they close. [wire 20.4]
            Self::Unix(group) => group.end(Gone::Local),
        }
    }

    /// Whether this is a group of sockets, which end without a word.
    /// `[wire 20.4]`
    pub(crate) fn ends_in_silence(&self) -> bool {
        matches!(self, Self::Unix(_))
    }

    /// How many one-way streams the peer can be sure to have open at once.
    pub(crate) fn streams_toward_here(&self, limits: &Limits) -> usize {
        match self {
            Self::Quic(_) => {
                // The stack grants those that ended again an eighth at a time.
                let streams = limits.max_concurrent_uni_streams as usize;
                streams - streams / 8
            }
            Self::Inproc(_) | Self::Unix(_) => limits.max_local_streams,
        }
    }

    /// Opens a one-way stream, waiting for the stream budget.
    ///
    /// # Cancel safety
    ///
    /// Safe: a dropped wait opens nothing.
    pub(crate) async fn open_uni(&self) -> Result<SendHalf, OpenFail> {
        match self {
            Self::Quic(quic) => match quic.open_uni().await {
                Ok(stream) => Ok(SendHalf::quic(stream)),
                Err(error) => Err(OpenFail::Gone(Gone::Quic(error))),
            },
            Self::Inproc(end) => end.open_uni().await.map(SendHalf::inproc),
            Self::Unix(group) => Box::pin(group.open_uni()).await.map(SendHalf::unix),
        }
    }

    /// Opens an exchange; see [`Link::open_uni`].
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf), OpenFail> {
        match self {
            Self::Quic(quic) => match quic.open_bi().await {
                Ok((send, recv)) => Ok((SendHalf::quic(send), RecvHalf::Quic(recv))),
                Err(error) => Err(OpenFail::Gone(Gone::Quic(error))),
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

    /// The stream one copy goes out on, where it must be there when the copy is
    /// published: the oldest connection the peer parked. `None` where a stream
    /// is opened when the copy's turn comes. `[weida TR-5]`
    ///
    /// # Errors
    ///
    /// [`OpenFail::NoneParked`].
    pub(crate) fn reserve(&self) -> Result<Option<SendHalf>, OpenFail> {
        match self {
            Self::Quic(_) | Self::Inproc(_) => Ok(None),
            // The dialler opens a socket of its own.
            Self::Unix(group) if !group.is_server() => Ok(None),
            Self::Unix(group) => match group.take_parked() {
                Some(parked) => Ok(Some(SendHalf::unix(parked))),
                None => Err(OpenFail::NoneParked),
            },
        }
    }

    /// Waits until a stream can be opened, where the peer must have parked a
    /// connection first, or the link is gone.
    ///
    /// # Cancel safety
    ///
    /// Safe: nothing is taken.
    pub(crate) async fn parked(&self) {
        match self {
            Self::Quic(_) | Self::Inproc(_) => {}
            Self::Unix(group) => group.parked().await,
        }
    }

    /// A number that moves with every use; unchanged means unused.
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

    /// Where the peer's packets come from, where they come from an address.
    pub(crate) fn remote_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Quic(quic) => Some(quic.remote_address()),
            Self::Inproc(_) | Self::Unix(_) => None,
        }
    }

    /// The transport's own numbers, where it has any.
    pub(crate) fn stats(&self) -> Option<TransportStats> {
        match self {
            Self::Quic(quic) => Some(TransportStats::of(quic)),
            Self::Inproc(_) | Self::Unix(_) => None,
        }
    }
}

impl Gone {
    /// What the peer closed with, if it is the peer that did and it said.
    pub(super) fn peer_reason(&self) -> Option<CloseReason> {
        match self {
            Self::Quic(ConnectionError::ApplicationClosed(close)) => Some(CloseReason::new(
                close.error_code.into_inner(),
                &close.reason,
            )),
            Self::Peer(reason) => reason.clone(),
            Self::Quic(_) | Self::Local => None,
        }
    }

    /// Whether this side ended the link.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Self::Quic(error) => matches!(error, ConnectionError::LocallyClosed),
            Self::Local => true,
            Self::Peer(_) => false,
        }
    }
}

impl From<ConnectionError> for Gone {
    fn from(error: ConnectionError) -> Self {
        Self::Quic(error)
    }
}
