//! The last known position of a consumer. It is stored, because a purge moves the consumer and
//! leaves no trace at the server.
//!
//! An outdated position raises no false alarm, as after a crash or while other clients read the
//! consumer: each delivery since then has raised the consumer sequence, and counts as a message
//! that was not lost. The position therefore need not be written for each message.
//!
//! The stored position also has the [`ResumePoint`], at which a lost consumer continues.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::client::ResumePoint;
use crate::state::ConsumerState;

/// How much the creation time of one consumer can differ after a restart of an old server.
const CREATED_TOLERANCE_NANOS: u64 = 1_000_000_000;

/// How far a consumer has read its stream, and what it has yet to deliver.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Position {
    /// See [`ConsumerSpec::fingerprint`](crate::client::ConsumerSpec::fingerprint).
    pub(super) fingerprint: [u8; 16],
    /// When the consumer was created, in nanoseconds since the Unix epoch.
    pub(super) created: Option<u64>,
    pub(super) stream_seq: u64,
    pub(super) consumer_seq: u64,
    pub(super) undelivered: u64,
    /// Up to this sequence, the stream had holes before the consumer's first delivery.
    pub(super) old_holes_until: u64,
    pub(super) backlog: Option<Backlog>,
    /// The messages that the source has returned to the server since the last delivery.
    pub(super) returned: Option<Messages>,
}

/// A number of messages that the consumer's filter selects.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Messages {
    pub(super) count: u64,
    /// None of them has a lower stream sequence.
    pub(super) first_seq: u64,
}

/// The messages that waited for the consumer at one time. Unlike their number, this shows a loss
/// even if new messages take the place of the lost ones.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Backlog {
    first_seq: u64,
    last_seq: u64,
    /// The consumer sequence once all of them are delivered.
    consumer_seq: u64,
}

impl Backlog {
    /// `last_seq` is the stream's last sequence, which must be read after `state`.
    pub(super) const fn new(state: &ConsumerState, last_seq: u64) -> Self {
        Self {
            first_seq: state.last_stream_seq.saturating_add(1),
            last_seq,
            consumer_seq: state.last_consumer_seq.saturating_add(state.undelivered),
        }
    }

    pub(super) const fn is_delivered(&self, consumer_seq: u64) -> bool {
        self.consumer_seq <= consumer_seq
    }
}

impl Position {
    pub(super) const fn new(fingerprint: [u8; 16], state: &ConsumerState) -> Self {
        Self {
            fingerprint,
            created: state.created,
            stream_seq: state.last_stream_seq,
            consumer_seq: state.last_consumer_seq,
            undelivered: state.undelivered,
            old_holes_until: 0,
            backlog: None,
            returned: None,
        }
    }

    /// Returns the position to store. It has the fingerprint of `point`, and its returned messages,
    /// even if there are none, start no later than that.
    pub(super) fn with_resume_point(mut self, point: ResumePoint) -> Self {
        self.fingerprint = point.fingerprint;
        let returned = self.returned.get_or_insert(Messages {
            count: 0,
            first_seq: point.next_seq,
        });
        returned.first_seq = returned.first_seq.min(point.next_seq);
        self
    }

    /// Returns the point that was stored by [`with_resume_point`](Self::with_resume_point). That of
    /// any other position matches no stream.
    pub(super) fn resume_point(&self) -> Option<ResumePoint> {
        Some(ResumePoint {
            fingerprint: self.fingerprint,
            next_seq: self.returned?.first_seq,
        })
    }

    /// Returns whether `state` is that of the same consumer, at the same or a later time.
    pub(super) fn precedes(&self, state: &ConsumerState) -> bool {
        // An old server forgets the time when it restarts after an update of the consumer.
        let is_same = state.created.is_none_or(|created| {
            created.abs_diff(self.created.unwrap_or(0)) < CREATED_TOLERANCE_NANOS
        });
        is_same && self.consumer_seq <= state.last_consumer_seq
    }

    /// Returns the highest stream sequence that the consumer can have reached in `state` without
    /// skipping any.
    pub(super) fn reachable_seq(&self, state: &ConsumerState) -> u64 {
        let deliveries = state.last_consumer_seq.saturating_sub(self.consumer_seq);
        let reachable = self.stream_seq.saturating_add(deliveries);
        reachable.min(state.last_stream_seq).max(self.stream_seq)
    }

    /// Returns the stream sequences between two others, without those that may be old holes.
    pub(super) fn skipped(&self, last_seq: u64, next_seq: u64) -> Range<u64> {
        last_seq.max(self.old_holes_until).saturating_add(1)..next_seq
    }

    /// Returns the waiting messages that have vanished without a delivery.
    ///
    /// The consumer is at `consumer_seq`, and has `undelivered` messages from `next_seq` on.
    pub(super) fn vanished(
        &self,
        consumer_seq: u64,
        undelivered: u64,
        next_seq: u64,
    ) -> Option<Messages> {
        let expected = self.consumer_seq.saturating_add(self.undelivered);
        let mut vanished = Messages {
            count: expected.saturating_sub(consumer_seq.saturating_add(undelivered)),
            first_seq: self.stream_seq.saturating_add(1),
        };
        if let Some(backlog) = self.backlog
            && backlog.last_seq < next_seq
            && !backlog.is_delivered(consumer_seq)
        {
            vanished.count = vanished.count.max(backlog.consumer_seq - consumer_seq);
            vanished.first_seq = vanished.first_seq.min(backlog.first_seq);
        }
        (vanished.count > 0).then_some(vanished)
    }

    /// Returns the returned messages that the consumer has dropped without another delivery.
    pub(super) fn dropped(&self, state: &ConsumerState) -> Option<Messages> {
        let mut dropped = self.returned?;
        // Any delivery may have been theirs.
        if state.last_consumer_seq != self.consumer_seq {
            return None;
        }
        dropped.count = dropped.count.saturating_sub(state.ack_pending);
        (dropped.count > 0).then_some(dropped)
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::store::record;

    use super::*;

    #[test]
    fn position_of_version_0_2_0_is_read() {
        let value = [
            &b"\x01\xa8\x6bfingerprint\x90"[..],
            &[7; 16],
            b"\x67created\x01\x6astream_seq\x02\x6cconsumer_seq\x03\x6bundelivered\x04",
            b"\x6fold_holes_until\x05",
            b"\x67backlog\xa3\x69first_seq\x06\x68last_seq\x07\x6cconsumer_seq\x08",
            b"\x68returned\xa2\x65count\x09\x69first_seq\x0a",
        ];
        let value = record::seal(b"key", value.concat());
        let position: Position = record::decode(b"key", 1, &value).unwrap();
        assert_eq!(position.fingerprint, [7; 16]);
        assert_eq!(position.created, Some(1));
        assert_eq!(position.stream_seq, 2);
        assert_eq!(position.backlog.unwrap().last_seq, 7);
        assert_eq!(position.returned.unwrap().count, 9);
    }
}
