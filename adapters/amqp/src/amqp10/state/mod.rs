//! The rules of a connection that a client opened: order, windows, credit, ids in flight. Floor 2.
//!
//! ```text
//!  header ──> login ──> open ──> sessions ──> links ──> deliveries
//!                        └── close        └── end   └── detach
//! ```
//!
//! No socket, no task, no clock: bytes and the time go in, events come out, and what is to be sent stands in a buffer. Everything
//! that a client can make grow has a bound in [`Terms`].

mod connection;
mod link;
mod session;
mod terms;

pub use connection::{Calling, Connection, Event, LinkId, Violation};
pub use link::{Accepted, Delivery, Part, Tag, Then};
pub use terms::Terms;
