//! How often a message was tried, as far as anybody can know. [amqp 13]
//!
//! A quorum queue counts deliveries; a classic one says only that there was one before. So failures are remembered here, with
//! the times a message went back through no fault of its own, which the broker counts all the same.
//!
//! Twins, which have the same id or none, the same name and the same words, can't be told apart. So there are as many counts as
//! twins went back, and whichever comes again goes on with the oldest.

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use tokio::time::Instant;

use super::value::{Received, Value};

/// Failures of the messages of one queue. Those not seen for the longest time are forgotten first.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    tried: HashMap<u64, Tried>,
    /// When each was touched; older entries of a message mean nothing.
    order: VecDeque<(u64, u64)>,
    clock: u64,
    /// Of this process, so that nobody can choose a message that is taken for another.
    hasher: RandomState,
}

/// What is known of a message and its twins.
#[derive(Debug, Default)]
struct Tried {
    /// For each that went back: how often it has failed, and when it was last here.
    counts: VecDeque<(u32, Instant)>,
    excused: u32,
    /// The counts of those that are not tried again, only given to the rule for dead letters.
    given_up: Vec<u32>,
    touched: u64,
}

/// A message as far as attempts are counted by it.
pub(crate) trait Attempted {
    /// Whether somebody had it before.
    fn is_redelivered(&self) -> bool;

    /// The broker's own count of attempts that failed. `excused` are the times it went back through no fault of its own, for a
    /// broker that counts those as well.
    fn failures(&self, excused: u32) -> Option<u32>;

    /// What tells it from others: its id, its name, and what is in it.
    fn marks(&self) -> (Option<Cow<'_, [u8]>>, &str, &[u8]);
}

impl Attempted for Received {
    fn is_redelivered(&self) -> bool {
        self.redelivered
    }

    fn failures(&self, excused: u32) -> Option<u32> {
        delivery_count(self).map(|it| it.saturating_sub(excused))
    }

    fn marks(&self) -> (Option<Cow<'_, [u8]>>, &str, &[u8]) {
        let id = self.properties.message_id.as_deref();
        let id = id.map(|it| Cow::Borrowed(it.as_bytes()));
        (id, &self.routing_key, &self.payload[..])
    }
}

/// The broker's own count, in the headers of quorum queues.
const DELIVERY_COUNT: &str = "x-delivery-count";
/// Counts of one message and its twins; more twins than that share them.
const MAX_TWINS: usize = 128;

impl Attempts {
    /// Messages that are remembered. [amqp 10]
    pub(crate) const MOST: usize = 10_000;

    /// How many attempts failed before this one.
    pub(crate) fn before(&self, message: &impl Attempted) -> u32 {
        if !message.is_redelivered() {
            return 0;
        }
        let known = self.known(message);
        let own = known.and_then(|it| {
            let oldest = it.counts.front().map(|(failed, _)| *failed);
            oldest.or_else(|| it.given_up.last().copied())
        });
        highest(message, own, known.map_or(0, |it| it.excused))
    }

    /// The delivery that `came` then failed; says how often its message has in all.
    pub(crate) fn failed(&mut self, message: &impl Attempted, came: Instant, now: Instant) -> u32 {
        let tried = self.touch(message);
        let failed = tried.take_count(message, came).saturating_add(1);
        tried.counts.push_back((failed, now));
        failed
    }

    /// It goes back although nothing was wrong with it.
    pub(crate) fn excused(&mut self, message: &impl Attempted, came: Instant, now: Instant) {
        let tried = self.touch(message);
        if tried.given_up.is_empty() {
            let failed = tried.take_count(message, came);
            tried.counts.push_back((failed, now));
        }
        tried.excused = tried.excused.saturating_add(1);
    }

    /// The failure just told was its last.
    pub(crate) fn give_up(&mut self, message: &impl Attempted) {
        let tried = self.touch(message);
        tried.given_up.truncate(MAX_TWINS - 1);
        let last = tried.counts.pop_back();
        tried.given_up.extend(last.map(|(failed, _)| failed));
    }

