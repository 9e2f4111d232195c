//! What can go wrong for a caller, in stable names. [zmq 1.2]

use crate::message::Message;

/// Error of a socket or context call. Names in brackets are those that libzmq users know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Would have to wait, or the timeout has passed (`EAGAIN`).
    #[error("operation would block or timed out")]
    Again,
    /// Not now: send and receive alternate on this type (`EFSM`).
    #[error("operation is out of order: REQ and REP sockets must alternate send and receive")]
    State,
    /// No peer with this routing id (`EHOSTUNREACH`).
    #[error("no peer with this routing id")]
    HostUnreachable,
    /// The peer that was asked went away before it replied.
    #[error("peer disconnected before it replied")]
    PeerLost,
    /// A peer refused this socket, and no other peer is connected or can still connect.
    ///
    /// The peer sent `ERROR`, for example to refuse a subscription or a login, or the handshake
    /// showed that the two sockets are incompatible. The socket does not reconnect to that
    /// endpoint. Calls that would wait for a peer return this error until the application binds,
    /// connects, or disconnects the endpoint. Messages that arrived earlier are received first.
    #[error("refused by {endpoint}: {reason}")]
    Refused {
        /// The endpoint that was passed to `connect`.
        endpoint: String,
        /// The reason that the peer sent, or the cause of the handshake failure.
        reason: String,
    },
    /// The context was shut down or the socket closed (`ETERM`).
    #[error("context terminated")]
    Terminated,
    /// Somebody else is bound there (`EADDRINUSE`).
    #[error("address in use: {endpoint}")]
    AddrInUse {
        /// The endpoint asked for.
        endpoint: String,
    },
    /// There is no such address here (`EADDRNOTAVAIL`).
    #[error("address not available: {endpoint}")]
    AddrNotAvailable {
        /// The endpoint asked for.
        endpoint: String,
    },
    /// No such transport (`EPROTONOSUPPORT`).
    #[error("transport not supported: {scheme}")]
    ProtocolNotSupported {
        /// What stood before `://`.
        scheme: String,
    },
    /// The endpoint does not parse (`EINVAL`).
    #[error("invalid endpoint {endpoint:?}: {fact}")]
    InvalidEndpoint {
        /// The endpoint asked for.
        endpoint: String,
        /// What is wrong with it.
        fact: &'static str,
    },
    /// This socket is not bound or connected there (`ENOENT`).
    #[error("socket is not bound or connected to {endpoint}")]
    NoSuchEndpoint {
        /// The endpoint asked for.
        endpoint: String,
    },
    /// Options that do not go together (`EINVAL`).
    #[error("option {option}: {fact}")]
    InvalidOption {
        /// Name of the option.
        option: &'static str,
        /// What is wrong with it.
        fact: &'static str,
    },
    /// No option of this name (`EINVAL`).
    #[error("unknown option: {option}")]
    UnknownOption {
        /// The name asked for.
        option: String,
    },
    /// The message is above what its peer takes, which is known within a process (`EMSGSIZE`). Elsewhere the peer closes.
    #[error("message too large: {got_bytes} bytes, the limit is {max_bytes}")]
    MessageTooLarge {
        /// Its size.
        got_bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
    /// The context has as many sockets as it may have (`EMFILE`).
    #[error("too many sockets: the limit is {max}; raise `ContextOptions::max_sockets`")]
    TooManySockets {
        /// The limit.
        max: usize,
    },
    /// The system refused access (`EACCES`).
    #[error("access denied: {endpoint}")]
    AccessDenied {
        /// The endpoint asked for.
        endpoint: String,
    },
    /// The system refused for another reason.
    #[error("{endpoint}: {kind}")]
    Io {
        /// The endpoint asked for.
        endpoint: String,
        /// The kind of error.
        kind: std::io::ErrorKind,
    },
    /// A group of RADIO and DISH has at most 255 octets, none of them 0 (`EINVAL`).
    #[error("invalid group name: must be at most 255 bytes and contain no NUL byte")]
    InvalidGroup,
    /// No tokio runtime runs here.
    #[error("no tokio runtime: call this from within a runtime")]
    NoRuntime,
}

impl Error {
    /// The number that a monitor of libzmq would show, where there is one on Linux.
    pub(crate) const fn errno(&self) -> u32 {
        match self {
            Self::Again => 11,
            Self::AccessDenied { .. } => 13,
            Self::InvalidOption { .. }
            | Self::InvalidEndpoint { .. }
            | Self::UnknownOption { .. } => 22,
            Self::TooManySockets { .. } => 24,
            Self::ProtocolNotSupported { .. } => 93,
            Self::AddrInUse { .. } => 98,
            Self::AddrNotAvailable { .. } => 99,
            _ => 0,
        }
    }

    pub(crate) fn io(endpoint: &str, error: &std::io::Error) -> Self {
        let endpoint = endpoint.to_owned();
        match error.kind() {
            std::io::ErrorKind::AddrInUse => Self::AddrInUse { endpoint },
            std::io::ErrorKind::AddrNotAvailable => Self::AddrNotAvailable { endpoint },
            std::io::ErrorKind::PermissionDenied => Self::AccessDenied { endpoint },
            kind => Self::Io { endpoint, kind },
        }
    }
}

/// A message that could not be queued, given back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct TrySendError {
    /// Why.
    #[source]
    pub reason: Error,
    /// The message, untouched.
    pub message: Message,
}

/// Why [`crate::XPubSocket::refuse`] did nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefuseError {
    /// No subscription was received yet, or the peer it came from has gone. Nobody else is touched.
    #[error("the subscriber is not connected")]
    NoPeer,
}
