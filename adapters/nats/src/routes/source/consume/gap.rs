//! Notices messages that a stream has discarded before the consumer delivered them.
//!
//! The server skips them silently. A jump of the stream sequence is only a hint, because the
//! consumer also skips other subjects and replaced values. The stream's first sequence confirms it.

use std::ops::Range;

use serde_json::Value;

use crate::codec::{Subject, covers};
use crate::state::{AckSubject, ConsumerState};

/// How far a consumer has read its stream.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    stream_seq: u64,
    consumer_seq: u64,
}

impl Position {
    /// Returns the position after the consumer's last delivery. A purge moves the one in `state`.
    const fn update(self, state: &ConsumerState) -> Self {
        if self.consumer_seq > 0 && self.consumer_seq == state.last_consumer_seq {
            return self;
        }
        Self {
            stream_seq: state.last_stream_seq,
            consumer_seq: state.last_consumer_seq,
        }
    }

    /// Returns whether there may be a loss that the next delivery does not show, because none is
    /// due or because the server has moved the consumer.
    pub(super) const fn may_hide_gap(self, state: &ConsumerState) -> bool {
        let has_moved = self.update(state).stream_seq < state.last_stream_seq;
        state.last_consumer_seq > 0 && (state.undelivered == 0 || has_moved)
    }
}

/// Follows the deliveries of one consumer.
#[derive(Debug)]
pub(super) struct GapDetector {
    stream_seq: u64,
    consumer_seq: u64,
    /// The messages that waited behind the last delivery. `None` before the first one.
    undelivered: Option<u64>,
    had_backlog: bool,
    /// Whether the consumer may read all subjects of the stream.
    may_read_all: bool,
    /// When the consumer was created, in nanoseconds since the Unix epoch.
    created: Option<u64>,
}

/// Stream sequences that the consumer has skipped.
#[derive(Debug)]
pub(super) struct Jump {
    skipped: Range<u64>,
    /// Whether the consumer had messages to read at the time.
    was_behind: bool,
    /// Whether the consumer already existed when the last of these messages was removed.
    is_recent: bool,
}

/// A confirmed loss.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// `None` if some of the skipped messages may not have been meant for the consumer.
    pub(super) messages: Option<u64>,
}

impl GapDetector {
    /// Starts at `state`. `known` is the position at which the source last stopped reading.
    pub(super) fn new(state: &ConsumerState, known: Position) -> Self {
        Self {
            stream_seq: state.last_stream_seq.max(known.update(state).stream_seq),
            consumer_seq: state.last_consumer_seq,
            undelivered: None,
            had_backlog: state.undelivered > 0,
            may_read_all: true,
            created: state.created,
        }
    }

    pub(super) const fn position(&self) -> Position {
        Position {
            stream_seq: self.stream_seq,
            consumer_seq: self.consumer_seq,
        }
    }

    /// Returns the jump from the consumer's last delivery to the stream's first message.
    ///
    /// `info` must be older than `state`. Otherwise, another client may have received the messages
    /// in between, and a work queue has then deleted them.
    pub(super) fn on_start(
        &mut self,
        state: &ConsumerState,
        known: Position,
        info: &Value,
    ) -> Option<Jump> {
        let next_seq = known.update(state).stream_seq.saturating_add(1);
        let first_seq = info["state"]["first_seq"].as_u64()?;
        if first_seq <= next_seq || is_mirror(info) {
            return None;
        }
        self.stream_seq = self.stream_seq.max(first_seq - 1);
        Some(Jump {
            skipped: next_seq..first_seq,
            was_behind: false,
            is_recent: true,
        })
    }

    /// Records a delivery, and returns the jump before it if that may be a loss.
    pub(super) fn on_delivery(&mut self, delivery: &AckSubject) -> Option<Jump> {
        // Otherwise another client has received the messages in between.
        let is_next = delivery.consumer_seq == self.consumer_seq.saturating_add(1);
        if delivery.stream_seq <= self.stream_seq {
            if is_next {
                self.consumer_seq = delivery.consumer_seq;
            }
            return None;
        }
        let skipped = self.stream_seq + 1..delivery.stream_seq;
        let was_behind = match self.undelivered.replace(delivery.pending) {
            Some(before) => before > delivery.pending.saturating_add(1),
            None => self.had_backlog,
        };
        // A limit per subject removes a message only when a later one is stored.
        let is_newer = self
            .created
            .is_some_and(|created| delivery.timestamp > created);
        let is_recent = is_newer && self.consumer_seq > 0;
        self.stream_seq = delivery.stream_seq;
        self.consumer_seq = delivery.consumer_seq;
        let is_suspect = is_next && !skipped.is_empty() && (self.may_read_all || was_behind);
        is_suspect.then_some(Jump {
            skipped,
            was_behind,
            is_recent,
        })
    }

    /// Decides on a jump, given the response to `STREAM.INFO` or `Null`.
    pub(super) fn confirm(
        &mut self,
        jump: &Jump,
        info: &Value,
        filters: &[Subject],
    ) -> Option<Gap> {
        let is_read = |subject: &Value| {
            let subject = subject.as_str().unwrap_or_default();
            filters
                .iter()
                .any(|filter| covers(filter.as_str(), subject))
        };
        let subjects = info["config"]["subjects"].as_array();
        let reads_all =
            filters.is_empty() || subjects.is_some_and(|subjects| subjects.iter().all(is_read));
        // Without the permission to ask, do not ask at every jump.
        self.may_read_all = reads_all && !info.is_null();
        let per_subject = info["config"]["max_msgs_per_subject"].as_u64();
        if per_subject > Some(0) {
            // Such a stream, like that of a bucket, is meant to keep only the latest values.
            let replaces_values =
                per_subject == Some(1) || info["config"]["allow_rollup_hdrs"] == true;
            if replaces_values || is_mirror(info) {
                self.may_read_all = false;
                return None;
            }
            return (reads_all && jump.is_recent).then_some(Gap { messages: None });
        }
        if info["state"]["first_seq"].as_u64()? <= jump.skipped.start {
            return None;
        }
        if reads_all {
            return Some(Gap {
                messages: Some(jump.skipped.end - jump.skipped.start),
            });
        }
        // In a work queue, the consumers of the other subjects delete their messages.
        let is_likely = jump.was_behind && info["config"]["retention"] == "limits";
        is_likely.then_some(Gap { messages: None })
    }
}

/// Returns whether the stream is a mirror, which skips the sequences that its filter excludes.
fn is_mirror(info: &Value) -> bool {
    info["config"]["mirror"].is_object()
}
