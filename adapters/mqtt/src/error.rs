//! What can fail outside a single connection, as facts with numbers.

use crate::config::Bind;

/// A certificate, key or CRL that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read or is no PEM of the kind wanted.
    #[error("failed to read {what} from PEM file {}", path.display())]
    Pem {
        /// The file.
        path: std::path::PathBuf,
        /// What was wanted of it.
        what: &'static str,
        /// What the reader said.
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    /// A file without what it should hold.
    #[error("{} contains no {what}", path.display())]
    Empty {
        /// The file.
        path: std::path::PathBuf,
        /// What was wanted of it.
        what: &'static str,
    },
    /// The pieces do not fit together.
    #[error("invalid TLS certificate, key or protocol versions")]
    Rustls(#[from] rustls::Error),
    /// The client anchors or CRLs are not usable.
    #[error("invalid client CA certificates or revocation lists")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// A listener that could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener:?} cannot bind {at}")]
pub struct BindError {
    /// Which listener.
    pub listener: Box<str>,
    /// Where it should have been bound.
    pub at: Bind,
    /// What the system said.
    #[source]
    pub source: std::io::Error,
}

/// Why a running adapter ended by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A listener could not be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A task that everything depends on panicked: a listener, or the deliveries of a route.
    #[error("an MQTT adapter task panicked")]
    Panicked,
    /// The store of sessions is over: nothing that clients are promised could be kept any more.
    #[error("the session store failed; check the disk, then restart the gateway")]
    Store(#[source] weida_bridge::StoreError),
    /// The system takes no more connections on this address.
    #[error("listener {listener:?} stopped accepting connections")]
    Accept {
        /// Which listener.
        listener: Box<str>,
        /// What the system said.
        #[source]
        source: std::io::Error,
    },
}
