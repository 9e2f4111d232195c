//! Detects head-of-line blocking: an ordering key that has to wait, and holds up the others.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::evidence::{PROBE_AFTER, Successes};
use super::key_state::{Wait, WaitCause};
use super::keys::Key;
use super::memory::Entries;
use super::spool_policy::SPOOL_AFTER;
use super::{Entry, State};

/// How long a key may wait before its messages are moved to the spool.
const SPOOL_KEY_AFTER: Duration = Duration::from_secs(2);
/// How long a key may wait before its messages are moved to the spool, if it is unknown whether
/// other keys have consumers.
const LOOK_AHEAD_AFTER: Duration = Duration::from_secs(10);
/// A key with fewer messages than this is assumed to leave room in its source's window.
const FEW_MESSAGES: usize = 32;

/// The facts about a route that show whether a waiting key holds up other keys.
///
/// The messages of such a key move to the spool, which frees the route's buffer and the source's
/// window. While nothing shows that other keys could be delivered, they move only if that window is
/// full, and only a limited number (the *look-ahead*). So an outage leaves the backlog at the source.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct HeadOfLine {
    pub(super) is_connected: bool,
    /// Whether any key has a consumer, if the destination reports that.
    pub(super) has_consumers: Option<bool>,
    pub(super) fixed_destination: bool,
    pub(super) acks_in_order: bool,
    /// Whether dead letters are rejected to the source.
    pub(super) rejects_to_source: bool,
    pub(super) successes: Successes,
    pub(super) are_others_delivering: bool,
    /// Whether the backlog is within the look-ahead.
    pub(super) is_backlog_small: bool,
    /// The same for what was added to it since the last delivery.
    pub(super) is_backlog_growth_small: bool,
    /// Whether the route holds as many messages as the smallest window of a source.
    pub(super) may_fill_window: bool,
    /// Whether the sources are known to have room in their windows.
    pub(super) has_source_room: bool,
    /// See [`RouteSettings::drains_source`](crate::engine::RouteSettings::drains_source).
    pub(super) drains_source: bool,
}

impl HeadOfLine {
    /// Returns whether the source may have deliverable messages behind the waiting ones. If not, a
    /// route with `overflow = "block"` leaves the rest at its source instead of moving them to the
    /// spool.
    pub(super) fn may_look_ahead(&self) -> bool {
        self.has_consumers == Some(true)
            || (!self.fixed_destination && (self.are_others_delivering || self.is_backlog_small))
    }

    /// Returns whether the spool may take more messages of a key.
    pub(super) fn may_spool(&self, key: &Key) -> bool {
        match key.wait().map(|wait| (wait.cause, self.has_consumers)) {
            _ if self.drains_source => true,
            // Such an answer may depend on the message, even if all have the same destination.
            Some(
                (WaitCause::Uncertain | WaitCause::Suspect, _) | (WaitCause::Unavailable, None),
            ) => self.is_backlog_growth_small,
            Some(
                (WaitCause::Unavailable, Some(_))
                | (WaitCause::QueueFull | WaitCause::NoSubscriber | WaitCause::ConnectionLost, _),
            )
            | None => self.may_look_ahead(),
        }
    }

    /// Returns whether more messages are needed to tell the cause of a key's failure.
    pub(super) fn needs_evidence(&self, key: &Key) -> bool {
        let cause = key.wait().map(|wait| wait.cause);
        matches!(cause, Some(WaitCause::Uncertain | WaitCause::Suspect)) && self.may_spool(key)
    }

    /// Returns whether another key has succeeded with a message that was sent during this wait.
    pub(super) fn is_singled_out(&self, wait: &Wait) -> bool {
        self.successes.has_healthy_since(wait.first_serial)
    }

    /// Marks a key if it may block others, so that its messages are moved to the spool. It keeps
    /// the mark while its wait lasts and the spool may take them.
    pub(super) fn mark(&self, key: &mut Key, now: Instant) {
        let is_blocking = key.blocks_others() || self.may_block_others(key, now);
        let is_marked = is_blocking && self.may_spool(key);
        if let Some(wait) = key.state.wait_mut() {
            wait.blocks_others = is_marked;
        }
    }

    /// Returns the keys with a message that the destination has left unanswered while it accepted
    /// later ones, if that holds back the source's acknowledgements.
    pub(super) fn unanswered_keys(&self, entries: &Entries, now: Instant) -> BTreeSet<u64> {
        if !self.acks_in_order {
            return BTreeSet::new();
        }
        let is_unanswered = |entry: &&Entry| {
            matches!(entry.state, State::InFlight { .. })
                && self.successes.has_later_than(entry.seq)
                && entry.sent_at.is_some_and(|at| at + SPOOL_AFTER <= now)
        };
        let entries = entries.iter().map(|(_, entry)| entry);
        let unanswered = entries.filter(is_unanswered);
        unanswered.map(|entry| entry.key).collect()
    }

