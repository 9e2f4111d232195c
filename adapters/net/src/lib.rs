//! Dialing, TLS and the reconnect loop that all broker clients of the weida gateway share.
//!
//! | Task | Start with |
//! | --- | --- |
//! | Parse a broker URL | [`UrlSyntax`] |
//! | Open a TCP, TLS or WebSocket stream | [`dial`], [`connect_tcp`], [`start_tls`] |
//! | Keep a broker connected | [`Connector`], [`ServerPool`], [`keep_connected`] |
//! | Send HTTP requests | [`http::HttpClient`] |
//! | Accept TLS connections | [`ServerTls`] |
//! | Read and write WebSocket frames as a byte stream | [`WebSocket`] |
//! | Identify a TLS client | [`TlsClient`], [`ClientCertificate`] |
//! | Validate URLs and PEM files | [`check`] |

mod certificate;
pub mod check;
mod dial;
mod disconnect;
mod expiry;
pub mod http;
mod pin;
mod pool;
mod reconnect;
mod retry_delay;
mod server;
mod stream;
pub mod tls;
mod url;
mod websocket;

pub use certificate::ClientCertificate;
#[cfg(feature = "test-util")]
pub use dial::set_host;
pub use dial::{configure_socket, connect_tcp, dial, extend_backlog, start_tls, with_timeout};
pub use disconnect::{Disconnect, DisconnectKind, Retry};
pub use pin::InvalidPin;
pub use pool::ServerPool;
pub use reconnect::{Connector, OpenConnection, keep_connected};
pub use server::{CertificateRejected, PreparedTls, ServerTls, TlsClient};
pub use stream::Stream;
pub use tls::{TlsError, certificate_expiry};
pub use url::{BrokerUrl, UrlError, UrlSyntax, WebSocketSyntax, WebSocketTarget};
pub use websocket::WebSocket;
