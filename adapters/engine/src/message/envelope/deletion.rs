//! What a deletion needs of its destination, after it has skipped the expressions of a path's writer.

use super::Envelope;
use crate::adapter::Deletions;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`], so that it survives a spool or a queue.
const ENTRY: &str = "@deletion";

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
