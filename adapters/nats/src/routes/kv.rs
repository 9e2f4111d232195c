//! The changes to a key of a bucket, and the headers that represent them.

use weida_engine::message::fields::{DELETION, Header};
use weida_engine::{Envelope, HeadersError};

use crate::codec::HeaderList;

/// The envelope header that holds a [`KeyChange`].
pub(super) const CHANGE: &str = "nats.kv-op";
/// The envelope header of a change that the destination may already have. It holds the time of the
/// change, or 0 if that is unknown. All times are nanoseconds since the Unix epoch.
pub(super) const CATCH_UP: &str = "nats.kv-catch-up";
/// The envelope header with the time from a [`ChangeClock`].
pub(super) const TIME: &str = "nats.kv-time";
/// The NATS header in which a bucket keeps [`TIME`].
pub(super) const STORED_TIME: &str = "Weida-Time";
/// The envelope header with the revision that a sink has compared the change with.
pub(super) const REPLACES: &str = "nats.kv-replaces";
/// The NATS header that marks a key as deleted or purged.
pub(super) const OPERATION: &str = "KV-Operation";
/// The NATS header of the marker that a server writes when it removes a key itself.
const MARKER_REASON: &str = "Nats-Marker-Reason";

/// Returns whether clients take a message with this header for the removal of a key.
pub(super) fn is_removal(header: Header<'_>) -> bool {
    header.name.eq_ignore_ascii_case(OPERATION) && matches!(&*header.bytes(), b"DEL" | b"PURGE")
}

/// A change to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyChange {
    Put,
    /// Deletes the key and keeps its history.
    Delete,
    /// Deletes the key with its history.
    Purge,
}

impl KeyChange {
    /// Returns the change that a message in a bucket's stream represents.
    pub(super) fn from_stored(headers: &HeaderList) -> Self {
        match (headers.get(OPERATION), headers.get(MARKER_REASON)) {
            (Some("DEL"), _) | (None, Some("Remove")) => Self::Delete,
            (Some("PURGE"), _) | (None, Some(_)) => Self::Purge,
            _ => Self::Put,
        }
    }

    /// Returns the change that writing `envelope` to a bucket makes.
    pub(super) fn of(envelope: &Envelope) -> Self {
        match envelope.headers.get(CHANGE) {
            Some("DEL") => Self::Delete,
            Some("PURGE") => Self::Purge,
            None if envelope.is_deletion() => Self::Delete,
            _ => Self::Put,
        }
    }

    /// Records the change in an envelope that was read from a bucket.
    pub(super) fn mark(self, envelope: &mut Envelope) {
        if self != Self::Put {
            // The key stays deleted after its marker has expired.
            envelope.clear_expiry();
            envelope.headers.retain(|name, _| name != OPERATION);
            if envelope.headers.get(DELETION).is_none() {
                // Without room for this header, the next one still marks the deletion.
                let _: Result<(), HeadersError> = envelope.mark_deletion();
            }
        }
        // A delete whose headers are full must not be mistaken for an empty value.
        if envelope.headers.push(CHANGE, self.as_str()).is_err() && self != Self::Put {
            envelope.headers = Default::default();
            self.mark(envelope);
        }
    }

    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Put => "PUT",
            Self::Delete => "DEL",
            Self::Purge => "PURGE",
        }
    }

    /// Returns the NATS headers that make this change.
    pub(super) const fn headers(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Put => &[],
            Self::Delete => &[(OPERATION, "DEL")],
            Self::Purge => &[(OPERATION, "PURGE"), ("Nats-Rollup", "sub")],
        }
    }
}

/// Orders the changes of a two-way mirror, so that both buckets keep the same one of two.
///
/// A change has the time at which its first server stored it, but is always later than the copies
/// that the bucket held by then. A server with a slow clock can therefore still replace them.
#[derive(Debug, Default)]
pub(super) struct ChangeClock {
    newest_copy: u64,
}

impl ChangeClock {
    /// Returns the time of a bucket's next message, which the server stored at `timestamp`.
    pub(super) fn observe(&mut self, headers: &HeaderList, timestamp: u64) -> u64 {
        match headers.get(STORED_TIME).and_then(|time| time.parse().ok()) {
            Some(time) => {
                self.newest_copy = self.newest_copy.max(time);
                time
            }
            None => timestamp.max(self.newest_copy.saturating_add(1)),
        }
    }
}

/// Returns a numeric header of an envelope.
pub(super) fn number(envelope: &Envelope, name: &str) -> Option<u64> {
    envelope.headers.get(name)?.parse().ok()
}

/// Adds a numeric header, unless the headers are full. The change is then written as it is.
pub(super) fn add_number(envelope: &mut Envelope, name: &'static str, value: u64) {
    let mut text = itoa::Buffer::new();
    let _: Result<(), HeadersError> = envelope.headers.push(name, text.format(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_later_than_earlier_copies_despite_a_slow_clock() {
        let mut clock = ChangeClock::default();
        let own = HeaderList::new();
        let mut copy = HeaderList::new();
        copy.push(STORED_TIME, "500").unwrap();
        assert_eq!(clock.observe(&own, 10), 10);
        assert_eq!(clock.observe(&copy, 11), 500);
        assert_eq!(clock.observe(&own, 12), 501);
        assert_eq!(clock.observe(&own, 600), 600);
    }

    #[test]
    fn markers_of_the_server_are_deletes_and_purges() {
        for (name, value, change) in [
            (MARKER_REASON, "MaxAge", KeyChange::Purge),
            (MARKER_REASON, "Remove", KeyChange::Delete),
            ("Nats-TTL", "5", KeyChange::Put),
        ] {
            let mut headers = HeaderList::new();
            headers.push(name, value).unwrap();
            assert_eq!(KeyChange::from_stored(&headers), change, "{value}");
        }
    }
}
