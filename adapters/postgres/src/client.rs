//! Connects to a server, reads its catalogue and runs transactions.
//!
//! A connection has no prepared statements and no settings that outlast a transaction, so that it
//! works through PgBouncer in transaction mode.

pub(crate) mod connect;
pub(crate) mod connection;
pub(crate) mod error;
mod transport;
