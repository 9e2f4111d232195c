//! The unsettled deliveries of one channel: which one is tried next, and what becomes of each. [amqp 9] [amqp 13]
//!
//! ```text
//!              ┌───────── away: wait, then again ─────────┐
//!  delivered ──┴─> parked ──> flying ──┬─> done: ack      │
//!                     │          │     ├─> failed: wait, requeue ──> too often: poison
//!                     └──────────┴─────┴─> held for too long: requeue, no attempt
//! ```
//!
//! No task and no clock: the source drives it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::{Backoff, DropCause};

use super::patience::Patience;
use super::settle::Verdict;
use crate::amqp091::{Ack, Acks, Attempted, Attempts, Received};

/// First and longest wait while weida is away. [amqp 13]
const AWAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// Before a message goes back because a bound was in its way.
const FULL_WAIT: Duration = Duration::from_secs(1);

/// A delivery that is unsettled.
#[derive(Debug)]
pub(super) struct Held<M = Received> {
    pub(super) tag: u64,
    pub(super) message: M,
    /// An attempt at this very delivery failed.
    pub(super) failed: bool,
    /// Cancelled when the message goes back because it waited for too long.
    pub(super) abandoned: CancellationToken,
    since: Instant,
}

/// A delivery goes back: to its queue, or to the queue's dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Nack {
    pub(super) tag: u64,
    pub(super) requeue: bool,
}

/// The deliveries of one channel. As many as its prefetch.
#[derive(Debug)]
pub(super) struct Window<M = Received> {
    acks: Acks,
    nacks: VecDeque<Nack>,
    parked: VecDeque<Held<M>>,
    flying: BTreeMap<u64, Held<M>>,
    /// Failed ones, and when they go back.
    failed: Vec<(Instant, u64)>,
    /// Weida is away: nothing is tried before this.
    paused_until: Option<Instant>,
    away: Backoff,
    max_hold: Duration,
    patience: Patience,
    max_attempts: u32,
}

impl<M: Attempted> Window<M> {
    pub(super) fn new(max_hold: Duration, max_attempts: u32) -> Self {
        Self {
            acks: Acks::default(),
            nacks: VecDeque::new(),
            parked: VecDeque::new(),
            flying: BTreeMap::new(),
            failed: Vec::new(),
            paused_until: None,
            away: Backoff::new(AWAY.0, AWAY.1, 0.0),
            max_hold,
            patience: Patience::new(max_hold),
            max_attempts,
        }
    }

    /// The broker delivered a message.
    pub(super) fn delivered(&mut self, tag: u64, message: M, now: Instant) {
        self.acks.delivered(tag);
        let since = now;
        self.parked.push_back(Held {
            tag,
            message,
            failed: false,
            abandoned: self.patience.of(now),
            since,
        });
    }

    /// Whether there is a message to try now.
    pub(super) fn has_next(&self) -> bool {
        !self.parked.is_empty() && self.paused_until.is_none()
    }

    /// The message to try now.
    pub(super) fn next(&mut self) -> Option<Held<M>> {
        match self.paused_until {
            Some(_) => None,
            None => self.parked.pop_front(),
        }
    }

    /// It is on its way.
    pub(super) fn flies(&mut self, held: Held<M>) {
        self.flying.insert(held.tag, held);
    }

    /// Whether a message on its way was told that it waited for too long.
    pub(super) fn is_late(&self, tag: u64) -> bool {
        let held = self.flying.get(&tag);
        held.is_some_and(|held| held.abandoned.is_cancelled())
    }

    /// How many are on their way.
    pub(super) fn flying(&self) -> usize {
        self.flying.len()
    }

    /// Deliveries that are unsettled.
    pub(super) fn unsettled(&self) -> usize {
        self.parked.len() + self.flying.len() + self.failed.len()
    }

