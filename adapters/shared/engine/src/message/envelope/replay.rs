//! The mark of a replayed dead letter that must not overwrite a newer value.

use super::Envelope;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`], so that it survives the spool.
const ENTRY: &str = "@keeps-newer";

impl Envelope {
    /// Returns whether the route sends the message only if its destination has no newer value under
    /// the same [key](crate::adapter::ValueKeys).
    #[must_use]
    #[inline]
    pub fn keeps_newer_value(&self) -> bool {
        self.name_values.get(ENTRY).is_some()
    }

    /// Sets [`keeps_newer_value`](Self::keeps_newer_value), unless the name values are at their size
    /// limit.
    pub fn set_keeps_newer_value(&mut self, keeps: bool) {
        self.name_values.retain(|name, _| name != ENTRY);
        if keeps {
            let _: Result<(), HeadersError> = self.name_values.push(ENTRY, "");
        }
    }
}
