//! What can fail outside a single connection.

use std::sync::Arc;

use weida_bridge::{FabricError, RouteId};

use crate::error::Error;

/// A configuration that cannot be honoured; whoever checks the file refuses all of these before.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Two sockets of one name.
    #[error("socket {socket:?} is defined twice")]
    Twice {
        /// The name.
        socket: Arc<str>,
    },
    /// A route names a socket that is not there.
    #[error("route {route}: socket {socket:?} is not defined")]
    NoSocket {
        /// The route.
        route: RouteId,
        /// The name.
        socket: Arc<str>,
    },
    /// The socket type cannot play the role that the route needs.
    #[error("route {route}: a {socket} socket cannot be {role}")]
    Role {
        /// The route.
        route: RouteId,
        /// The socket type.
        socket: &'static str,
        /// The role, such as `a source of requests`.
        role: &'static str,
    },
    /// ZeroMQ acknowledges nothing.
    #[error("route {route}: ZeroMQ has no acknowledgements, so delivery must be at-most-once")]
    Promise {
        /// The route.
        route: RouteId,
    },
    /// A message of this socket goes to one route only.
    #[error(
        "route {route}: socket {socket:?} is already used by another route and cannot be shared"
    )]
    Taken {
        /// The route.
        route: RouteId,
        /// The socket.
        socket: Arc<str>,
    },
    /// Options that the socket does not take.
    #[error("failed to create socket {socket:?}")]
    Socket {
        /// The socket.
        socket: Arc<str>,
        /// What is wrong with them.
        #[source]
        source: Error,
    },
    /// The fabric has no such route.
    #[error("failed to attach route {route}")]
    Fabric {
        /// The route.
        route: RouteId,
        /// What the fabric said.
        #[source]
        source: FabricError,
    },
}

/// An endpoint that could not be bound or connected.
#[derive(Debug, thiserror::Error)]
#[error("socket {socket:?} failed to bind or connect to {endpoint}")]
pub struct BindError {
    /// Which socket.
    pub socket: Arc<str>,
    /// Which endpoint.
    pub endpoint: String,
    /// What the library said.
    #[source]
    pub source: Error,
}

/// Why a running adapter ended by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// An endpoint could not be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The task of a socket panicked, or ended without being told to.
    #[error("socket task exited unexpectedly")]
    Ended,
}