    /// One came to an end. What can never be delivered comes back, for the rule of the route.
    pub(super) fn landed(
        &mut self,
        tag: u64,
        verdict: Verdict,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Option<(Held<M>, DropCause)> {
        // Given back meanwhile: whoever has it now settles it.
        let held = self.flying.remove(&tag)?;
        if verdict != Verdict::Away {
            self.away.reset();
        }
        match verdict {
            Verdict::Done | Verdict::Kept(_) => {
                // Of all others nothing is remembered, and there is nothing to look for.
                if held.failed || held.message.is_redelivered() {
                    attempts.finished(&held.message);
                }
                self.acks.done(tag);
                None
            }
            Verdict::Poison(cause) => Some((held, cause)),
            Verdict::Again => {
                let failed = attempts.failed(&held.message, held.since, now);
                if failed >= self.max_attempts {
                    attempts.give_up(&held.message);
                    return Some((held, DropCause::AttemptsExhausted));
                }
                let doublings = failed.saturating_sub(1).min(16);
                let wait = AWAY.0.saturating_mul(1 << doublings).min(AWAY.1);
                self.failed.push((now + wait, tag));
                None
            }
            Verdict::Later => {
                attempts.excused(&held.message, held.since, now);
                self.failed.push((now + FULL_WAIT, tag));
                None
            }
            Verdict::Away => {
                // What was delivered first is tried first again.
                let at = self.parked.partition_point(|it| it.tag < tag);
                self.parked.insert(at, held);
                if self.paused_until.is_none() {
                    self.paused_until = Some(now + self.away.next(&mut rand::rng()));
                }
                None
            }
        }
    }

    /// Ends a message that is not on its way.
    pub(super) fn done(&mut self, tag: u64) {
        self.acks.done(tag);
    }

    /// Gives a message back that is not on its way.
    pub(super) fn give_back(&mut self, tag: u64, requeue: bool) {
        self.acks.gave_back(tag);
        self.nacks.push_back(Nack { tag, requeue });
    }

    /// Does what is due; says how many deliveries had waited for too long.
    pub(super) fn check_time(&mut self, attempts: &mut Attempts, now: Instant) -> u64 {
        self.patience.check_time(now);
        self.paused_until = self.paused_until.filter(|until| now < *until);
        let due: Vec<u64> = {
            let (due, later) = self.failed.iter().partition(|(at, _)| *at <= now);
            self.failed = later;
            let due: Vec<(Instant, u64)> = due;
            due.into_iter().map(|(_, tag)| tag).collect()
        };
        for tag in due {
            self.give_back(tag, true);
        }
        let mut expired = 0;
        let max_hold = self.max_hold;
        let too_long = |held: &Held<M>| held.since + max_hold <= now;
        while self.parked.front().is_some_and(too_long)
            && let Some(held) = self.parked.pop_front()
        {
            attempts.excused(&held.message, held.since, now);
            self.give_back(held.tag, true);
            expired += 1;
        }
        while self
            .flying
            .first_key_value()
            .is_some_and(|(_, it)| too_long(it))
            && let Some((tag, held)) = self.flying.pop_first()
        {
            attempts.excused(&held.message, held.since, now);
            self.give_back(tag, true);
            expired += 1;
        }
        expired
    }

    /// When something is due next.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let failed = self.failed.iter().map(|(at, _)| *at).min();
        let parked = self.parked.front().map(|it| it.since + self.max_hold);
        let flying = self.flying.first_key_value();
        let flying = flying.map(|(_, it)| it.since + self.max_hold);
        let late = self.patience.next_deadline();
        [failed, parked, flying, late, self.paused_until]
            .into_iter()
            .flatten()
            .min()
    }

    /// The next acknowledgement to write.
    pub(super) fn next_ack(&mut self) -> Option<Ack> {
        self.acks.next()
    }

    /// The next message to give back.
    pub(super) fn next_nack(&mut self) -> Option<Nack> {
        self.nacks.pop_front()
    }
}

