//! The bookkeeping that sinks share, without I/O.
//!
//! | Type | Holds |
//! | --- | --- |
//! | [`Outbox`] | the messages that a sink has received from its route and not completed |
//! | [`PendingReplies`] | the requests that wait for a reply |
//!
//! `weida_net::SinkDriver` fills an outbox from its route, and drains it at a shutdown.

mod connection_end;
mod in_flight;
mod outbox;
mod replies;

pub use self::connection_end::ConnectionEnd;
pub use self::in_flight::{InFlight, InFlightShare, InFlightTable};
pub use self::outbox::Outbox;
pub use self::replies::{PendingReplies, PendingReply, RequestId, empty_reply, reply_deadline};
