//! What can fail outside a single message, as facts with numbers.

use std::path::PathBuf;

use weida_bridge::FabricError;

/// A configuration that cannot be honoured, with every reason found.
#[derive(Debug, thiserror::Error)]
#[error("{} problem(s) in the NATS configuration, first: {}", refused.len(), first(refused))]
pub struct ConfigError {
    /// Every reason, in the order of the configuration. Never empty.
    pub refused: Vec<Refused>,
}

fn first(refused: &[Refused]) -> String {
    refused
        .first()
        .map_or_else(String::new, ToString::to_string)
}

/// One reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Names are unique.
    #[error("broker {name:?} is defined twice")]
    DuplicateBroker {
        /// The name.
        name: Box<str>,
    },
    /// Route names are unique in each direction.
    #[error("route {name:?} is defined twice")]
    DuplicateRoute {
        /// The name.
        name: Box<str>,
    },
    /// A route names a broker that is not there.
    #[error("route {route:?}: unknown NATS broker {broker:?}")]
    UnknownBroker {
        /// The route.
        route: Box<str>,
        /// The missing name.
        broker: Box<str>,
    },
    /// A value outside the range that the protocol or this version can honour.
    #[error("{at}: {got} is outside {min}..={max}")]
    OutOfRange {
        /// Which key.
        at: Box<str>,
        /// The value.
        got: u64,
        /// Smallest legal value.
        min: u64,
        /// Largest legal value.
        max: u64,
    },
    /// A password or token would cross a network in clear.
    #[error(
        "broker {broker:?}: the password or token would be sent unencrypted to a non-loopback address; use tls:// or set allow_plaintext_password"
    )]
    PlaintextPassword {
        /// The broker.
        broker: Box<str>,
    },
    /// The route asks for a pattern that its other end cannot serve.
    #[error("route {route:?}: the pattern is not supported for this source or destination")]
    WrongPattern {
        /// The route.
        route: Box<str>,
    },
    /// A level or promise that one of its ends cannot give.
    #[error("route {route:?}: {why}")]
    Promise {
        /// The route.
        route: Box<str>,
        /// Which rule.
        why: &'static str,
    },
    /// A name or subject that the server would refuse, or that would read more than anybody wants.
    #[error("route {route:?}: {what} {got:?}: {why}")]
    Name {
        /// The route.
        route: Box<str>,
        /// Which key.
        what: &'static str,
        /// What it holds.
        got: Box<str>,
        /// Which rule.
        why: &'static str,
    },
    /// Request and reply routes never wait for ever. [reconciled R6]
    #[error("route {route:?}: a request or reply route requires a timeout")]
    NoTimeout {
        /// The route.
        route: Box<str>,
    },
    /// The gateway does not know the route as the configuration does.
    #[error("route {route:?} is not registered with the gateway")]
    Fabric {
        /// The route.
        route: Box<str>,
        /// What it says.
        #[source]
        source: FabricError,
    },
}

/// Our side of a login or of TLS that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// A file that cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: std::io::Error,
    },
    /// A secret that every user of this machine can read is none.
    #[error("{} is accessible to all users; restrict it with chmod o-rwx", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
    },
    /// A credentials file without its token or its seed.
    #[error("the credentials file must contain a user JWT and an nkey seed")]
    Credentials(#[source] std::io::Error),
    /// A file that is no PEM of the kind wanted.
    #[error("cannot read {what} from PEM file {}", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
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
        path: PathBuf,
        /// What was wanted of it.
        what: &'static str,
    },
    /// The pieces do not fit together.
    #[error("invalid TLS certificate, key or protocol versions")]
    Rustls(#[from] rustls::Error),
    /// The anchors are not usable.
    #[error("invalid CA certificates")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
}

/// Why a running connector ended by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A task that a route depends on panicked.
    #[error("an adapter task panicked")]
    Panicked,
}
