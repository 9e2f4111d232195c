//! The data that the gateway keeps on disk: the spools and dead letters of routes.
//!
//! They are rows of a [`Store`](weida_engine::Store), which [`log`] implements with `weida-store`.

pub(crate) mod addresses;
mod clock;
mod dead_letter;
mod keys;
mod load;
pub mod log;
mod moves;
mod queue;
mod renumber;
mod route_storage;
mod route_store;
mod row;
mod shares;
mod spool;
mod startup;
mod totals;

pub use self::dead_letter::{DeadLetterQueue, StoredDeadLetter};
pub use self::load::Persistence;

pub(crate) use self::dead_letter::{
    DeadLetterUsage, Freshness, KeyedRoute, SelectedDeadLetter, Unindexed,
};
pub(crate) use self::moves::MoveTarget;
pub(crate) use self::queue::QueueStore;
pub(crate) use self::route_storage::{RouteStorage, StorageSettings};
pub(crate) use self::route_store::StoreLimit;
pub(crate) use self::row::MessageRow;
pub(crate) use self::spool::SpoolPage;
pub(crate) use self::startup::{Storage, load, open};
pub(crate) use self::totals::TotalsStore;

#[cfg(test)]
pub(crate) mod tests;
