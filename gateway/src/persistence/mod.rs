//! Persists the spools, dead letters and replay histories of routes in the gateway's store.

mod clock;
mod dead_letter;
mod history;
mod keys;
mod load;
mod queue;
mod quota;
mod renames;
mod route_store;
mod row;
mod spool;
mod storage;

pub use self::dead_letter::{DeadLetterQueue, StoredDeadLetter};
pub use self::load::Persistence;

pub(crate) use self::dead_letter::DeadLetterUsage;
pub(crate) use self::queue::QueueStore;
pub(crate) use self::renames::{RouteDigest, route_name};
pub(crate) use self::row::{MessageRow, VERSION as ROW_VERSION};
pub(crate) use self::spool::SpoolPage;
pub(crate) use self::storage::{RouteStorage, StorageSettings};

#[cfg(test)]
pub(crate) mod tests;
