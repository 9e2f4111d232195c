//! What MQTT sessions leave on the disk: keys, values, and the writer that puts them there. [mqtt 12]
//!
//! | Question | File |
//! | --- | --- |
//! | Where is a row? | [`keys`] |
//! | What is in it? | [`rows`] |
//! | When is it written, and when not at all? | `writer`, `changes`, `group` |
//! | Who may be told that it is safe? | `line` |
//! | Which change is which row? | `journal` |
//! | What did the last run leave? | `load` |
//! | Which component gets it? | `lease` |
//! | What is in the middle of a long queue? | `recall` |
//! | What do we have at existing brokers? | `brokers` |
//! | What time was it? | `clock` |

mod brokers;
mod changes;
mod clock;
mod group;
mod journal;
pub mod keys;
mod lease;
mod line;
mod load;
mod recall;
pub mod rows;
mod writer;

pub(crate) use brokers::{BrokerRows, StoredBroker};
pub(crate) use group::Bodies;
pub(crate) use lease::{Lease, lease_broker, lease_listeners};
pub(crate) use load::{Loaded, Retained, StoredSession, forget_copy, group_hash};
pub(crate) use writer::Writer;