    /// Whether it failed for the last time before, and its dead letter could not be written then.
    pub(crate) fn is_given_up(&self, message: &impl Attempted) -> bool {
        let all_are = |it: &Tried| it.counts.is_empty() && !it.given_up.is_empty();
        message.is_redelivered() && self.known(message).is_some_and(all_are)
    }

    /// It came to its end.
    pub(crate) fn finished(&mut self, message: &impl Attempted) {
        if self.tried.is_empty() {
            return;
        }
        let key = self.key(message);
        let Some(tried) = self.tried.get_mut(&key) else {
            return;
        };
        if tried.given_up.pop().is_none() && message.is_redelivered() {
            tried.counts.pop_front();
        }
        if tried.counts.is_empty() && tried.given_up.is_empty() {
            self.tried.remove(&key);
        }
    }

    /// What is remembered of it. Where nothing failed, nothing is looked at.
    fn known(&self, message: &impl Attempted) -> Option<&Tried> {
        match self.tried.is_empty() {
            true => None,
            false => self.tried.get(&self.key(message)),
        }
    }

    fn key(&self, message: &impl Attempted) -> u64 {
        self.hasher.hash_one(message.marks())
    }

    fn touch(&mut self, message: &impl Attempted) -> &mut Tried {
        let key = self.key(message);
        self.clock += 1;
        let now = self.clock;
        if !self.tried.contains_key(&key) {
            while self.tried.len() >= Self::MOST
                && let Some((touched, old)) = self.order.pop_front()
            {
                if self.tried.get(&old).is_some_and(|it| it.touched == touched) {
                    self.tried.remove(&old);
                }
            }
        }
        if self.order.len() >= 2 * Self::MOST {
            let tried = &self.tried;
            self.order
                .retain(|(touched, key)| tried.get(key).is_some_and(|it| it.touched == *touched));
        }
        self.order.push_back((now, key));
        let entry = self.tried.entry(key).or_default();
        entry.touched = now;
        entry
    }
}

impl Tried {
    /// Takes out the count that a delivery goes on with.
    fn take_count(&mut self, message: &impl Attempted, came: Instant) -> u32 {
        let is_full = self.counts.len() >= MAX_TWINS;
        if !message.is_redelivered() {
            self.counts.truncate(MAX_TWINS - 1);
            return 0;
        }
        // Two that were here at the same time are two messages.
        let was_gone = self.counts.front().is_some_and(|(_, left)| *left <= came);
        let own = (was_gone || is_full)
            .then(|| self.counts.pop_front())
            .flatten();
        highest(message, own.map(|(failed, _)| failed), self.excused)
    }
}

/// The failures of a message that was delivered before, by our `own` count and by its broker's.
fn highest(message: &impl Attempted, own: Option<u32>, excused: u32) -> u32 {
    // Without either: by nobody knows whom, with nobody knows which end.
    own.max(message.failures(excused)).unwrap_or(1)
}

fn delivery_count(message: &Received) -> Option<u32> {
    let count = match message.properties.header(DELIVERY_COUNT)? {
        Value::I64(count) => u32::try_from(*count).ok(),
        Value::I32(count) => u32::try_from(*count).ok(),
        Value::U32(count) => Some(*count),
        Value::I16(count) => u32::try_from(*count).ok(),
        Value::I8(count) => u32::try_from(*count).ok(),
        Value::U16(count) => Some((*count).into()),
        Value::U8(count) => Some((*count).into()),
        _ => None,
    };
    Some(count.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::amqp091::value::Properties;

    fn message(payload: &'static str, redelivered: bool, count: Option<i64>) -> Received {
        let headers = count.map(|count| (DELIVERY_COUNT.into(), Value::I64(count)));
        Received {
            exchange: "".into(),
            routing_key: "".into(),
            redelivered,
            properties: Properties {
                headers: headers.into_iter().collect(),
                ..Properties::default()
            },
            payload: Bytes::from_static(payload.as_bytes()),
        }
    }

    #[test]
    fn amqp_13_attempts_are_the_highest_of_what_is_known() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        assert_eq!(attempts.before(&message("a", false, None)), 0);
        assert_eq!(attempts.before(&message("a", true, None)), 1, "once before");
        assert_eq!(attempts.before(&message("a", true, Some(5))), 5);
        assert_eq!(attempts.failed(&message("a", false, None), now, now), 1);
        assert_eq!(attempts.failed(&message("a", true, None), now, now), 2);
        assert_eq!(attempts.before(&message("b", true, None)), 1, "another one");
        attempts.finished(&message("a", true, None));
        assert_eq!(attempts.before(&message("a", true, None)), 1);
    }

    /// Another message of the same words is not blamed for it.
    #[test]
    fn amqp_13_what_was_given_up_is_not_tried_again() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        attempts.failed(&message("a", false, None), now, now);
        attempts.give_up(&message("a", false, None));
        attempts.excused(&message("a", true, None), now, now);
        assert!(attempts.is_given_up(&message("a", true, None)));
        assert!(!attempts.is_given_up(&message("a", false, None)));
        attempts.finished(&message("a", true, None));
        assert!(!attempts.is_given_up(&message("a", true, None)));
    }

