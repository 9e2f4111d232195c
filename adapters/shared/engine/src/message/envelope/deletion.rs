//! What a deletion needs of its destination, after it has skipped the expressions of a path's writer.

use super::Envelope;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`], so that it survives a spool or a queue.
const ENTRY: &str = "@deletion";

/// What a [deletion](Envelope::is_deletion) means to a destination. A greater one gets more of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Deletions {
    /// It means nothing, and the route filters it.
    Filtered,
    /// It is an empty message. The route filters it if an expression needs its payload.
    #[default]
    EmptyMessage,
    /// The destination deletes a value, or passes the deletion on. So it gets a deletion even if
    /// `transform` or `split` needs a payload.
    Applied,
    /// Like `Applied`, for a value whose name comes from the message's own topic or key. Such a value
    /// could stay for ever, so the deletion also skips a `when` that needs a payload.
    ByOwnName,
}

impl Envelope {
    /// Returns the least that a deletion must mean to a destination for this message to go there.
    #[must_use]
    pub fn deletion_needs(&self) -> Option<Deletions> {
        Some(match self.name_values.get(ENTRY)? {
            "name" => Deletions::ByOwnName,
            _ => Deletions::Applied,
        })
    }

    /// Sets [`deletion_needs`](Self::deletion_needs), unless the name values are at their size limit.
    pub fn set_deletion_needs(&mut self, needs: Deletions) {
        let text = match needs {
            Deletions::Filtered | Deletions::EmptyMessage => return,
            Deletions::Applied => "applied",
            Deletions::ByOwnName => "name",
        };
        self.name_values.retain(|name, _| name != ENTRY);
        let _: Result<(), HeadersError> = self.name_values.push(ENTRY, text);
    }
}
