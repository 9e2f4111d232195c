//! Notices messages that a stream has discarded before the route had read them.
//!
//! The server skips them silently. If the consumer reads the whole stream, its stream sequence
//! jumps. Otherwise a jump means nothing, because the server keeps no record of the subjects that
//! it has discarded. A loss then shows only among the messages that the server had counted for the
//! consumer. In both cases, the stream's first sequence confirms it.

use std::ops::Range;

use serde_json::Value;

use super::position::{Backlog, Messages, Position};
use crate::codec::{Subject, covers};
use crate::state::{AckSubject, ConsumerState};

/// Follows the deliveries of one consumer.
#[derive(Debug)]
pub(super) struct GapDetector {
    fingerprint: [u8; 16],
    position: Option<Position>,
    /// Whether the route read another consumer or other subjects when it stored its position.
    is_edited: bool,
    /// Whether the consumer may receive every sequence of the stream.
    may_read_all: bool,
}

/// The signs of a loss, which the stream has yet to confirm.
#[derive(Debug)]
pub(super) struct Jump {
    /// See [`Position::skipped`].
    skipped: Range<u64>,
    /// Whether the consumer already existed when the last of these messages was removed.
    is_recent: bool,
    /// Whether `skipped` leaves out sequences at which the stream may have had holes.
    is_partial: bool,
    /// See [`Position::vanished`].
    vanished: Option<Messages>,
    /// See [`Position::dropped`].
    dropped: Option<Messages>,
}

/// A confirmed loss.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// `None` if some of the skipped messages may not have been meant for the consumer.
    pub(super) messages: Option<u64>,
}

impl GapDetector {
    pub(super) const fn new(fingerprint: [u8; 16]) -> Self {
        Self {
            fingerprint,
            position: None,
            is_edited: false,
            may_read_all: true,
        }
    }

    pub(super) const fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Continues at a stored position, if that is of the same consumer and subjects.
    pub(super) fn restore(&mut self, position: Position) {
        if position.fingerprint == self.fingerprint {
            self.position = Some(position);
        } else {
            self.is_edited = true;
        }
    }

    /// Moves to `state`, and returns the jump from the last known position to the stream's first
    /// message.
    ///
    /// `info` must be older than `state`. Otherwise, another client may have received the messages
    /// in between, and a work queue has then deleted them.
    pub(super) fn on_start(&mut self, state: &ConsumerState, info: &Value) -> Option<Jump> {
        let number = |key: &str| info["state"][key].as_u64().unwrap_or(0);
        let first_seq = number("first_seq");
        let mut current = Position::new(self.fingerprint, state);
        let known = self.position.filter(|known| known.precedes(state));
        // What the stream has discarded so far was not meant for this route.
        let is_new = known.is_none() && (state.last_consumer_seq == 0 || self.is_edited);
        self.is_edited = false;
        self.may_read_all = true;
        let mut known = known.unwrap_or(current);
        // While another client pulls, a cluster counts a message neither as waiting nor as
        // delivered until it has replicated the delivery.
        let is_replicated = info["config"]["num_replicas"].as_u64() > Some(1);
        if is_replicated && known.consumer_seq != state.last_consumer_seq {
            known.undelivered = 0;
        }
        let reachable_seq = known.reachable_seq(state);
        let jump = Jump {
            skipped: known.skipped(reachable_seq, first_seq),
            is_recent: known.consumer_seq == state.last_consumer_seq,
            is_partial: reachable_seq < known.old_holes_until,
            vanished: known.vanished(state.last_consumer_seq, state.undelivered, first_seq),
            dropped: known.dropped(state),
        };
        let discarded_seq = first_seq.saturating_sub(1);
        current.stream_seq = current.stream_seq.max(reachable_seq).max(discarded_seq);
        current.old_holes_until = known.old_holes_until;
        if is_new && number("messages") < number("last_seq").saturating_sub(discarded_seq) {
            current.old_holes_until = number("last_seq");
        }
        if jump.vanished.is_none() {
            current.backlog = known.backlog;
        }
        self.position = Some(current);
        (!is_new && !info.is_null()).then_some(jump)
    }

