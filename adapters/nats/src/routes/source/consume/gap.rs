//! Notices messages that a stream has discarded before the consumer delivered them.
//!
//! The server skips them silently. A jump of the stream sequence is only a hint, because the
//! consumer also skips other subjects and replaced values. The stream's first sequence confirms it.

use std::ops::Range;

use serde_json::Value;

use crate::codec::{Subject, covers};
use crate::state::{AckSubject, ConsumerState};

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
}

/// Stream sequences that the consumer has skipped.
#[derive(Debug)]
pub(super) struct Jump {
    skipped: Range<u64>,
    /// Whether the consumer had messages to read at the time.
    was_behind: bool,
}

/// A confirmed loss.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// `None` if the consumer reads only some subjects.
    pub(super) messages: Option<u64>,
}

impl GapDetector {
    pub(super) const fn new(state: &ConsumerState) -> Self {
        Self {
            stream_seq: state.last_stream_seq,
            consumer_seq: state.last_consumer_seq,
            undelivered: None,
            had_backlog: state.undelivered > 0,
            may_read_all: true,
        }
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
        self.stream_seq = delivery.stream_seq;
        self.consumer_seq = delivery.consumer_seq;
        let is_suspect = is_next && !skipped.is_empty() && (self.may_read_all || was_behind);
        is_suspect.then_some(Jump {
            skipped,
            was_behind,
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
        // Such a stream is meant to keep only the latest values.
        let replaces_values = info["config"]["max_msgs_per_subject"].as_u64() > Some(0);
        if replaces_values {
            self.may_read_all = false;
            return None;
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
