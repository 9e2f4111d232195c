//! Persistence of MQTT sessions, queued messages and retained messages.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`keys`] | Row keys |
//! | [`rows`] | Row values |
//! | `writer`, `changes`, `batch` | Writes session changes with group commit |
//! | `commit_tracker` | Wakes tasks when their changes are committed |
//! | `load` | Reads the store at startup |
//! | `lease` | Assigns the loaded state to components |
//! | `read_queue` | Reloads spilled messages |
//! | `brokers` | Client sessions with remote brokers |
//! | `undecodable` | Intact rows that this release cannot decode |

mod batch;
mod brokers;
mod changes;
mod commit_tracker;
pub mod keys;
mod lease;
mod load;
mod logins;
mod read_queue;
pub mod rows;
mod undecodable;
mod writer;

pub(crate) use batch::BodyRefCounts;
pub(crate) use brokers::{BrokerRows, StoredBroker};
pub(crate) use lease::{StoreLease, lease_broker, lease_listeners};
pub(crate) use load::{LoadedState, OwnerlessQueues, StoredRetained, StoredSession, group_hash};
pub(crate) use logins::identity;
pub(crate) use undecodable::UndecodableSessions;
pub(crate) use writer::StoreWriter;
