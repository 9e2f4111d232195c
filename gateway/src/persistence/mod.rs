//! The spools, dead letters and histories of routes, on the gateway's store.

mod clock;
mod history;
mod keys;
mod letters;
mod load;
mod quota;
mod row;
mod shelf;
mod spool;
mod storage;

pub use self::letters::{Letter, Letters};
pub use self::load::Kept;

pub(crate) use self::letters::Usage;
pub(crate) use self::row::VERSION as ROW_VERSION;
pub(crate) use self::storage::{RouteStorage, StorageSettings};

#[cfg(test)]
pub(crate) mod tests;
