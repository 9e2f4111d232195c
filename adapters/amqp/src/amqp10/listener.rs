//! The listener's I/O: accepting, TLS, authentication, and the event loop of one connection.
//!
//! ```text
//! in:   Driver::receive -> IncomingLinks::offer -> route -> Driver::settle_all
//! out:  route -> OutgoingAddress -> OutgoingLinks::poll_next -> client -> OutgoingLinks::settled
//! ```
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `accept`, `socket` | admits a connection |
//! | `shared` | the state that all connections of a listener share |
//! | `connection` | the event loop of one connection |
//! | `login`, `registration` | SASL, and the client's entry in the admin API |
//! | `attach`, `pending_attach` | validates `attach` and acquires the link |
//! | `outgoing`, `durable_link` | links on which the client receives |
//!
//! Links on which the client sends are in `routes/listener/source.rs`.

mod accept;
mod attach;
mod connection;
mod durable_link;
mod login;
mod outgoing;
mod pending_attach;
mod registration;
mod shared;
mod socket;

pub(crate) use accept::accept;
pub(crate) use shared::ListenerShared;
