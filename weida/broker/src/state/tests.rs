//! Tests of the state of a queue, without a store or connections.

use std::ops::Range;

use weida_core::Fingerprint;

use super::absence::EVICTABLE_AFTER;
use super::dispatch::{MAX_UNSETTLED, MAX_UNSETTLED_PER_CONNECTION};
use super::evidence::{MIN_FAILING_TIME, RESTART_WITHIN, SAME_TOPIC_AFTER};
use super::overflow::{EXCESS_MESSAGES, STALLED_AFTER};
use super::producers::{MAX_NAMES_PER_KEY, MAX_RANGES};
use super::stuck::STUCK_AFTER;
use super::subscriptions::{MAX_PER_KEY, RegisterError};
use super::*;
use crate::codec::ProducerSequence;
use crate::message::{Message, RawCodec};

const LIMITS: QueueLimits = QueueLimits {
    max_messages: 10_000,
    max_bytes: 1 << 20,
    max_subscriptions: 100,
    expiry: Duration::from_secs(60),
    max_attempts: 3,
    backoff: (Duration::ZERO, Duration::ZERO),
    drop_oldest: false,
    cache_bytes: 8 << 20,
};

struct Fixture {
    state: QueueState<RawCodec>,
    now: Instant,
}

fn key(number: u8) -> Fingerprint {
    Fingerprint::of_spki(&[number])
}

impl Fixture {
    fn new(has_subscriptions: bool) -> Self {
        let now = Instant::now();
        let state = QueueState::new(LIMITS, has_subscriptions, now);
        Self { state, now }
    }

    fn offer(&mut self, topic: &str) -> Result<(), OfferError> {
        let message = Message::new(topic, "x");
        self.state.offer(Arc::new(message), false, self.now)
    }

    fn commit(&mut self) {
        self.state.take_pending();
        self.state.commit(self.state.log.next_seq);
    }

    fn send(&mut self, topic: &str, count: usize) {
        (0..count).for_each(|_| self.offer(topic).unwrap());
        self.commit();
    }

    fn register(&mut self, owner: u8, name: &str, filter: &str) -> GroupId {
        let registered = self.state.register(key(owner), name, filter, self.now);
        registered.unwrap().0
    }

    fn attach(&mut self, group: GroupId, connection: u64, filter: &str, limit: u64) -> ConsumerKey {
        let attachment = Attachment {
            group,
            connection,
            filter: filter.to_owned(),
            wake: Arc::default(),
        };
        let consumer = self.state.attach(attachment, self.now).unwrap();
        if let Some(owner) = self.state.owner(group) {
            self.state.identify(consumer, (owner, None), false);
        }
        self.state.grant(consumer, limit);
        consumer
    }

    /// Returns the sequence numbers of the messages that were assigned to `consumer`.
    fn receive(&mut self, consumer: ConsumerKey) -> Vec<u64> {
        let mut seqs = Vec::new();
        while let Work::Deliver(batch, _) = self.state.take_work(consumer, u64::MAX) {
            seqs.extend(batch.into_iter().map(|(seq, _)| seq));
        }
        seqs
    }

    /// Settles messages, and returns those that are poison.
    fn settle(&mut self, consumer: ConsumerKey, seqs: &[u64], verdict: Verdict) -> Vec<u64> {
        let mut poison = seqs.to_vec();
        poison.retain(|seq| {
            let attempts = self.state.settle(consumer, *seq, verdict, self.now);
            attempts.is_some()
        });
        self.state.set_paused(consumer, false);
        poison
    }

    fn notices(&mut self, consumer: ConsumerKey) -> Vec<(u64, bool, u64)> {
        let Work::Deliver(batch, notices) = self.state.take_work(consumer, u64::MAX) else {
            return Vec::new();
        };
        let all = batch.into_iter().zip(notices);
        Vec::from_iter(all.map(|((seq, _), notice)| (seq, notice.is_redelivery, notice.missed)))
    }

    /// Ends one batch of overflow with `fate`, and returns its messages.
    fn overflow(&mut self, fate: Overflow) -> Vec<u64> {
        let (id, seqs) = self.state.take_overflow(None).unwrap_or_default();
        self.state.end_overflow(id, fate);
        seqs
    }

    /// Offers a numbered message, and returns whether it was added.
    fn offer_numbered(&mut self, owner: u8, name: &str, number: u64) -> bool {
        let key = key(owner);
        let name = name.to_owned();
        let before = self.state.size();
        let message = Message {
            sequence: Some(ProducerSequence { key, name, number }),
            ..Message::new("a", "x")
        };
        self.state.offer(message.into(), false, self.now).unwrap();
        self.state.size() != before
    }

    /// Describes a stored message on the topic `a`.
    fn entry(&self, seq: u64) -> IndexEntry {
        IndexEntry {
            seq,
            topic: "a".to_owned(),
            size: 2,
            received_at: self.now,
            expires_at: None,
            subscription: None,
            producer_sequence: None,
        }
    }

    /// Returns the state after a restart in which the store has `rows`, all on the topic `a`.
    fn restart(&mut self, rows: Range<u64>) -> Self {
        let mut next = Self::new(true);
        self.state.unsaved.extend(self.state.group_ids());
        for (id, row) in self.state.take_changes().subscriptions {
            next.state.restore_subscription(id, row.unwrap(), self.now);
        }
        rows.for_each(|seq| next.state.restore(self.entry(seq)));
        next.state.restored();
        next
    }
}

