//! The raw stream layer on which the patterns are built. It adds no guarantees to QUIC's.

mod acceptor;
mod consumer;
mod incoming;
mod open;
mod peer;

pub use acceptor::Acceptor;
pub(crate) use acceptor::recv_from;
pub use consumer::{Consumer, ConsumerId, CreditGrant};
pub use incoming::Incoming;
pub(crate) use open::{open_bi, open_uni, request, send_request};
pub use peer::Peer;
