//! Dialing, TLS and the reconnect loop that all broker clients of the weida gateway share.
//!
//! | Task | Start with |
//! | --- | --- |
//! | Parse a broker URL | [`UrlSyntax`] |
//! | Open a TCP or TLS stream | [`dial`], [`connect_tcp`], [`start_tls`] |
//! | Keep a broker connected | [`Connector`], [`ServerPool`], [`keep_connected`] |
//! | Accept TLS connections | [`ServerTls`] |
//! | Identify a TLS client | [`ClientCertificate`] |
//! | Validate URLs and PEM files | [`check`] |

mod certificate;
pub mod check;
mod dial;
mod disconnect;
mod expiry;
mod pool;
mod reconnect;
mod retry_delay;
pub mod tls;
mod url;
mod verifier;

pub use certificate::ClientCertificate;
pub use dial::{Stream, configure_socket, connect_tcp, dial, start_tls, with_timeout};
pub use disconnect::{Disconnect, DisconnectKind, Retry};
pub use expiry::certificate_expiry;
pub use pool::ServerPool;
pub use reconnect::{Connector, OpenConnection, keep_connected};
pub use tls::{PreparedTls, ServerTls, TlsError};
pub use url::{BrokerUrl, UrlError, UrlSyntax};