    /// Records a delivery, and returns the jump before it if that may be a loss.
    pub(super) fn on_delivery(&mut self, delivery: &AckSubject) -> Option<Jump> {
        let position = self.position.as_mut()?;
        // Otherwise another client has received the messages in between.
        let is_next = delivery.consumer_seq == position.consumer_seq.saturating_add(1);
        if delivery.stream_seq <= position.stream_seq {
            if is_next {
                position.consumer_seq = delivery.consumer_seq;
                position.undelivered = position.undelivered.min(delivery.pending);
            }
            return None;
        }
        // A limit per subject removes a message only when a later one is stored.
        let is_newer = position
            .created
            .is_some_and(|created| delivery.timestamp > created);
        let undelivered = delivery.pending.saturating_add(1);
        let jump = Jump {
            skipped: position.skipped(position.stream_seq, delivery.stream_seq),
            is_recent: is_newer && position.consumer_seq > 0,
            is_partial: position.stream_seq < position.old_holes_until,
            vanished: position.vanished(position.consumer_seq, undelivered, delivery.stream_seq),
            dropped: None,
        };
        position.stream_seq = delivery.stream_seq;
        position.consumer_seq = delivery.consumer_seq;
        position.undelivered = delivery.pending;
        if jump.vanished.is_some() {
            position.backlog = None;
        }
        let has_skipped = self.may_read_all && !jump.skipped.is_empty();
        (is_next && (has_skipped || jump.vanished.is_some())).then_some(jump)
    }

    /// Records a backlog, unless an older one still waits. The stream discards that one first.
    pub(super) fn on_backlog(&mut self, backlog: Backlog) {
        if let Some(position) = &mut self.position
            && position
                .backlog
                .is_none_or(|older| older.is_delivered(position.consumer_seq))
        {
            position.backlog = Some(backlog);
        }
    }

    /// Records a message that the source has returned to the server.
    pub(super) fn on_returned(&mut self, stream_seq: u64) {
        if let Some(position) = &mut self.position {
            let returned = position.returned.get_or_insert(Messages {
                count: 0,
                first_seq: stream_seq,
            });
            returned.count += 1;
            returned.first_seq = returned.first_seq.min(stream_seq);
        }
    }

    /// Decides on a jump, given the response to `STREAM.INFO` or `Null`.
    pub(super) fn confirm(
        &mut self,
        jump: &Jump,
        info: &Value,
        filters: &[Subject],
    ) -> Option<Gap> {
        let config = &info["config"];
        let per_subject = config["max_msgs_per_subject"].as_u64().unwrap_or(0);
        // Such a stream, like that of a bucket, is meant to keep only the latest values.
        let replaces_values =
            per_subject == 1 || (per_subject > 1 && config["allow_rollup_hdrs"] == true);
        // Without the permission to ask, do not ask at every jump.
        self.may_read_all = !info.is_null() && !replaces_values && reads_all(config, filters);
        if replaces_values {
            return None;
        }
        let first_seq = info["state"]["first_seq"].as_u64()?;
        let count_discarded = |messages: Option<Messages>| match messages {
            Some(messages) if messages.first_seq < first_seq => messages.count,
            Some(_) | None => 0,
        };
        let mut unread = count_discarded(jump.vanished);
        if self.may_read_all && per_subject > 1 {
            if jump.is_recent && !jump.skipped.is_empty() {
                return Some(Gap { messages: None });
            }
        } else if self.may_read_all {
            let skipped = count_discarded(Some(Messages {
                count: jump.skipped.end.saturating_sub(jump.skipped.start),
                first_seq: jump.skipped.start,
            }));
            // A message that has vanished further ahead is counted when the consumer skips it.
            unread = if jump.is_partial {
                unread.max(skipped)
            } else {
                skipped
            };
        }
        let messages = unread.saturating_add(count_discarded(jump.dropped));
        (messages > 0).then_some(Gap {
            messages: Some(messages),
        })
    }
}

/// Returns whether a consumer with these filters receives every sequence of a stream.
fn reads_all(config: &Value, filters: &[Subject]) -> bool {
    // A mirror skips the sequences that its own filter excludes.
    if config["mirror"].is_object() {
        return false;
    }
    if filters.is_empty() {
        return true;
    }
    // Such a stream stores other subjects than it lists.
    if config["sources"].is_array() || config["subject_transform"].is_object() {
        return false;
    }
    let is_read = |subject: &Value| {
        let subject = subject.as_str().unwrap_or_default();
        filters
            .iter()
            .any(|filter| covers(filter.as_str(), subject))
    };
    let subjects = config["subjects"].as_array();
    subjects.is_some_and(|subjects| subjects.iter().all(is_read))
}

#[cfg(test)]
mod tests;
