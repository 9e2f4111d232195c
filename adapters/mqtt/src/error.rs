//! The errors that end a running component.

/// The reason why a server or client stopped by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The task of a listener, connection or route panicked.
    #[error("an MQTT adapter task panicked")]
    Panicked,
    /// The store failed permanently, so sessions can no longer be persisted.
    #[error("the session store failed; check the disk, then restart the gateway")]
    Store(#[source] weida_engine::StoreError),
    /// A listening socket failed permanently.
    #[error("listener {listener:?} stopped accepting connections")]
    Accept {
        /// The listener's name.
        listener: std::sync::Arc<str>,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
}
