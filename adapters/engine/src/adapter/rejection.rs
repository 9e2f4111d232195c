//! Rejected client operations, as the admin API shows them.

use std::sync::Arc;

use crate::metrics::RefusedOp;

/// A rejected client operation. Only `principal` is authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The name of the listener or socket.
    pub listener: Arc<str>,
    /// The operation.
    pub op: RefusedOp,
    /// The reason, as the value of the metric label `cause`.
    pub cause: &'static str,
    /// The authenticated principal.
    pub principal: Option<String>,
    /// The user name with which the client tried to log in.
    pub user: Option<String>,
    /// The ID that the client sent.
    pub client_id: Option<String>,
    /// The client's network address.
    pub address: Option<String>,
    /// The topic, filter or path that the operation addressed.
    pub name: Option<String>,
    /// The protocol's reason code or error that the client received.
    pub response: Option<String>,
}

impl Rejection {
    /// Creates a rejection without details about the client.
    #[must_use]
    pub fn new(listener: &str, op: RefusedOp, cause: &'static str) -> Self {
        Self {
            listener: listener.into(),
            op,
            cause,
            principal: None,
            user: None,
            client_id: None,
            address: None,
            name: None,
            response: None,
        }
    }
}
