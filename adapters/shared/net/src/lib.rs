//! Dialing, TLS and the reconnect loop that all broker clients of the weida gateway share.
//!
//! | Task | Start with |
//! | --- | --- |
//! | Parse a broker URL | [`UrlSyntax`] |
//! | Open a TCP, TLS or WebSocket stream | [`dial_broker`], [`dial`], [`connect_tcp`], [`start_tls`] |
//! | Look up a host name | [`resolve`], [`lookup_host`] |
//! | Keep a broker connected | [`Connector`], [`ServerPool`], [`keep_connected`] |
//! | Keep the connections of unchanged routes in a reload | [`RouteConnections`], [`BrokerClient`] |
//! | Send a route's messages on a connection | [`SinkDriver`] |
//! | Subscribe at a broker before publishing there | [`StartOrder`] |
//! | Recognize a wrong port or scheme | [`ExpectedServer`], [`Disconnect::diagnose`] |
//! | Tell a slow line from a dead one | [`Progress`], [`SlowStart`], [`Uploads`] |
//! | Reset a connection that is given up | [`Socket`], [`Progress::give_up`] |
//! | Keep rare events off the path of a message | [`WakeFilter`], [`when_woken`], [`DeadlineTimer`] |
//! | Send HTTP requests | [`http::HttpClient`] |
//! | Log in with OAuth 2 client credentials | [`oauth::TokenSource`] |
//! | Run a listener | [`accept`] |
//! | Accept TLS connections | [`ServerTls`] |
//! | Read and write WebSocket frames as a byte stream | [`WebSocket`] |
//! | Identify a TLS client | [`TlsClient`], [`ClientCertificate`] |
//! | Validate URLs and PEM files | [`check`] |

pub mod accept;
mod certificate;
pub mod check;
mod deadline_timer;
mod diagnosis;
mod dial;
mod disconnect;
pub mod http;
mod lookup;
pub mod oauth;
mod pin;
mod pool;
mod progress;
mod proxy;
mod reconnect;
mod retry_delay;
mod route_connections;
mod server;
mod sink_driver;
mod slow_start;
mod socket;
mod start_order;
mod stream;
mod tcp;
pub mod tls;
mod tls_failure;
mod url;
mod wake_filter;
mod websocket;

pub use certificate::ClientCertificate;
pub use deadline_timer::DeadlineTimer;
pub use diagnosis::{ExpectedServer, Protocol};
pub use dial::{dial, dial_broker, dial_link, start_tls, with_timeout};
pub use disconnect::{Disconnect, DisconnectKind, Retry};
pub use lookup::lookup_host;
pub use pin::InvalidPin;
pub use pool::ServerPool;
pub use progress::Progress;
pub use proxy::{CHECK_PROXY, Proxy};
pub use reconnect::{Connector, OpenConnection, connection_task, keep_connected};
pub use route_connections::{BrokerClient, RemovedRoutes, RouteConnections, RouteGroup};
pub use server::{CertificateRejected, PreparedTls, ServerStream, ServerTls, TlsClient};
pub use sink_driver::SinkDriver;
pub use slow_start::{SlowStart, Upload, Uploads, longest_transfer};
pub use socket::Socket;
pub use start_order::{SinkStart, SourceStart, StartOrder};
pub use stream::Stream;
#[cfg(feature = "test-util")]
pub use tcp::set_host;
pub use tcp::{configure_socket, connect_first, connect_tcp, extend_backlog, resolve};
pub use tls::{
    TlsError, authority_expiry, certificate_expiry, certificate_start, revocation_list_expiry,
};
pub use url::{
    BrokerUrl, UrlError, UrlParts, UrlSyntax, WebSocketSyntax, WebSocketTarget, percent_encode,
    split_url,
};
pub use wake_filter::{WakeFilter, when_woken};
pub use websocket::WebSocket;