    /// An outage of weida costs no message its life, however often the queue gets it back.
    #[test]
    fn amqp_13_waiting_for_weida_is_no_attempt() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        for count in 0..20 {
            let message = message("a", count > 0, Some(count));
            assert_eq!(attempts.before(&message), 0);
            attempts.excused(&message, now, now);
        }
        assert_eq!(attempts.failed(&message("a", true, Some(20)), now, now), 1);
        assert_eq!(attempts.before(&message("a", true, Some(21))), 1);
    }

    #[test]
    fn amqp_10_ten_thousand_messages_are_remembered() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        let nth = |n: usize| Received {
            payload: n.to_string().into(),
            ..message("", true, None)
        };
        for round in 1..=3 {
            for n in 0..Attempts::MOST {
                assert_eq!(attempts.failed(&nth(n), now, now), round + 1);
            }
        }
        attempts.failed(&nth(Attempts::MOST), now, now);
        assert_eq!(attempts.tried.len(), Attempts::MOST);
        assert!(attempts.order.len() <= 2 * Attempts::MOST + 1);
        assert_eq!(attempts.before(&nth(0)), 1, "the oldest is forgotten");
        assert_eq!(attempts.before(&nth(1)), 4);
    }

    /// Also where all of them are said to have been delivered before, as after a restart. [amqp 14: N22]
    #[test]
    fn amqp_n22_twins_have_their_attempts_each() {
        for known_before in [false, true] {
            let (mut attempts, mut came) = (Attempts::default(), Instant::now());
            for round in 1..=5 {
                let now = came + std::time::Duration::from_secs(1);
                let twin = message("tick", known_before || round > 1, None);
                for _ in 0..20 {
                    let failed = attempts.failed(&twin, came, now);
                    assert_eq!(failed, round + u32::from(known_before));
                }
                came = now;
            }
            let twin = message("tick", true, None);
            attempts.give_up(&twin);
            assert!(!attempts.is_given_up(&twin), "the others go on");
            let other = Received {
                routing_key: "other".into(),
                ..twin.clone()
            };
            assert_eq!(attempts.before(&other), 1, "no twin");
            for _ in 0..20 {
                assert_eq!(attempts.before(&twin), 5 + u32::from(known_before));
                attempts.finished(&twin);
            }
            assert!(attempts.tried.is_empty());
        }
    }

    #[test]
    fn amqp_n22_more_twins_than_counts_share_them() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        let mut highest = |again| {
            let twin = message("tick", again, None);
            (0..=MAX_TWINS)
                .map(|_| attempts.failed(&twin, now, now))
                .max()
        };
        assert_eq!((highest(false), highest(true)), (Some(1), Some(3)));
    }
}
