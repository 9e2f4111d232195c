//! Simulates a stream source against a model of nats-server, with seeded random faults.
//!
//! The first delivery of each message must reach the route in stream order, and all messages must
//! be acknowledged once the faults stop. [`Source`] makes the same calls as the real consumer
//! session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::Instant;

use super::{ConsumerState, Recovery};
use crate::state::{AckKind, AckSubject, PendingAcks, PullOptions, PullTracker};

const SEEDS: u64 = 1000;
const STEP: Duration = Duration::from_millis(100);
const ACK_WAIT: Duration = Duration::from_secs(3);
const FAULTY_STEPS: u32 = 300;
const MAX_STEPS: u32 = FAULTY_STEPS + 1200;

/// The part of a consumer that the server writes to disk, some time after it has changed.
#[derive(Clone, Default)]
struct PersistedConsumer {
    last: u64,
    /// The expiry and delivery count of each unacknowledged message.
    pending: BTreeMap<u64, (Instant, u64)>,
}

#[derive(Default)]
struct Server {
    /// The messages by sequence. Each has a unique, increasing timestamp.
    stream: Vec<u64>,
    consumer: PersistedConsumer,
    flushed: PersistedConsumer,
    redeliveries: BTreeSet<u64>,
    /// The number of messages that open pull requests wait for.
    credit: u32,
}

/// The data in transit. The queues are independent, because each has its own subscription.
#[derive(Default)]
struct Link {
    acks: VecDeque<(u64, AckKind)>,
    confirmations: VecDeque<u64>,
    deliveries: VecDeque<AckSubject>,
}

impl Server {
    fn state(&self) -> ConsumerState {
        let PersistedConsumer { last, pending } = &self.consumer;
        ConsumerState {
            undelivered: 0,
            ack_floor: pending.keys().next().map_or(*last, |seq| seq - 1),
            last_stream_seq: *last,
            ack_pending: pending.len() as u64,
            ..ConsumerState::default()
        }
    }

    fn run(&mut self, link: &mut Link, rng: &mut StdRng, now: Instant) {
        let PersistedConsumer { last, pending } = &mut self.consumer;
        for (seq, kind) in take_some(&mut link.acks, rng) {
            match (kind, pending.get_mut(&seq)) {
                (AckKind::Progress, Some((expiry, _))) => *expiry = now + ACK_WAIT,
                (AckKind::Nak, Some(_)) => self.redeliveries.extend([seq]),
                // NATS 2.10 and later do not confirm the acknowledgement of a message that they
                // have not delivered.
                (AckKind::Ack, _) if seq <= *last => {
                    pending.remove(&seq);
                    self.redeliveries.remove(&seq);
                    link.confirmations.push_back(seq);
                }
                _ => {}
            }
        }
        let expired = pending.iter().filter(|(_, (expiry, _))| *expiry <= now);
        self.redeliveries.extend(expired.map(|(seq, _)| *seq));
        while self.credit > 0 {
            let seq = self.redeliveries.pop_first().unwrap_or(*last + 1);
            let Some(timestamp) = self.stream.get(usize::try_from(seq - 1).unwrap()) else {
                break;
            };
            let delivered = pending.get(&seq).map_or(1, |(_, count)| count + 1);
            pending.insert(seq, (now + ACK_WAIT, delivered));
            *last = seq.max(*last);
            self.credit -= 1;
            let subject = format!("$JS.ACK.S.C.{delivered}.{seq}.1.{timestamp}.0");
            link.deliveries
                .push_back(AckSubject::parse(&subject).unwrap());
        }
    }
}

/// Removes all of a queue, or sometimes only its first half.
fn take_some<T>(queue: &mut VecDeque<T>, rng: &mut StdRng) -> Vec<T> {
    let count = queue.len() / if rng.random_bool(0.3) { 2 } else { 1 };
    queue.drain(..count).collect()
}

/// The state of one gateway process.
#[derive(Default)]
struct Source {
    pending: PendingAcks,
    /// The sequence and timestamp of each message that has not been passed to the route yet.
    received: Vec<(u64, u64)>,
    /// The sequences that the route has not finished.
    routed: Vec<u64>,
    pull: Option<PullTracker>,
    recovery: Option<Recovery>,
}

struct Simulation {
    rng: StdRng,
    now: Instant,
    in_flight: u32,
    server: Server,
    link: Link,
    source: Source,
    progress_at: Instant,
    /// Until this time, the route is suspended and the source keeps the messages that it holds.
    suspended_until: Instant,
    /// Until this time, the destination completes no messages.
    blocked_until: Instant,
    /// The timestamps of the messages that have reached a route.
    offered: BTreeSet<u64>,
}

impl Simulation {
    fn disconnect(&mut self) {
        self.link = Link::default();
        self.server.credit = 0;
        self.source.pull = None;
    }