#[test]
fn credit_starts_at_zero_and_is_cumulative() {
    let mut queue = Fixture::new(false);
    queue.send("a", 5);
    let consumer = queue.attach(SHARED_GROUP, 1, "", 0);
    assert!(queue.receive(consumer).is_empty());
    for (limit, expected) in [(2, &[0, 1][..]), (2, &[]), (1, &[]), (3, &[2])] {
        queue.state.grant(consumer, limit);
        assert_eq!(queue.receive(consumer), expected);
    }
}

#[test]
fn message_is_delivered_only_after_its_commit() {
    let mut queue = Fixture::new(false);
    queue.offer("a").unwrap();
    let consumer = queue.attach(SHARED_GROUP, 1, "", 9);
    assert!(queue.receive(consumer).is_empty());
    queue.commit();
    assert_eq!(queue.receive(consumer), [0]);
}

#[test]
fn consumers_take_turns_and_get_only_their_topics() {
    let mut queue = Fixture::new(false);
    let [one, two] = [1, 2].map(|connection| queue.attach(SHARED_GROUP, connection, "a", 9));
    queue.send("b", 1);
    queue.send("a", 4);
    assert_eq!([one, two].map(|key| queue.receive(key)), [[1, 3], [2, 4]]);
    queue.state.detach(one);
    assert_eq!(queue.receive(two), [1, 3]);
    let all = queue.attach(SHARED_GROUP, 3, "#", 9);
    assert_eq!(queue.receive(all), [0]);
}

#[test]
fn unsettled_messages_are_bounded_per_consumer_and_per_connection() {
    let mut queue = Fixture::new(false);
    queue.send("a", 4000);
    let consumers = ["", "#", "a"].map(|filter| queue.attach(SHARED_GROUP, 1, filter, u64::MAX));
    let counts = consumers.map(|consumer| queue.receive(consumer).len());
    assert_eq!(counts[0], MAX_UNSETTLED);
    assert_eq!(counts.iter().sum::<usize>(), MAX_UNSETTLED_PER_CONNECTION);
    let other = queue.attach(SHARED_GROUP, 2, "", 1);
    assert_eq!(queue.receive(other).len(), 1);
}

impl Fixture {
    /// Runs a worker for `seconds`, with a pause of a second after each requeue. It requeues the
    /// messages for which `fails` is true. Returns those that it has processed, and the poison ones.
    fn work(
        &mut self,
        consumer: ConsumerKey,
        seconds: u64,
        fails: impl Fn(u64) -> bool,
    ) -> (Vec<u64>, Vec<u64>) {
        let mut done = Vec::new();
        let mut poison = Vec::new();
        for _ in 0..seconds {
            self.state.set_paused(consumer, false);
            let mut is_paused = false;
            while let seqs @ [_, ..] = &self.receive(consumer)[..] {
                for &seq in seqs {
                    if !fails(seq) {
                        self.state.settle(consumer, seq, Verdict::Done, self.now);
                        done.push(seq);
                    } else if let Some(attempts) =
                        self.state
                            .settle(consumer, seq, Verdict::Requeued, self.now)
                    {
                        assert_eq!(attempts, LIMITS.max_attempts);
                        self.state.settle(consumer, seq, Verdict::Skipped, self.now);
                        poison.push(seq);
                    } else {
                        is_paused = true;
                    }
                    self.state.refund(consumer);
                }
                self.state.set_paused(consumer, is_paused);
            }
            self.now += Duration::from_secs(1);
        }
        (done, poison)
    }
}

#[test]
fn outage_of_a_worker_costs_no_message_and_keeps_the_order() {
    for prefetch in [1, 4, 64] {
        for topics in [1, 5] {
            let mut queue = Fixture::new(false);
            (0..20).for_each(|number| queue.send(&(number % topics).to_string(), 1));
            let consumer = queue.attach(SHARED_GROUP, 1, "", prefetch);
            assert_eq!(queue.work(consumer, 300, |_| true), (vec![], vec![]));
            let (done, poison) = queue.work(consumer, 1, |_| false);
            assert_eq!((done, poison), (Vec::from_iter(0..20), vec![]));
        }
    }
}

#[test]
fn probes_find_poison_messages_at_a_prefetch_of_one() {
    for (topics, wait) in [(1, SAME_TOPIC_AFTER.as_secs()), (5, 0)] {
        let mut queue = Fixture::new(false);
        (0..20).for_each(|number| queue.send(&(number % topics).to_string(), 1));
        let consumer = queue.attach(SHARED_GROUP, 1, "", 1);
        let fails = |seq| seq < 2;
        // Nothing overtakes a message of its topic before that time.
        assert_eq!(queue.work(consumer, wait, fails), (vec![], vec![]));
        let (mut done, mut poison) = queue.work(consumer, 20, fails);
        done.sort_unstable();
        poison.sort_unstable();
        assert_eq!((done, poison), (Vec::from_iter(2..20), vec![0, 1]));
    }
}

/// The result of [`Fixture::work_in_time`]. Times count from its start.
#[derive(Default)]
struct Worked {
    done: Vec<(u64, Duration)>,
    requeued: Vec<(u64, Duration)>,
    poison: Vec<(u64, Duration)>,
}

impl Fixture {
    const STEP: Duration = Duration::from_millis(100);