    /// Returns whether a key is waiting and may be blocking the messages of other keys.
    pub(super) fn may_block_others(&self, key: &Key, now: Instant) -> bool {
        let Some(wait) = key.wait() else {
            return false;
        };
        // Without a connection, no other key could be delivered either.
        self.is_connected
            && self
                .blocks_after(key, wait)
                .is_some_and(|time| wait.has_lasted(time, now))
    }

    /// Returns how long a key waits before it counts as blocking others. The more likely it is that
    /// they could be delivered, the shorter is the time. `None` means that they could not.
    fn blocks_after(&self, key: &Key, wait: &Wait) -> Option<Duration> {
        use WaitCause::{ConnectionLost, NoSubscriber, QueueFull, Suspect, Unavailable, Uncertain};

        let is_singled_out = self.is_singled_out(wait);
        let is_overtaken = key
            .first_seq()
            .is_some_and(|seq| self.successes.has_later_than(seq));
        match (wait.cause, self.has_consumers) {
            // A lost connection concerns all keys alike.
            (ConnectionLost, _) => None,
            _ if self.drains_source => Some(SPOOL_AFTER),
            // Every message fails alike, and a new one would arrive without the spool.
            (Uncertain | Suspect, _) if self.has_source_room && !is_singled_out => None,
            // A spooled message cannot be rejected to its source, so let the probes decide first.
            (Uncertain | Suspect, _) if self.rejects_to_source => {
                if is_singled_out && key.queue.len() >= FEW_MESSAGES {
                    Some(Duration::ZERO)
                } else {
                    Some(PROBE_AFTER + LOOK_AHEAD_AFTER)
                }
            }
            // Others succeed, but their acknowledgements wait behind this message.
            (Uncertain | Suspect, _) if is_singled_out && self.acks_in_order => {
                Some(Duration::ZERO)
            }
            (Uncertain | Suspect, _) => Some(SPOOL_AFTER),
            (Unavailable | QueueFull | NoSubscriber, Some(any)) => any.then_some(SPOOL_KEY_AFTER),
            (Unavailable, None) if is_singled_out => Some(SPOOL_KEY_AFTER),
            // All keys wait for the same queue or topic.
            (Unavailable, None) if self.fixed_destination => None,
            (Unavailable, None) if is_overtaken => Some(SPOOL_KEY_AFTER),
            (QueueFull | NoSubscriber, None) if self.are_others_delivering => Some(SPOOL_KEY_AFTER),
            (Unavailable | QueueFull | NoSubscriber, None) if self.has_source_room => None,
            // If the key has used up the source's window, no message arrives that could show that
            // the other destinations work.
            (Unavailable, None) => self.may_fill_window.then_some(LOOK_AHEAD_AFTER),
            (QueueFull | NoSubscriber, None) => Some(LOOK_AHEAD_AFTER),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::key_state::KeyState;
    use super::*;

    /// Returns after how many seconds a key that waits for `cause` is marked.
    fn marked_after(route: HeadOfLine, cause: WaitCause) -> Option<u64> {
        let since = Instant::now();
        let mut key = Key::default();
        key.state = KeyState::Waiting(Wait {
            cause,
            reason: "".into(),
            since,
            first_serial: 0,
            failures: 1,
            failed_at: since,
            until: since,
            recovery_end: None,
            others_had_consumers: false,
            probe: None,
            trial: None,
            blocks_others: false,
            unloaded: None,
        });
        (0..100).find(|second| {
            route.mark(&mut key, since + Duration::from_secs(*second));
            key.blocks_others()
        })
    }

    #[test]
    fn key_is_spooled_sooner_the_more_likely_others_can_be_delivered() {
        use WaitCause::{ConnectionLost, NoSubscriber, Unavailable, Uncertain};

        type Change = fn(&mut HeadOfLine);
        let cases: [(WaitCause, Change, Option<u64>); 11] = [
            (NoSubscriber, |_| {}, Some(10)),
            (
                NoSubscriber,
                |route| route.are_others_delivering = true,
                Some(2),
            ),
            (
                NoSubscriber,
                |route| route.has_consumers = Some(false),
                None,
            ),
            (NoSubscriber, |route| route.is_backlog_small = false, None),
            (NoSubscriber, |route| route.fixed_destination = true, None),
            (Unavailable, |_| {}, None),
            (Unavailable, |route| route.may_fill_window = true, Some(10)),
            (Uncertain, |route| route.fixed_destination = true, Some(1)),
            (Uncertain, |route| route.rejects_to_source = true, Some(40)),
            (Uncertain, |route| route.is_connected = false, None),
            (
                ConnectionLost,
                |route| route.has_consumers = Some(true),
                None,
            ),
        ];
        for (cause, change, expected) in cases {
            let mut route = HeadOfLine {
                is_connected: true,
                is_backlog_small: true,
                is_backlog_growth_small: true,
                ..HeadOfLine::default()
            };
            change(&mut route);
            assert_eq!(marked_after(route, cause), expected, "{cause:?} {route:?}");
        }
    }
}