    fn inject_fault(&mut self) {
        let duration = Duration::from_millis(self.rng.random_range(0..8000));
        match self.rng.random_range(0..9) {
            0 => self.disconnect(),
            1 => {
                self.disconnect();
                self.source = Source::default();
            }
            kind @ 2..=4 => {
                self.disconnect();
                self.now += duration / 2;
                self.server.consumer = self.server.flushed.clone();
                self.server.redeliveries.clear();
                if kind == 4 {
                    // A power failure also loses messages, whose sequences are then used again.
                    let retained = usize::try_from(self.server.consumer.last).unwrap();
                    self.server.stream.truncate(retained);
                }
            }
            // The connection or the process stalls.
            5 => self.now += duration,
            6 => self.suspended_until = self.now + duration,
            7 => self.blocked_until = self.now + duration,
            _ => {
                // An orderly restart returns the messages.
                let held = self
                    .source
                    .pending
                    .unacked()
                    .map(|message| message.stream_seq);
                let pending = &self.server.consumer.pending;
                self.server
                    .redeliveries
                    .extend(held.filter(|seq| pending.contains_key(seq)));
                self.disconnect();
                self.source = Source::default();
            }
        }
    }

    fn connect(&mut self) {
        let source = &mut self.source;
        let state = self.server.state();
        source
            .pending
            .reconnected(state.last_stream_seq, &mut source.received);
        source.recovery = Recovery::start(&state, &source.pending, ACK_WAIT, self.now);
        source.pull = Some(PullTracker::new(PullOptions::new(4), self.now));
        if self.rng.random_bool(0.3) {
            // The source requests immediate redelivery of the missing messages.
            let pending = self.server.consumer.pending.keys();
            self.server
                .redeliveries
                .extend(pending.filter(|seq| !source.pending.contains(**seq)));
        }
    }

    fn exchange_acks(&mut self) {
        let Source {
            pending, routed, ..
        } = &mut self.source;
        let is_flowing = self.blocked_until <= self.now;
        for seq in routed.extract_if(.., |_| is_flowing && self.rng.random_bool(0.5)) {
            pending.acknowledge(seq, AckKind::Ack);
        }
        for seq in take_some(&mut self.link.confirmations, &mut self.rng) {
            pending.confirm(seq);
        }
        pending.expire(self.now);
        while let Some((seq, _, kind)) = pending.next_ack(self.now + Duration::from_secs(5)) {
            self.link.acks.push_back((seq, kind));
        }
        if self.progress_at <= self.now {
            self.progress_at = self.now + ACK_WAIT / 3;
            let held = pending
                .unacked()
                .map(|message| (message.stream_seq, AckKind::Progress));
            self.link.acks.extend(held);
        }
    }

    fn receive_and_pull(&mut self, seed: u64) {
        let source = &mut self.source;
        let now = self.now;
        let pull = source.pull.as_mut().unwrap();
        for ack_subject in take_some(&mut self.link.deliveries, &mut self.rng) {
            if source.pending.conflicts_with(&ack_subject) {
                self.disconnect();
                self.source = Source::default();
                return;
            }
            pull.on_message(now);
            let seq = ack_subject.stream_seq;
            let timestamp = ack_subject.timestamp;
            let is_new = source.pending.insert(ack_subject);
            source.received.extend(is_new.then_some((seq, timestamp)));
            if let Some(recovery) = &mut source.recovery {
                recovery.on_message(seq, is_new);
            }
        }
        source.recovery.take_if(|recovery| {
            recovery.check_at <= now && recovery.check(&self.server.state(), &source.pending, now)
        });
        if source.recovery.is_none() {
            source.received.sort_unstable();
            for (seq, timestamp) in source.received.drain(..) {
                let mut earlier = self
                    .server
                    .stream
                    .iter()
                    .take_while(|other| **other < timestamp);
                if let Some(skipped) = earlier.find(|other| !self.offered.contains(other)) {
                    panic!("seed {seed}: message {timestamp} overtook {skipped}");
                }
                self.offered.insert(timestamp);
                source.routed.push(seq);
            }
        }
        let capacity = match &mut source.recovery {
            _ if now < self.suspended_until => 0,
            Some(recovery) => recovery.pull_count(&source.pending, self.in_flight, now),
            None => source.pending.capacity(self.in_flight),
        };
        while let Some(request) = pull.next_request(capacity, now) {
            self.server.credit += request.messages;
        }
    }
}

fn simulate(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let now = Instant::now();
    let mut simulation = Simulation {
        in_flight: rng.random_range(1..16),
        rng,
        now,
        server: Server::default(),
        link: Link::default(),
        source: Source::default(),
        progress_at: now,
        suspended_until: now,
        blocked_until: now,
        offered: BTreeSet::new(),
    };
    let mut next_fault = 0;
    for step in 0..MAX_STEPS {
        let Simulation { server, rng, .. } = &mut simulation;
        if step < FAULTY_STEPS && rng.random_bool(0.3) {
            server.stream.push(u64::from(step) + 1);
        }
        if rng.random_bool(0.1) {
            server.flushed = server.consumer.clone();
        }
        if step < FAULTY_STEPS && step == next_fault {
            next_fault += rng.random_range(2..30);
            simulation.inject_fault();
        }
        simulation.now += STEP;
        if simulation.source.pull.is_none() {
            simulation.connect();
        }
        simulation.exchange_acks();
        simulation.receive_and_pull(seed);
        let Simulation {
            server,
            link,
            rng,
            now,
            offered,
            ..
        } = &mut simulation;
        server.run(link, rng, *now);
        if step >= FAULTY_STEPS
            && server.consumer.pending.is_empty()
            && server
                .stream
                .iter()
                .all(|message| offered.contains(message))
        {
            return;
        }
    }
    panic!("seed {seed}: messages were lost, or the source has stalled");
}

#[test]
fn first_copies_keep_the_stream_order_under_faults() {
    for seed in 0..SEEDS {
        simulate(seed);
    }
}
