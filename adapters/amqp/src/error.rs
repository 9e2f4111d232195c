//! Errors that end a whole component.

/// The reason why a connector or listener stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// One of its tasks panicked.
    #[error("an adapter task panicked")]
    Panicked,
    /// The listening socket failed.
    #[error("the listener stopped accepting connections")]
    Accept(#[source] std::io::Error),
}
