//! The raw stream layer on which the patterns are built. It adds no guarantees to QUIC's.

mod acceptor;
mod confirm;
mod open;
mod outgoing_flow;
mod peer;
mod raw_connection;

pub use acceptor::Acceptor;
pub(crate) use confirm::send_confirmed;
pub(crate) use open::{open_bi, open_uni, request, send_request};
pub use outgoing_flow::Flow;
pub use peer::Peer;

pub use raw_connection::RawConnection;
