//! The sans-I/O state machine of an AMQP 1.0 connection: frame order, session windows, link credit
//! and unsettled deliveries.
//!
//! ```text
//!  header --> SASL --> open --> sessions --> links --> deliveries
//!                       └ close      └ end     └ detach
//! ```
//!
//! Bytes and the current time go in, events come out, and outgoing bytes accumulate in a buffer.
//! [`ConnectionLimits`] bounds all state that a peer can grow.

mod connection;
mod limits;
mod link;
mod session;

pub use connection::{ClientLogin, Connection, Event, LinkId, ProtocolViolation};
pub use limits::ConnectionLimits;
pub(crate) use limits::MAX_FRAME_BYTES;
pub use link::{Delivery, DeliveryTag, LinkParams};