impl<M> Drop for Window<M> {
    /// The broker delivers them again: each new channel would add its copies to those that wait in the route.
    fn drop(&mut self) {
        self.patience.end();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::amqp091::Properties;

    const HOLD: Duration = Duration::from_secs(600);

    fn message(payload: &'static str, redelivered: bool) -> Received {
        Received {
            exchange: "".into(),
            routing_key: "".into(),
            redelivered,
            properties: Properties::default(),
            payload: Bytes::from_static(payload.as_bytes()),
        }
    }

    fn flown(payloads: &[&'static str], now: Instant) -> (Window, Attempts) {
        let mut window = Window::new(HOLD, 3);
        for (at, payload) in payloads.iter().enumerate() {
            window.delivered(at as u64 + 1, message(payload, false), now);
        }
        while let Some(held) = window.next() {
            window.flies(held);
        }
        (window, Attempts::default())
    }

    #[tokio::test(start_paused = true)]
    async fn amqp_9_attempts_end_with_their_channel() {
        let (window, _) = flown(&["a"], Instant::now());
        let abandoned = window.flying[&1].abandoned.clone();
        assert!(!abandoned.is_cancelled());
        drop(window);
        assert!(abandoned.is_cancelled());
    }

    /// While weida is away nothing is tried and nothing counts; then it goes on in order. [reconciled R8]
    #[tokio::test(start_paused = true)]
    async fn amqp_13_weida_away_costs_no_attempt_and_no_order() {
        let now = Instant::now();
        let (mut window, mut attempts) = flown(&["a", "b", "c"], now);
        for tag in [3, 1, 2] {
            assert!(
                window
                    .landed(tag, Verdict::Away, &mut attempts, now)
                    .is_none()
            );
        }
        assert!(!window.has_next());
        assert_eq!(window.next_deadline(), Some(now + AWAY.0));
        window.check_time(&mut attempts, now + AWAY.0);
        let tags: Vec<u64> = std::iter::from_fn(|| window.next())
            .map(|it| it.tag)
            .collect();
        assert_eq!(tags, [1, 2, 3]);
        assert_eq!(
            attempts.before(&message("a", true)),
            1,
            "only that it came before"
        );
    }

    /// Exactly `max_attempts`, then it is poison, and the others went on meanwhile. [amqp 21 A-8]
    #[tokio::test(start_paused = true)]
    async fn amqp_a08_the_last_attempt_makes_a_message_poison() {
        let mut now = Instant::now();
        let mut attempts = Attempts::default();
        let mut window = Window::new(HOLD, 3);
        let mut tried = 0;
        for tag in 1..=10u64 {
            window.delivered(tag, message("bad", tag > 1), now);
            let held = window.next().unwrap();
            window.flies(held);
            tried += 1;
            let poison = window.landed(tag, Verdict::Again, &mut attempts, now);
            if let Some((held, cause)) = poison {
                assert_eq!((tried, cause), (3, DropCause::AttemptsExhausted));
                assert_eq!(held.tag, 3);
                return;
            }
            now = window.next_deadline().unwrap();
            window.check_time(&mut attempts, now);
            let nack = Nack { tag, requeue: true };
            assert_eq!((window.next_nack(), window.next_ack()), (Some(nack), None));
        }
        panic!("never poison");
    }

    /// A slow weida gives messages back before the broker would close the channel over them. [amqp 9]
    #[tokio::test(start_paused = true)]
    async fn amqp_9_a_message_is_held_for_max_hold_and_no_longer() {
        let now = Instant::now();
        let (mut window, mut attempts) = flown(&["a"], now);
        window.delivered(2, message("b", false), now + Duration::from_secs(1));
        assert_eq!(window.next_deadline(), Some(now + HOLD));
        assert_eq!(window.check_time(&mut attempts, now + HOLD), 1);
        let requeue = true;
        assert_eq!(window.next_nack(), Some(Nack { tag: 1, requeue }));
        assert_eq!(window.check_time(&mut attempts, now + HOLD * 2), 1);
        assert_eq!(window.next_nack(), Some(Nack { tag: 2, requeue }));
        // Its attempt ends later, and nobody hears it: the broker may have given the message to somebody else.
        assert!(
            window
                .landed(1, Verdict::Done, &mut attempts, now)
                .is_none()
        );
        assert_eq!((window.next_ack(), window.unsettled()), (None, 0));
    }
}
