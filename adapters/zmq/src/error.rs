//! The errors returned by sockets and contexts.

use std::io::{self, ErrorKind};

use crate::z85::Z85Error;

/// Error returned by socket and context methods. The equivalent libzmq error code is given in
/// parentheses.
///
/// The `?` operator converts it to [`io::Error`] or `Box<dyn std::error::Error + Send + Sync>`, and
/// converts [`TrySendError`](crate::TrySendError) and [`Z85Error`] to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operation would block, or its timeout has expired (`EAGAIN`).
    #[error("operation would block or timed out")]
    Again,
    /// The operation is out of order. REQ and REP sockets alternate between send and receive
    /// (`EFSM`).
    #[error("operation is out of order: REQ and REP sockets must alternate send and receive")]
    State,
    /// No peer has this routing ID (`EHOSTUNREACH`).
    #[error("no peer with this routing id")]
    HostUnreachable,
    /// The peer that received the request disconnected before it replied.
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
    /// The subscriber that an XPUB method refers to has disconnected, or no subscription has been
    /// received yet. No other peer is affected.
    #[error("the subscriber is not connected")]
    NoSubscriber,
    /// The message lacks a frame, or a message without any frames was sent.
    #[error("the message has no frame at index {index}")]
    MissingFrame {
        /// The zero-based index of the frame.
        index: usize,
    },
    /// A frame was read as text, but is not valid UTF-8.
    #[error("the frame at index {index} is not valid UTF-8")]
    NotUtf8 {
        /// The zero-based index of the frame.
        index: usize,
    },
    /// A key or other value is not valid Z85.
    #[error(transparent)]
    Z85(#[from] Z85Error),
    /// The context was shut down or the socket closed (`ETERM`).
    #[error("context terminated")]
    Terminated,
    /// The address is already bound (`EADDRINUSE`).
    #[error("address in use: {endpoint}")]
    AddrInUse {
        /// The requested endpoint.
        endpoint: String,
    },
    /// The address does not exist on this host (`EADDRNOTAVAIL`).
    #[error("address not available: {endpoint}")]
    AddrNotAvailable {
        /// The requested endpoint.
        endpoint: String,
    },
    /// The transport is not supported (`EPROTONOSUPPORT`).
    #[error("transport not supported: {scheme}")]
    ProtocolNotSupported {
        /// The endpoint's scheme, without `://`.
        scheme: String,
    },
    /// The endpoint does not parse (`EINVAL`).
    #[error("invalid endpoint {endpoint:?}: {reason}")]
    InvalidEndpoint {
        /// The requested endpoint.
        endpoint: String,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The socket is not bound or connected to the endpoint (`ENOENT`).
    #[error("socket is not bound or connected to {endpoint}")]
    NoSuchEndpoint {
        /// The requested endpoint.
        endpoint: String,
    },
    /// An option is invalid or conflicts with another one (`EINVAL`).
    #[error("option {option}: {reason}")]
    InvalidOption {
        /// Name of the option.
        option: &'static str,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The option name is unknown (`EINVAL`).
    #[error("unknown option: {option}")]
    UnknownOption {
        /// The requested name.
        option: String,
    },
    /// The message exceeds the size limit of an `inproc` peer (`EMSGSIZE`). With other transports,
    /// the peer closes the connection instead.
    #[error("message too large: {got_bytes} bytes, the limit is {max_bytes}")]
    MessageTooLarge {
        /// The size of the message.
        got_bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
    /// The context has reached its socket limit (`EMFILE`).
    #[error("too many sockets: the limit is {max}; raise `ContextOptions::max_sockets`")]
    TooManySockets {
        /// The limit.
        max: usize,
    },
    /// The operating system denied access (`EACCES`).
    #[error("access denied: {endpoint}")]
    AccessDenied {
        /// The requested endpoint.
        endpoint: String,
    },
    /// Any other I/O error.
    #[error("{endpoint}: {kind}")]
    Io {
        /// The requested endpoint.
        endpoint: String,
        /// The kind of error.
        kind: ErrorKind,
    },
    /// A RADIO or DISH group name is longer than 255 bytes or contains a NUL byte (`EINVAL`).
    #[error("invalid group name: must be at most 255 bytes and contain no NUL byte")]
    InvalidGroup,
    /// The method was called outside a tokio runtime.
    #[error("no tokio runtime: call this from within a runtime")]
    NoRuntime,
}

impl Error {
    /// Returns the Linux error number that a libzmq monitor would report, or 0.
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

    pub(crate) fn io(endpoint: &str, error: &io::Error) -> Self {
        let endpoint = endpoint.to_owned();
        match error.kind() {
            ErrorKind::AddrInUse => Self::AddrInUse { endpoint },
            ErrorKind::AddrNotAvailable => Self::AddrNotAvailable { endpoint },
            ErrorKind::PermissionDenied => Self::AccessDenied { endpoint },
            kind => Self::Io { endpoint, kind },
        }
    }
}

impl From<Error> for io::Error {
    /// Wraps the error. [`io::Error::downcast`] returns it.
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Again => ErrorKind::WouldBlock,
            Error::HostUnreachable => ErrorKind::HostUnreachable,
            Error::PeerLost => ErrorKind::ConnectionReset,
            Error::Refused { .. } => ErrorKind::ConnectionRefused,
            Error::Terminated | Error::NoSubscriber => ErrorKind::NotConnected,
            Error::AddrInUse { .. } => ErrorKind::AddrInUse,
            Error::AddrNotAvailable { .. } => ErrorKind::AddrNotAvailable,
            Error::ProtocolNotSupported { .. } => ErrorKind::Unsupported,
            Error::NoSuchEndpoint { .. } => ErrorKind::NotFound,
            Error::AccessDenied { .. } => ErrorKind::PermissionDenied,
            Error::Io { kind, .. } => *kind,
            Error::InvalidEndpoint { .. }
            | Error::InvalidOption { .. }
            | Error::UnknownOption { .. }
            | Error::MessageTooLarge { .. }
            | Error::InvalidGroup => ErrorKind::InvalidInput,
            Error::MissingFrame { .. } | Error::NotUtf8 { .. } | Error::Z85(_) => {
                ErrorKind::InvalidData
            }
            Error::State | Error::TooManySockets { .. } | Error::NoRuntime => ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

impl From<Z85Error> for io::Error {
    fn from(error: Z85Error) -> Self {
        Error::from(error).into()
    }
}
