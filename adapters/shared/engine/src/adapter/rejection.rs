//! Rejected client operations, as the admin API shows them.

use std::sync::Arc;
use std::time::Duration;

use crate::Reason;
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
    /// A fixed text that says more than `cause`, with its remedy. `status` counts the rejections
    /// with each reason, so a listener that sets it must record every one of them.
    pub reason: Option<Reason>,
    /// The longest pause that such a client makes before it tries again, if that is known.
    pub retry_within: Option<Duration>,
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
            reason: None,
            retry_within: None,
        }
    }
}