    /// Runs `consumers` with the default limits. In each step, `arrives` says whether a message is
    /// added, and each consumer settles what it has.
    fn work_in_time(
        &mut self,
        consumers: &[ConsumerKey],
        time: Duration,
        arrives: impl Fn(Duration) -> bool,
        fails: impl Fn(u64, Duration) -> bool,
    ) -> Worked {
        self.state.limits = QueueLimits::default();
        let mut worked = Worked::default();
        let mut at = Duration::ZERO;
        while at < time {
            self.state.retry_due(self.now);
            self.send("a", usize::from(arrives(at)));
            for &consumer in consumers {
                for seq in self.receive(consumer) {
                    self.state.refund(consumer);
                    if !fails(seq, at) {
                        self.settle(consumer, &[seq], Verdict::Done);
                        worked.done.push((seq, at));
                    } else if self.settle(consumer, &[seq], Verdict::Requeued).is_empty() {
                        worked.requeued.push((seq, at));
                    } else {
                        self.settle(consumer, &[seq], Verdict::Skipped);
                        worked.poison.push((seq, at));
                    }
                }
            }
            at += Self::STEP;
            self.now += Self::STEP;
        }
        worked
    }
}

#[test]
fn requeued_job_waits_by_its_own_backoff_and_is_dead_lettered_after_ten_minutes() {
    for workers in [1, 3] {
        let mut queue = Fixture::new(false);
        queue.send("a", 2);
        let consumers =
            Vec::from_iter((0..workers).map(|id| queue.attach(SHARED_GROUP, id, "", 4)));
        let time = Duration::from_mins(12);
        let worked = queue.work_in_time(&consumers, time, |_| true, |seq, _| seq == 0);
        let mut backoff = QueueLimits::default().backoff.0;
        for pair in worked.requeued.windows(2) {
            assert_eq!(pair[1].1 - pair[0].1, backoff);
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
        let [(0, at)] = worked.poison[..] else {
            panic!("{:?}", worked.poison);
        };
        assert!((MIN_FAILING_TIME..=MIN_FAILING_TIME + MAX_BACKOFF).contains(&at));
        assert_eq!(queue.state.size().0, 0, "no other job waits");
    }
}

#[test]
fn time_without_other_successes_does_not_count_against_a_job() {
    let mut queue = Fixture::new(false);
    queue.send("a", 2);
    let consumer = queue.attach(SHARED_GROUP, 1, "", 4);
    let is_busy = |at: Duration| !(300..3000).contains(&at.as_secs());
    let fails = |seq, at: Duration| seq == 0 && at.as_secs() < 3100;
    let worked = queue.work_in_time(&[consumer], Duration::from_secs(3200), is_busy, fails);
    assert_eq!(worked.poison, []);
    assert!(worked.done.iter().any(|(seq, _)| *seq == 0));
}

#[test]
fn backoffs_keep_the_order_after_an_outage() {
    let mut queue = Fixture::new(false);
    queue.send("a", 20);
    let consumer = queue.attach(SHARED_GROUP, 1, "", 4);
    let is_down = |_, at| at < Duration::from_mins(20);
    let worked = queue.work_in_time(&[consumer], Duration::from_mins(21), |_| false, is_down);
    let done = Vec::from_iter(worked.done.iter().map(|(seq, _)| *seq));
    assert_eq!(done, Vec::from_iter(0..20));
}

#[test]
fn message_in_its_backoff_holds_back_only_its_own_topic() {
    let mut queue = Fixture::new(false);
    queue.state.limits = QueueLimits::default();
    for topic in ["a", "a", "b"] {
        queue.send(topic, 1);
    }
    let consumer = queue.attach(SHARED_GROUP, 1, "", 1);
    assert_eq!(queue.receive(consumer), [0]);
    queue.settle(consumer, &[0], Verdict::Requeued);
    queue.state.grant(consumer, 9);
    assert_eq!(queue.receive(consumer), [2]);
    queue.settle(consumer, &[2], Verdict::Done);
    assert!(queue.receive(consumer).is_empty());
    queue.state.retry_due(queue.now + MAX_BACKOFF);
    assert_eq!(queue.receive(consumer), [0, 1]);
}

#[test]
fn many_failing_jobs_leave_room_for_the_others() {
    let mut queue = Fixture::new(false);
    queue.send("a", 201);
    let first = queue.attach(SHARED_GROUP, 1, "", 100);
    let second = queue.attach(SHARED_GROUP, 2, "", 101);
    queue.work_in_time(
        &[first, second],
        Fixture::STEP,
        |_| false,
        |seq, _| seq < 200,
    );
    queue.state.detach(first);
    queue.state.detach(second);
    // This worker needs the whole time to try each of them once.
    let slow = queue.attach(SHARED_GROUP, 3, "", 2);
    let worked = queue.work_in_time(&[slow], Fixture::STEP * 100, |_| true, |seq, _| seq < 200);
    assert!(worked.done.len() >= 95, "{}", worked.done.len());
}

#[test]
fn only_a_prompt_restart_lets_a_probe_overtake_its_topic() {
    let mut queue = Fixture::new(false);
    queue.send("a", 2);
    let at_once = Duration::ZERO;
    for (delay, expected) in [
        (at_once, 0),
        (SAME_TOPIC_AFTER, 0),
        (at_once, 1),
        (at_once, 0),
        (RESTART_WITHIN, 0),
    ] {
        queue.now += delay;
        let consumer = queue.attach(SHARED_GROUP, 1, "", 1);
        assert_eq!(queue.receive(consumer), [expected]);
        queue.settle(consumer, &[expected], Verdict::Requeued);
        queue.state.detach(consumer);
    }
}

#[test]
fn released_message_is_never_poison_and_a_rejection_is_no_success() {
    for (first, other) in [
        (Verdict::Released, Verdict::Done),
        (Verdict::Requeued, Verdict::Rejected),
    ] {
        let mut queue = Fixture::new(false);
        queue.send("a", 9);
        let consumer = queue.attach(SHARED_GROUP, 1, "", u64::MAX);
        for seq in 1..9 {
            queue.settle(consumer, &[seq], other);
            assert!(queue.settle(consumer, &[0], first).is_empty());
        }
    }
}

/// Runs one process of a consumer, which dies at the first message that `crashes` it. Returns the
/// messages that were dead-lettered.
fn run_until_crash(queue: &mut Fixture, prefetch: u64, crashes: impl Fn(u64) -> bool) -> Vec<u64> {
    let consumer = queue.attach(SHARED_GROUP, 1, "", prefetch);
    let mut held = Vec::new();
    for done in 1.. {
        held.extend(queue.receive(consumer));
        if held.first().is_none_or(|seq| crashes(*seq)) {
            break;
        }
        queue.settle(consumer, &[held.remove(0)], Verdict::Done);
        queue.state.grant(consumer, prefetch + done);
    }
    queue.state.unsubscribe(consumer);
    let poison = queue.settle(consumer, &held, Verdict::Lost);
    queue.settle(consumer, &poison, Verdict::Skipped);
    queue.state.detach(consumer);
    poison
}

#[test]
fn crash_loop_costs_only_the_message_that_causes_it() {
    for prefetch in [1, 4, 100] {
        for (outage_restarts, poison) in [(50, None), (0, Some(0)), (0, Some(7)), (50, Some(7))] {
            let mut queue = Fixture::new(false);
            queue.send("a", 20);
            for _ in 0..outage_restarts {
                assert_eq!(run_until_crash(&mut queue, prefetch, |_| true), [0; 0]);
            }
            let restart = |_| run_until_crash(&mut queue, prefetch, |seq| Some(seq) == poison);
            let dead = Vec::from_iter((0..10).flat_map(restart));
            assert_eq!(dead, Vec::from_iter(poison), "{prefetch} {outage_restarts}");
            assert_eq!(queue.state.size(), (0, 0));
        }
    }
}

#[test]
fn failed_write_forgets_its_messages_and_refuses_later_ones() {
    let mut queue = Fixture::new(false);
    queue.send("a", 1);
    queue.offer("a").unwrap();
    queue.state.take_pending();
    queue.offer("a").unwrap();
    queue.state.fail_appends();
    assert_eq!(queue.offer("a"), Err(OfferError::StoreFull));
    assert_eq!(queue.state.take_changes().released, [1, 2]);
    queue.state.resume_appends();
    assert!(queue.state.take_has_room());
    queue.send("a", 1);
    let consumer = queue.attach(SHARED_GROUP, 1, "", 9);
    assert_eq!(queue.receive(consumer), [0, 3]);
}

#[test]
fn message_is_stored_once_until_its_last_subscription_settles_it() {
    let mut queue = Fixture::new(true);
    assert_eq!(queue.offer("a"), Err(OfferError::NoSubscription));
    let groups = [1, 2].map(|owner| queue.register(owner, "same", "a"));
    assert_ne!(groups[0], groups[1]);
    queue.offer("a").unwrap();
    assert_eq!(queue.state.take_pending().len(), 1);
    queue.commit();
    for (group, released) in groups.into_iter().zip([&[][..], &[0]]) {
        let consumer = queue.attach(group, group, "", 9);
        assert_eq!(queue.receive(consumer), [0]);
        queue.settle(consumer, &[0], Verdict::Done);
        assert_eq!(queue.state.take_changes().released, released);
    }
}

#[test]
fn subscription_resumes_with_exactly_the_messages_that_it_has_not_settled() {
    let mut queue = Fixture::new(true);
    let [group, _absent] = [1, 2].map(|owner| queue.register(owner, "site", ""));
    queue.send("a", 6);
    let consumer = queue.attach(group, 1, "", 4);
    queue.settle(consumer, &[0, 2], Verdict::Done);
    let mut queue = queue.restart(0..6);
    assert_eq!(queue.register(1, "site", ""), group);
    let consumer = queue.attach(group, 1, "", 9);
    assert_eq!(queue.receive(consumer), [1, 3, 4, 5]);
}

#[test]
fn empty_log_continues_after_the_stored_positions() {
    let mut queue = Fixture::new(true);
    let group = queue.register(1, "site", "");
    queue.send("a", 3);
    assert_eq!(queue.state.purge(group, u64::MAX), 3);
    let mut queue = queue.restart(0..0);
    queue.send("a", 1);
    let consumer = queue.attach(group, 1, "", 9);
    assert_eq!(queue.receive(consumer), [3]);
}

#[test]
fn changed_filter_keeps_the_backlog_and_applies_to_later_messages() {
    let mut queue = Fixture::new(true);
    let [group, _all] =
        [(1, "a"), (2, "")].map(|(owner, filter)| queue.register(owner, "s", filter));
    ["a", "b"]
        .into_iter()
        .for_each(|topic| queue.send(topic, 1));
    queue.register(1, "s", "b");
    ["a", "b"]
        .into_iter()
        .for_each(|topic| queue.send(topic, 1));
    let consumer = queue.attach(group, 1, "", 9);
    assert_eq!(queue.receive(consumer), [0, 3]);
}

#[test]
fn message_is_unmatched_if_there_are_consumers_and_none_can_take_it() {
    let mut queue = Fixture::new(false);
    queue.send("valve.7", 1);
    assert_eq!(queue.state.unmatched_topic(), None);
    queue.attach(SHARED_GROUP, 1, "pump.#", 9);
    assert_eq!(queue.state.unmatched_topic().as_deref(), Some("valve.7"));
    queue.attach(SHARED_GROUP, 1, "valve.#", 0);
    assert_eq!(queue.state.unmatched_topic(), None);
}

#[test]
fn new_connection_takes_over_a_subscription_in_order() {
    let mut queue = Fixture::new(true);
    let group = queue.register(1, "site", "");
    queue.send("a", 3);
    let old = queue.attach(group, 1, "", 2);
    let new = queue.attach(group, 2, "", 9);
    assert!(queue.state.is_evicted(old) && queue.receive(new).is_empty());
    queue.state.detach(old);
    assert_eq!(queue.receive(new), [0, 1, 2]);
}

#[test]
fn full_subscription_stops_the_sender_unless_it_is_stalled_and_another_has_room() {
    let mut queue = Fixture::new(true);
    queue.state.limits.max_messages = 2;
    let slow = queue.register(1, "slow", "");
    queue.send("a", 2);
    assert_eq!(queue.offer("a"), Err(OfferError::Full));
    queue.register(2, "other", "");
    let consumer = queue.attach(slow, 1, "", 0);
    assert_eq!(queue.offer("a"), Err(OfferError::Full));
    queue.now += STALLED_AFTER;
    queue.send("a", 1);
    assert_eq!(queue.overflow(Overflow::Failed), [0]);
    assert_eq!(queue.overflow(Overflow::DeadLettered), [0]);
    assert!(queue.state.take_overflow(None).is_none());
    assert_eq!(queue.state.totals(queue.now).dropped, 0);

    // The gap is reported until a message that reports it is acknowledged, even after a restart.
    queue.state.grant(consumer, 9);
    assert_eq!(queue.notices(consumer), [(1, false, 1), (2, false, 0)]);
    let mut queue = queue.restart(1..3);
    let consumer = queue.attach(slow, 1, "", 1);
    assert_eq!(queue.notices(consumer), [(1, true, 1)]);
    queue.settle(consumer, &[1], Verdict::Done);
    queue.state.grant(consumer, 9);
    assert_eq!(queue.notices(consumer), [(2, true, 0)]);
}

#[test]
fn senders_wait_while_a_full_subscription_cannot_dead_letter() {
    let mut queue = Fixture::new(true);
    queue.state.limits.max_messages = 1;
    let [_absent, other] = [1, 2].map(|owner| queue.register(owner, "site", ""));
    for _ in 0..=EXCESS_MESSAGES {
        queue.send("a", 1);
        queue.state.purge(other, u64::MAX);
    }
    assert_eq!(queue.offer("a"), Err(OfferError::Full));
    // A crash during the write must not lose the messages.
    let (id, seqs) = queue.state.take_overflow(None).unwrap();
    let mut restarted = queue.restart(0..EXCESS_MESSAGES + 1);
    assert_eq!(
        restarted.state.purge(id, u64::MAX) as u64,
        EXCESS_MESSAGES + 1
    );
    assert_eq!(seqs[0], 0);
    queue.state.end_overflow(id, Overflow::DeadLettered);
    assert!(queue.state.take_has_room());
    queue.send("a", 1);
}

#[test]
fn consumer_that_only_reconnects_counts_as_stalled() {
    for (settled, expected) in [(&[][..], Ok(())), (&[0], Err(OfferError::Full))] {
        let mut queue = Fixture::new(true);
        let group = queue.register(1, "site", "");
        queue.send("a", 2);
        queue.state.limits.max_messages = 1;
        queue.register(2, "other", "");
        let consumer = queue.attach(group, 1, "", 1);
        queue.receive(consumer);
        queue.settle(consumer, settled, Verdict::Done);
        queue.state.detach(consumer);
        queue.now += STALLED_AFTER;
        queue.attach(group, 2, "", 1);
        assert_eq!(queue.offer("a"), expected);
    }
}

#[test]
fn overflow_without_room_among_the_dead_letters_stays_with_its_consumer() {
    for room in [(0, u64::MAX), (9, 0)] {
        let mut queue = Fixture::new(true);
        queue.state.limits.max_messages = 1;
        let group = queue.register(1, "site", "");
        queue.send("a", 1);
        queue.register(2, "other", "");
        queue.send("a", 1);
        assert_eq!(queue.state.take_overflow(Some(room)), None);
        let consumer = queue.attach(group, 1, "", 9);
        assert_eq!(queue.receive(consumer), [0, 1]);
    }
}

#[test]
fn returning_consumer_gets_the_overflow_that_the_store_does_not_take() {
    let mut queue = Fixture::new(true);
    queue.state.limits.max_messages = 1;
    let group = queue.register(1, "site", "");
    queue.send("a", 1);
    queue.register(2, "other", "");
    queue.send("a", 1);
    assert_eq!(queue.state.take_overflow(None), Some((group, vec![0])));
    queue.state.recall_overflow();
    let consumer = queue.attach(group, 1, "", 9);
    assert_eq!(queue.receive(consumer), [1]);
    queue.state.recall_overflow();
    assert_eq!(queue.receive(consumer), [0]);
    queue.state.limits.max_messages = 9;
    queue.send("a", 1);
    assert_eq!(queue.receive(consumer), [2]);
    queue.state.end_overflow(group, Overflow::DeadLettered);
    assert_eq!(
        queue
            .state
            .describe(group, queue.now)
            .unwrap()
            .stats
            .messages,
        3
    );
}

#[test]
fn large_message_at_a_stalled_consumer_does_not_stop_the_senders() {
    let mut queue = Fixture::new(true);
    let group = queue.register(1, "site", "");
    queue.state.restore(IndexEntry {
        size: 32 << 20,
        ..queue.entry(0)
    });
    let consumer = queue.attach(group, 1, "", 1);
    assert_eq!(queue.receive(consumer), [0]);
    queue.register(2, "other", "");
    queue.now += STALLED_AFTER;
    queue.send("a", 1);
    assert_eq!(queue.overflow(Overflow::DeadLettered), [1]);
}

#[test]
fn interrupted_delivery_is_a_redelivery_but_never_poison() {
    let mut queue = Fixture::new(false);
    queue.send("a", 1);
    let consumer = queue.attach(SHARED_GROUP, 1, "", 99);
    for attempt in 0..9 {
        assert_eq!(queue.notices(consumer), [(0, attempt > 0, 0)]);
        assert!(
            queue
                .settle(consumer, &[0], Verdict::Interrupted)
                .is_empty()
        );
    }
}

#[test]
fn drop_policy_does_not_wait_for_an_active_consumer() {
    let mut queue = Fixture::new(true);
    queue.state.limits.max_messages = 1;
    queue.state.limits.drop_oldest = true;
    let [busy, other] = [1, 2].map(|owner| queue.register(owner, "site", ""));
    queue.attach(busy, 1, "", 0);
    queue.send("a", 1);
    queue.state.purge(other, u64::MAX);
    queue.send("a", 1);
    assert_eq!(queue.overflow(Overflow::Dropped), [0]);
    assert_eq!(queue.state.totals(queue.now).dropped, 1);
}

#[test]
fn purge_leaves_later_messages_and_those_that_a_consumer_holds() {
    let mut queue = Fixture::new(false);
    queue.send("a", 3);
    let first = queue.attach(SHARED_GROUP, 1, "", 1);
    assert_eq!(queue.receive(first), [0]);
    let end = queue.state.next_sequence();
    queue.send("a", 2);
    assert_eq!(queue.state.purge(SHARED_GROUP, end), 2);
    let second = queue.attach(SHARED_GROUP, 2, "", 9);
    assert_eq!(queue.receive(second), [3, 4]);
}

#[test]
fn expired_messages_leave_without_a_consumer_unless_one_holds_them() {
    let mut queue = Fixture::new(true);
    let [present, absent] = [1, 2].map(|owner| queue.register(owner, "site", ""));
    let later = queue.now + Duration::from_secs(1);
    for (seq, expires_at) in [(0, Some(later)), (1, None), (2, Some(later))] {
        let entry = queue.entry(seq);
        queue.state.restore(IndexEntry {
            expires_at,
            ..entry
        });
    }
    let consumer = queue.attach(present, 1, "", 1);
    assert_eq!(queue.state.expire_messages(queue.now), 0);
    assert_eq!(queue.state.expire_messages(later), 1);
    queue.settle(consumer, &[0], Verdict::Done);
    assert_eq!(queue.state.expire_messages(later), 1);
    let consumer = queue.attach(absent, 2, "", 9);
    assert_eq!(queue.receive(consumer), [1]);
    assert_eq!(queue.state.size().0, 1);
    let expired = |id| queue.state.describe(id, later).unwrap().expired;
    assert_eq!([present, absent].map(expired), [1, 2]);
}

#[test]
fn message_expires_by_its_corrected_time() {
    let mut queue = Fixture::new(false);
    let mut entry = queue.entry(0);
    entry.expires_at = Some(queue.now + Duration::from_secs(60));
    queue.state.restore(entry);
    assert_eq!(queue.state.expire_messages(queue.now), 0);
    let mut entry = queue.entry(0);
    entry.expires_at = Some(queue.now);
    let page = [entry, queue.entry(7)];
    queue.state.correct_times(&page);
    assert_eq!(queue.state.expire_messages(queue.now), 1);
    assert_eq!(queue.state.size().0, 0);
}

#[test]
fn resend_is_stored_once_per_key_and_name() {
    let mut queue = Fixture::new(false);
    assert!(queue.offer_numbered(1, "p", 5) && !queue.offer_numbered(1, "p", 5));
    queue.state.fail_appends();
    queue.state.resume_appends();
    for number in [5, 7, 6, 3, u64::MAX, 0] {
        assert!(queue.offer_numbered(1, "p", number));
        queue.commit();
        assert!(!queue.offer_numbered(1, "p", number));
    }
    let [(_, Some(record))] = &queue.state.take_changes().producers[..] else {
        panic!("there is one producer");
    };
    assert_eq!(
        record.ranges,
        [(0, 0), (3, 3), (5, 7), (u64::MAX, u64::MAX)]
    );
    assert!(queue.offer_numbered(2, "p", 5) && queue.offer_numbered(1, "q", 5));
}

#[test]
fn producer_state_is_bounded_and_one_key_displaces_only_itself() {
    let mut queue = Fixture::new(false);
    for number in 0..=MAX_RANGES as u64 {
        queue.offer_numbered(1, "p", 2 * number);
    }
    for name in 0..=MAX_NAMES_PER_KEY {
        queue.offer_numbered(2, &name.to_string(), 0);
    }
    queue.commit();
    assert!(queue.offer_numbered(1, "p", 0) && !queue.offer_numbered(1, "p", 2));
    assert!(queue.offer_numbered(2, "0", 0) && !queue.offer_numbered(2, "1", 0));
}

#[test]
fn stalled_consumer_that_holds_its_whole_subscription_does_not_stop_the_others() {
    let mut queue = Fixture::new(true);
    queue.state.limits.max_messages = 2;
    let groups = [1, 2].map(|owner| queue.register(owner, "site", ""));
    let [stalled, healthy] = groups.map(|group| queue.attach(group, group, "", 9));
    queue.send("a", 2);
    assert_eq!(queue.receive(stalled), [0, 1]);
    assert_eq!(queue.receive(healthy), [0, 1]);
    queue.settle(healthy, &[0, 1], Verdict::Done);
    queue.now += STALLED_AFTER;
    queue.send("a", 2);
    assert_eq!(queue.receive(healthy), [2, 3]);
    assert!(queue.receive(stalled).is_empty());
    assert_eq!(queue.overflow(Overflow::DeadLettered), [2, 3]);
    let info = queue.state.describe(groups[0], queue.now).unwrap();
    assert_eq!((info.stats.messages, info.stats.dropped), (2, 0));
}

#[test]
fn only_a_subscription_without_a_consumer_expires_and_its_absence_survives_a_restart() {
    let mut queue = Fixture::new(true);
    let [present, absent] = [1, 2].map(|owner| queue.register(owner, "site", ""));
    queue.send("a", 2);
    queue.attach(present, 1, "", 0);
    assert!(queue.state.expire(LIMITS.expiry / 2, queue.now).is_empty());
    let mut queue = queue.restart(0..2);
    let expired = queue.state.expire(LIMITS.expiry / 2, queue.now);
    assert_eq!(expired.len(), 1);
    assert_eq!(expired[0].path, subscription_path(absent));
    assert_eq!(queue.state.delete(present), Some(2));
    assert_eq!(queue.state.take_changes().released, [0, 1]);
}

#[test]
fn subscription_without_an_expiry_ends_only_for_room_and_the_longest_absent_first() {
    let limits = QueueLimits::default().with_max_subscriptions(4);
    let mut queue = Fixture::new(true);
    queue.state.set_limits(limits);
    let present = queue.register(0, "present", "");
    queue.attach(present, 1, "", 0);
    for (name, filter) in [("idle", "b"), ("old", ""), ("recent", "")] {
        queue.register(1, name, filter);
        assert!(
            queue
                .state
                .expire(EVICTABLE_AFTER / 2, queue.now)
                .is_empty()
        );
    }
    queue.send("a", 2);
    let evicted = |queue: &mut Fixture| {
        let all = queue.state.take_evicted().into_iter();
        Vec::from_iter(all.map(|info| info.name))
    };

    // An expiry holds even if the room is needed.
    queue
        .state
        .set_limits(limits.with_expiry(EVICTABLE_AFTER * 2));
    assert!(!queue.state.evict_for_room(queue.now));
    queue.state.set_limits(limits);

    // A subscription without messages takes a place, but no room.
    assert_eq!(queue.state.evictable_absence(), Some(EVICTABLE_AFTER));
    queue.register(2, "new", "");
    assert_eq!(evicted(&mut queue), ["idle"]);
    assert!(queue.state.evict_for_room(queue.now));
    assert!(!queue.state.evict_for_room(queue.now));
    assert_eq!(evicted(&mut queue), ["old"]);
    assert_eq!(queue.state.totals(queue.now).dropped, 2);

    queue.register(2, "newer", "");
    let refused = queue.state.register(key(2), "newest", "", queue.now);
    assert_eq!(refused.err(), Some(RegisterError::PathFull));
    assert!(
        queue
            .state
            .expire(EVICTABLE_AFTER * 99, queue.now)
            .is_empty()
    );
    assert!(evicted(&mut queue).is_empty());
}

#[test]
fn full_index_refuses_messages_until_one_is_settled() {
    let mut queue = Fixture::new(false);
    queue.state.limit_index(2);
    queue.send("a", 2);
    assert_eq!(queue.offer("a"), Err(OfferError::Full));
    let consumer = queue.attach(SHARED_GROUP, 1, "", 1);
    assert_eq!(queue.receive(consumer), [0]);
    queue.settle(consumer, &[0], Verdict::Done);
    assert!(queue.state.take_has_room());
    assert_eq!(queue.offer("a"), Ok(()));
}

#[test]
fn subscriptions_are_bounded_per_key_and_per_path() {
    let mut queue = Fixture::new(true);
    let mut register = |owner, name: usize| {
        let name = name.to_string();
        let registered = queue.state.register(key(owner), &name, "", queue.now);
        registered.err()
    };
    for name in 0..LIMITS.max_subscriptions {
        assert_eq!(register(u8::from(name >= MAX_PER_KEY), name), None);
    }
    assert_eq!(register(0, 999), Some(RegisterError::KeyFull));
    assert_eq!(register(1, 999), Some(RegisterError::PathFull));
    assert_eq!(register(0, 0), None);
}

#[test]
fn messages_of_a_lost_subscription_wait_for_its_return() {
    // If another subscription holds all messages, only the unreadable row shows the loss.
    for has_other in [false, true] {
        let mut queue = Fixture::new(true);
        queue.state.limits.max_subscriptions = 1 + usize::from(has_other);
        let other = has_other.then(|| queue.register(2, "other", ""));
        if has_other {
            queue.state.subscription_lost();
        }
        for seq in 0..3 {
            queue.state.restore(queue.entry(seq));
        }
        assert_eq!(queue.state.restored(), 3);
        let limits = queue.state.limits;
        if let Some(other) = other {
            queue.state.purge(other, u64::MAX);
        }
        assert!(queue.state.log.released.is_empty());

        let mut queue = queue.restart(0..3);
        queue.state.set_limits(limits);
        let id = queue.register(1, "lost", "a");
        queue.send("a", 1);
        let consumer = queue.attach(id, 1, "", 9);
        assert_eq!(queue.receive(consumer), [0, 1, 2, 3]);
        assert_eq!(queue.state.delete(UNCLAIMED_GROUP), Some(3));
        assert!(queue.state.log.released.is_empty());
        queue.state.delete(id);
        assert_eq!(queue.state.size().0, u64::from(has_other));
    }
}

#[test]
fn plain_queue_gives_way_until_its_consumer_is_back() {
    let mut fixture = Fixture::new(false);
    fixture.state.limits.max_messages = 4;
    fixture.send("a", 4);
    assert_eq!(fixture.offer("a"), Err(OfferError::Full));
    fixture.now += STALLED_AFTER;
    assert_eq!(fixture.state.stalled_for(fixture.now), STALLED_AFTER);

    fixture.state.give_way(Some(u64::MAX));
    fixture.send("a", 2);
    assert_eq!(fixture.overflow(Overflow::DeadLettered), [0, 1]);
    let (_, bytes) = fixture.state.size();
    fixture.state.give_way(Some(bytes / 2));
    assert_eq!(fixture.overflow(Overflow::DeadLettered), [2, 3]);

    fixture.attach(SHARED_GROUP, 1, "", 0);
    fixture.send("a", 2);
    assert_eq!(fixture.offer("a"), Err(OfferError::Full));
}

#[test]
fn consumer_chooses_a_backoff_of_at_most_thirty_seconds() {
    let mut queue = Fixture::new(false);
    queue.send("a", 1);
    let consumer = queue.attach(SHARED_GROUP, 1, "", u64::MAX);
    assert_eq!(queue.receive(consumer), [0]);
    for (asked, granted) in [(7, 7), (u64::MAX, 30), (1, 1)] {
        let verdict = Verdict::RequeuedAfter(Duration::from_secs(asked));
        queue.settle(consumer, &[0], verdict);
        let due = queue.now + Duration::from_secs(granted);
        assert_eq!(queue.state.retry_due(queue.now), Some(due));
        assert!(queue.receive(consumer).is_empty());
        queue.now = due;
        queue.state.retry_due(due);
        assert_eq!(queue.receive(consumer), [0]);
    }
}

#[test]
fn consumer_is_stuck_if_it_holds_several_messages_or_only_requeues() {
    for (prefetch, verdict, expected) in [
        (1, None, None),
        (2, None, Some(false)),
        (u64::MAX, Some(Verdict::Done), None),
        (u64::MAX, Some(Verdict::Requeued), Some(true)),
    ] {
        let mut queue = Fixture::new(false);
        queue.send("a", 20);
        let consumer = queue.attach(SHARED_GROUP, 1, "", prefetch);
        queue.state.watch_progress(consumer, Some(key(1)));
        let held = queue.receive(consumer);
        let mut stuck = None;
        for seq in held.iter().cycle().take(5) {
            assert_eq!(stuck, None);
            if let Some(verdict) = verdict {
                queue.settle(consumer, &[*seq], verdict);
            }
            stuck = queue.state.find_stuck(queue.now);
            queue.now += STUCK_AFTER / 4;
        }
        let found = stuck.map(|stuck| (stuck.peer, stuck.is_requeuing));
        assert_eq!(
            found,
            expected.map(|is_requeuing| (Some(key(1)), is_requeuing))
        );
        queue.settle(consumer, &held[held.len() - 1..], Verdict::Done);
        assert_eq!(queue.state.find_stuck(queue.now), None);
    }
}

#[test]
fn batch_ends_before_the_message_that_would_exceed_its_size() {
    let mut fixture = Fixture::new(true);
    let group = fixture.register(1, "till", "");
    let consumer = fixture.attach(group, 1, "", 10);
    fixture.send("a", 3);
    let size = fixture.state.totals(fixture.now).bytes / 3;
    for max_bytes in [size + 1, 1] {
        let Work::Deliver(batch, _) = fixture.state.take_work(consumer, max_bytes) else {
            panic!("no batch of {max_bytes} bytes");
        };
        assert_eq!(batch.len(), 1);
    }
}
