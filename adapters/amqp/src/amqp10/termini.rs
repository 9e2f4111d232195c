//! Durable links, whose termini outlive their connections, and link ownership across connections.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `attachments` | ensures that a link is attached at most once |
//! | `registry` | the lifecycle of durable links |
//! | `storage` | stored messages and batched writes |
//! | `rows` | the key and value formats |

mod attachments;
mod registry;
mod rows;
mod storage;
#[cfg(test)]
mod tests;

pub use registry::{DurableLinkInfo, TerminusRegistry};

pub(crate) use attachments::{Attachment, Attachments};
pub(crate) use registry::{LinkLease, OpenError, OpenRequest, StoredMessage};
pub(crate) use rows::{LinkKey, MessageRow};
pub(crate) use storage::StoredRow;
