//! Tests of the outbound queue's limits and overflow policies.

use weida_engine::Principal;
use weida_engine::access::account::Accounts;
use weida_engine::metrics::{LossCause, MESSAGES_LOST, MetricsScope};
use weida_engine::store::StoreSpace;

use super::*;
use crate::broker::quota::Quota;
use crate::broker::router::test_message;
use crate::broker::session::SharedBudget;
use crate::broker::session::message::{ContentLocation, Message};
use crate::broker::session::{FREE_BYTES, Journal, MemoryBudget};

fn outbound(limits: QueueLimits) -> (OutboundQueue, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let reservation = MemoryBudget::new(1 << 30).queue_reservation();
    let persister = Persister::default();
    let outbound = OutboundQueue::new(limits, Arc::clone(&metrics), reservation, persister);
    (outbound, metrics)
}

fn copy(qos: QoS, topic: &str) -> MessageCopy {
    MessageCopy::new(test_message(topic), qos)
}

fn push(outbound: &mut OutboundQueue, qos: QoS, topic: &str) -> EnqueueResult {
    outbound.push(copy(qos, topic), None).enqueued
}

fn pull_topics(outbound: &mut OutboundQueue, window: usize) -> Vec<String> {
    let mut pulled = VecDeque::new();
    outbound.pull(
        PullLimits {
            bytes: usize::MAX,
            window,
        },
        &mut pulled,
    );
    pulled
        .iter()
        .map(|copy| copy.message.topic().as_str().to_owned())
        .collect()
}

#[test]
fn overflow_drops_and_counts_the_newest() {
    let limits = QueueLimits {
        messages: 1000,
        is_count_limited: true,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for at in 0..1000 {
        let pushed = push(&mut outbound, QoS::AtLeastOnce, &format!("t{at}"));
        assert_ne!(pushed, EnqueueResult::Dropped);
    }
    assert_eq!(
        push(&mut outbound, QoS::AtLeastOnce, "t1000"),
        EnqueueResult::Dropped
    );
    assert_eq!(metrics.queue_dropped(QueueFull::DropNewest).get(), 1);
    outbound.update_gauges();
    assert_eq!(metrics.queue_messages.get(), 1000);
    let pulled = pull_topics(&mut outbound, usize::MAX);
    assert_eq!(
        (pulled.len(), pulled[0].as_str(), pulled[999].as_str()),
        (1000, "t0", "t999")
    );
}

#[test]
fn drop_oldest_spares_in_flight_copies() {
    let limits = QueueLimits {
        messages: 3,
        is_count_limited: true,
        full: QueueFull::DropOldest,
        ..QueueLimits::default()
    };
    let (mut outbound, _) = outbound(limits);
    for topic in ["a", "b", "c"] {
        push(&mut outbound, QoS::AtLeastOnce, topic);
    }
    assert_eq!(pull_topics(&mut outbound, 1), ["a"]);
    push(&mut outbound, QoS::AtLeastOnce, "d");
    assert_eq!(pull_topics(&mut outbound, 9), ["c", "d"]);
    assert_eq!(
        push(&mut outbound, QoS::AtLeastOnce, "e"),
        EnqueueResult::Dropped
    );
}

#[test]
fn qos0_overflow_drops_the_oldest() {
    let limits = QueueLimits {
        write_buffer_bytes: 4096,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for at in 0..200 {
        push(&mut outbound, QoS::AtMostOnce, &format!("t{at}"));
    }
    assert!(outbound.qos0_bytes <= 4096);
    let pulled = pull_topics(&mut outbound, 0);
    assert_eq!(pulled.last().map(String::as_str), Some("t199"));
    assert_eq!(metrics.qos0_dropped.get(), 200 - pulled.len() as u64);
}

#[test]
fn exhausted_memory_budget_triggers_the_overflow_policy() {
    let long = |initial: &str| format!("{initial}{}", "-".repeat(20_000));
    for full in [
        QueueFull::DropNewest,
        QueueFull::DropOldest,
        QueueFull::EndSession,
        QueueFull::DropOldestQos0First,
        QueueFull::Block,
    ] {
        let limits = QueueLimits {
            full,
            ..QueueLimits::default()
        };
        let metrics = Arc::new(ListenerMetrics::default());
        // Two messages fit. A third would exceed half of the free budget.
        let budget = MemoryBudget::new(133_000);
        let mut outbound = OutboundQueue::new(
            limits,
            Arc::clone(&metrics),
            budget.queue_reservation(),
            Persister::default(),
        );
        let initials = |outbound: &mut OutboundQueue, window| -> String {
            pull_topics(outbound, window)
                .iter()
                .map(|topic| &topic[..1])
                .collect()
        };
        outbound.stall();
        push(&mut outbound, QoS::AtLeastOnce, &long("a"));
        push(&mut outbound, QoS::AtLeastOnce, &long("b"));
        let last = push(&mut outbound, QoS::AtLeastOnce, &long("c"));
        assert_eq!(metrics.queue_dropped(full).get(), 1);
        match full {
            QueueFull::DropNewest | QueueFull::Block => assert_eq!(last, EnqueueResult::Dropped),
            QueueFull::EndSession => assert_eq!(last, EnqueueResult::EndSession),
            QueueFull::DropOldest | QueueFull::DropOldestQos0First => {
                assert_eq!(initials(&mut outbound, 9), "bc");
            }
        }
        drop(outbound.close(LossCause::SubscriberLeft));
        outbound.client = ClientState::Online;
        outbound.is_closing = false;
        for initial in ["x", "y", "z"] {
            push(&mut outbound, QoS::AtMostOnce, &long(initial));
        }
        assert_eq!(metrics.qos0_dropped.get(), 1);
        assert_eq!(initials(&mut outbound, 0), "yz");
        let largest = crate::codec::Publish {
            payload: vec![0; 95_000].into(),
            ..Default::default()
        };
        let taken = budget
            .queue_reservation()
            .try_reserve(&Message::new(largest, Instant::now()), Reader::Absent);
        assert!(taken.is_some(), "the whole budget was released");
    }
}

#[test]
fn full_send_window_blocks_only_qos1() {
    let (mut outbound, _) = outbound(QueueLimits::default());
    let first = outbound.push(copy(QoS::AtLeastOnce, "one"), None);
    assert!(first.wake, "the first copy wakes the driver");
    let second = outbound.push(copy(QoS::AtMostOnce, "zero"), None);
    assert!(!second.wake, "the driver is already woken");
    assert_eq!(pull_topics(&mut outbound, 0), ["zero"]);
    assert!(!has_more(&outbound, 0));
    assert!(has_more(&outbound, 1));
    assert_eq!(pull_topics(&mut outbound, 1), ["one"]);
}

/// Returns whether another [`pull`](OutboundQueue::pull) with this window would return a copy.
fn has_more(outbound: &OutboundQueue, window: usize) -> bool {
    !outbound.qos0.is_empty() || (window > 0 && outbound.unsent.next_seq().is_some())
}

fn disconnect(outbound: &mut OutboundQueue) {
    let shared = outbound.on_disconnect(VecDeque::new(), VecDeque::new());
    assert!(shared.is_empty());
}

#[test]
fn offline_qos0_is_dropped_or_evicted_first() {
    let mut limits = QueueLimits {
        messages: 3,
        is_count_limited: true,
        full: QueueFull::DropOldestQos0First,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    disconnect(&mut outbound);
    let dropped = push(&mut outbound, QoS::AtMostOnce, "gone");
    assert_eq!(
        (dropped, metrics.qos0_offline.get()),
        (EnqueueResult::Dropped, 1)
    );
    limits.qos0_offline = true;
    let (mut outbound, metrics) = self::outbound(limits);
    disconnect(&mut outbound);
    for (qos, topic) in [
        (QoS::AtLeastOnce, "a"),
        (QoS::AtMostOnce, "0"),
        (QoS::AtLeastOnce, "b"),
        (QoS::ExactlyOnce, "c"),
        (QoS::AtLeastOnce, "d"),
    ] {
        push(&mut outbound, qos, topic);
    }
    assert_eq!(metrics.qos0_dropped.get(), 1);
    let policy = QueueFull::DropOldestQos0First;
    assert_eq!(metrics.queue_dropped(policy).get(), 1);
    outbound.on_connect();
    assert_eq!(pull_topics(&mut outbound, 9), ["b", "c", "d"]);
}

#[test]
fn in_flight_copies_survive_a_reconnect_in_order() {
    let (mut outbound, metrics) = outbound(QueueLimits::default());
    for topic in ["a", "b", "c", "d"] {
        push(&mut outbound, QoS::ExactlyOnce, topic);
    }
    let mut taken = VecDeque::new();
    let pull = PullLimits {
        bytes: usize::MAX,
        window: 3,
    };
    outbound.pull(pull, &mut taken);
    let sent = taken.pop_front().unwrap();
    let in_flight = VecDeque::from([InFlightCopy {
        packet_id: crate::state::OutboundWindow::packet_id(sent.seq),
        copy: sent,
        pubrec_received: true,
    }]);
    assert!(outbound.on_disconnect(in_flight, taken).is_empty());
    assert_eq!((metrics.sessions_offline.get(), outbound.unacked), (1, 4));
    let in_flight = outbound.on_connect();
    assert!(in_flight.len() == 1 && in_flight[0].pubrec_received);
    assert_eq!(pull_topics(&mut outbound, 9), ["b", "c", "d"]);
    assert_eq!(metrics.sessions_offline.get(), 0);
}

/// While the client is online, only the memory budget evicts QoS 0 copies; the queue limit does
/// not.
#[test]
fn exhausted_memory_budget_evicts_qos0_first() {
    let limits = QueueLimits {
        messages: 2,
        is_count_limited: true,
        full: QueueFull::DropOldestQos0First,
        ..QueueLimits::default()
    };
    let metrics = Arc::new(ListenerMetrics::default());
    // Two large messages fit.
    let budget = MemoryBudget::new(133_000);
    let reservation = budget.queue_reservation();
    let mut outbound = OutboundQueue::new(
        limits,
        Arc::clone(&metrics),
        reservation,
        Persister::default(),
    );
    let long = |initial: &str| format!("{initial}{}", "-".repeat(20_000));
    outbound.stall();
    push(&mut outbound, QoS::AtMostOnce, &long("x"));
    push(&mut outbound, QoS::AtLeastOnce, &long("a"));
    push(&mut outbound, QoS::AtLeastOnce, &long("b"));
    assert_eq!(metrics.qos0_dropped.get(), 1);
    outbound.update_gauges();
    assert_eq!(metrics.queue_messages.get(), 2);
    push(&mut outbound, QoS::AtMostOnce, "y");
    push(&mut outbound, QoS::AtLeastOnce, "c");
    assert_eq!(metrics.queue_dropped(limits.full).get(), 1);
    let left = pull_topics(&mut outbound, 9);
    let left: String = left.iter().map(|topic| &topic[..1]).collect();
    assert_eq!(left, "bcy");
}

#[test]
fn blocked_publishers_are_unblocked_in_order() {
    let limits = QueueLimits {
        messages: 2,
        is_count_limited: true,
        full: QueueFull::Block,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    let cx = std::task::Context::from_waker(std::task::Waker::noop());
    let cx = &mut { cx };
    let block = |outbound: &mut OutboundQueue, topic: &str| {
        let blocked_slot = BlockedPublishSlot::new();
        outbound.push(copy(QoS::AtLeastOnce, topic), Some(&blocked_slot));
        blocked_slot.into_inner()
    };
    let complete = |outbound: &mut OutboundQueue, topic| {
        outbound.complete(&[(copy(QoS::AtLeastOnce, topic), false)]);
    };
    assert!(block(&mut outbound, "a").is_none() && block(&mut outbound, "b").is_none());
    assert_eq!(pull_topics(&mut outbound, 9), ["a", "b"]);
    let c = block(&mut outbound, "c").unwrap();
    let d = block(&mut outbound, "d").unwrap();
    let without_slot = push(&mut outbound, QoS::AtLeastOnce, "e");
    assert_eq!(without_slot, EnqueueResult::Dropped);
    assert!(
        block(&mut outbound, "f").is_none(),
        "blocked copies are bounded by the queue limit"
    );
    assert!(c.poll_unblocked(cx).is_pending());
    complete(&mut outbound, "a");
    assert!(c.poll_unblocked(cx).is_ready() && d.poll_unblocked(cx).is_pending());
    assert_eq!(pull_topics(&mut outbound, 9), ["c"]);
    assert_eq!(d.abandon(), 1);
    let g = block(&mut outbound, "g").unwrap();
    complete(&mut outbound, "b");
    assert_eq!(pull_topics(&mut outbound, 9), ["g"]);
    assert!(g.poll_unblocked(cx).is_ready());
    assert_eq!(metrics.queue_dropped(QueueFull::Block).get(), 3);
}

#[test]
fn expired_messages_make_room() {
    use crate::codec::{Publish, TopicName};
    let limits = QueueLimits {
        messages: 3,
        is_count_limited: true,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    let start = Instant::now();
    let at = |topic: &str, secs: u64, expiry| {
        let mut publish = Publish {
            qos: QoS::AtLeastOnce,
            topic: TopicName::parse(topic).unwrap(),
            ..Publish::default()
        };
        publish.properties.message.message_expiry_secs = expiry;
        let now = start + std::time::Duration::from_secs(secs);
        MessageCopy {
            message: Arc::new(Message::new(publish, now)),
            ..copy(QoS::AtLeastOnce, topic)
        }
    };
    outbound.push(at("sent", 0, Some(5)), None);
    assert_eq!(pull_topics(&mut outbound, 1), ["sent"]);
    outbound.push(at("short", 0, Some(5)), None);
    outbound.push(at("long", 0, Some(50)), None);
    let early = outbound.push(at("early", 4, None), None);
    assert_eq!(early.enqueued, EnqueueResult::Dropped);
    let late = outbound.push(at("late", 5, None), None);
    assert_ne!(late.enqueued, EnqueueResult::Dropped);
    assert_eq!(pull_topics(&mut outbound, 9), ["long", "late"]);
    outbound.update_gauges();
    assert_eq!(
        (metrics.expired.get(), metrics.queue_messages.get()),
        (1, 3)
    );
}

#[test]
fn timeouts_and_the_end_of_a_session_count_as_losses() {
    let scope = Arc::new(MetricsScope::default());
    let metrics = Arc::new(ListenerMetrics::new(&scope));
    let reservation = MemoryBudget::new(1 << 30).queue_reservation();
    let limits = QueueLimits::default();
    let mut outbound = OutboundQueue::new(limits, metrics, reservation, Persister::default());
    let now = Instant::now();
    for topic in ["sent", "a", "b"] {
        push(&mut outbound, QoS::AtLeastOnce, topic);
    }
    assert_eq!(pull_topics(&mut outbound, 1), ["sent"]);
    let late = test_message("late").duplicate().expiring_by(Some(now));
    outbound.push(MessageCopy::new(Arc::new(late), QoS::AtLeastOnce), None);
    outbound.drop_expired(now);
    drop(outbound.close(LossCause::SessionEnded));
    let lost = |cause| scope.value(&MESSAGES_LOST, &[("cause", cause)]);
    assert_eq!(
        ["expired", "sender_expiry", "session_ended"].map(lost),
        [Some(1.0), Some(0.0), Some(2.0)]
    );
}

#[test]
fn unsent_qos0_copies_are_requeued_on_disconnect() {
    let limits = QueueLimits {
        qos0_offline: true,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for topic in ["a", "b", "c"] {
        push(&mut outbound, QoS::AtMostOnce, topic);
    }
    let mut taken = VecDeque::new();
    let pull = PullLimits {
        bytes: 1,
        window: 0,
    };
    outbound.pull(pull, &mut taken);
    assert_eq!(taken.len(), 1);
    assert!(outbound.on_disconnect(VecDeque::new(), taken).is_empty());
    outbound.on_connect();
    assert_eq!(pull_topics(&mut outbound, 0), ["a", "b", "c"]);
    assert_eq!(metrics.qos0_offline.get(), 0);
}

const QUEUE_ID: crate::broker::store::keys::QueueId =
    crate::broker::store::keys::QueueId::Session(crate::broker::store::keys::StoredKey([1; 16]));

/// Returns a durable queue whose copies commit immediately.
fn durable_queue(limits: QueueLimits) -> (OutboundQueue, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let persister = Persister::new(
        Arc::new(crate::broker::session::NoopJournal),
        Some(QUEUE_ID),
    );
    let reservation = MemoryBudget::new(1 << 30).queue_reservation();
    let outbound = OutboundQueue::new(limits, Arc::clone(&metrics), reservation, persister);
    (outbound, metrics)
}

/// Returns a stored copy whose topic is its sequence number.
fn stored_copy(seq: u64) -> MessageCopy {
    let copy = copy(QoS::AtLeastOnce, &seq.to_string());
    copy.message.store_as(|| ContentLocation::Inline);
    MessageCopy {
        seq,
        queue_id: Some(QUEUE_ID),
        stored_seq: seq,
        ..copy
    }
}

#[test]
fn long_queue_spills_its_middle_to_the_store() {
    let limits = QueueLimits {
        messages: 300,
        is_count_limited: true,
        full: QueueFull::DropOldest,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = durable_queue(limits);
    disconnect(&mut outbound);
    for seq in 0..310 {
        outbound.push(stored_copy(seq), None);
    }
    assert_eq!(outbound.unsent.sizes(), [4, 296, 0]);
    outbound.on_connect();
    let pulled = pull_topics(&mut outbound, usize::MAX);
    assert_eq!((pulled.len(), pulled[0].as_str()), (4, "10"));
    let (range, _memory) = outbound.start_load().unwrap();
    assert_eq!(range, 14..=77);
    assert!(outbound.start_load().is_none(), "a read is in progress");
    // One row is corrupt and one message is no longer authorized.
    let read = range
        .clone()
        .filter(|seq| *seq != 20)
        .map(stored_copy)
        .collect();
    outbound.finish_load(*range.end(), read, |copy| copy.seq != 30);
    let pulled = pull_topics(&mut outbound, usize::MAX);
    let rest = range.filter(|seq| ![20, 30].contains(seq));
    assert_eq!(pulled, rest.map(|seq| seq.to_string()).collect::<Vec<_>>());
    assert_eq!(metrics.queue_dropped(limits.full).get(), 12);
    outbound.update_gauges();
    assert_eq!(metrics.queue_messages.get(), 298);
}

#[test]
fn spilling_during_a_read_preserves_order() {
    let (mut outbound, metrics) = durable_queue(QueueLimits::default());
    disconnect(&mut outbound);
    for seq in 0..200 {
        outbound.push(stored_copy(seq), None);
    }
    outbound.on_connect();
    let mut pulled = Vec::new();
    // Alternate the window so that `front` has varying lengths during the reads.
    for window in [40, 10].into_iter().cycle() {
        if pulled.len() == 200 {
            break;
        }
        pulled.extend(pull_topics(&mut outbound, window));
        let range = outbound.start_load();
        while outbound.spill_one() {}
        if let Some((range, _memory)) = range {
            let read = range.clone().map(stored_copy).collect();
            outbound.finish_load(*range.end(), read, |_| true);
        }
    }
    let all: Vec<_> = (0..200).map(|seq| seq.to_string()).collect();
    assert_eq!(pulled, all);
    outbound.update_gauges();
    assert_eq!(metrics.queue_messages.get(), 200, "none is lost");
}

/// A journal whose store holds only the queues that `metrics` counts.
#[derive(Debug)]
struct SizedJournal {
    metrics: Arc<ListenerMetrics>,
    max_bytes: u64,
}

impl Journal for SizedJournal {
    fn space(&self) -> Option<StoreSpace> {
        Some(StoreSpace {
            bytes: self.metrics.queue_bytes.get(),
            max_bytes: self.max_bytes,
            available_disk_bytes: u64::MAX,
        })
    }
}

/// Returns the stored queues of absent clients that share the memory and a store.
fn absent_queues<const N: usize>(memory_bytes: usize, max_bytes: u64) -> [OutboundQueue; N] {
    let accounts = Arc::<Accounts>::default();
    accounts.set_max_memory(memory_bytes);
    let budget = SharedBudget::new(Quota::with_limit(memory_bytes), Default::default());
    let budget = budget.for_login(accounts.get(&Principal::anonymous()));
    let journal = Arc::new(SizedJournal {
        metrics: Arc::default(),
        max_bytes,
    });
    [(); N].map(|()| {
        let persister = Persister::new(Arc::<SizedJournal>::clone(&journal), Some(QUEUE_ID));
        let metrics = Arc::clone(&journal.metrics);
        let mut queue = OutboundQueue::new(
            QueueLimits::default(),
            metrics,
            budget.queue_reservation(),
            persister,
        );
        disconnect(&mut queue);
        queue
    })
}

/// Fills a queue and returns its length.
fn fill(queue: &mut OutboundQueue) -> usize {
    while queue.push(stored_copy(0), None).enqueued != EnqueueResult::Dropped {}
    queue.unacked
}

#[test]
fn backlogs_of_others_leave_an_absent_client_a_short_queue() {
    let [mut queue] = absent_queues(256 << 20, 10_000_000);
    // A full spool leaves the margin.
    queue.metrics.queue_bytes.add(9_200_000);
    assert!(fill(&mut queue) > 1000);
}

#[test]
fn full_account_drops_only_as_much_as_the_new_message_needs() {
    let [mut queue] = absent_queues(256 << 20, 1_000_000_000);
    queue.limits.full = QueueFull::DropOldest;
    for _ in 0..900 {
        queue.push(stored_copy(0), None);
    }
    // The login's other queues have used its share.
    queue.metrics.queue_bytes.add(920_000_000);
    let account = Arc::clone(queue.reservation.budget().account());
    let _others = account.charge(weida_engine::access::account::Resource::Store, 920_000_000);
    queue.push(stored_copy(0), None);
    assert_eq!(queue.metrics.queue_dropped(QueueFull::DropOldest).get(), 1);
    assert_eq!(queue.unacked, 900);
}

#[test]
fn stored_queue_has_only_a_configured_size_limit() {
    let [mut queue] = absent_queues(256 << 20, 100 << 20);
    let large = || {
        let copy = copy(QoS::AtLeastOnce, &"t".repeat(60_000));
        copy.message.store_as(|| ContentLocation::Inline);
        copy
    };
    queue.limits.is_size_limited = true;
    while queue.push(large(), None).enqueued != EnqueueResult::Dropped {}
    assert_eq!(queue.unacked, (8 << 20) / large().message.cost());
    assert_eq!(queue.take_shortage(), None);

    queue.limits.is_size_limited = false;
    while queue.push(large(), None).enqueued != EnqueueResult::Dropped {}
    assert_eq!(queue.unacked_bytes >> 20, 83, "its share of the store");
    assert_eq!(queue.take_shortage().unwrap().0, Shortage::Store);
}

#[test]
fn copies_that_were_sent_return_to_the_store_and_are_not_evicted() {
    let (mut outbound, _) = durable_queue(QueueLimits {
        messages: 5,
        is_count_limited: true,
        full: QueueFull::DropOldest,
        ..QueueLimits::default()
    });
    let large = |seq| {
        let copy = copy(QoS::AtLeastOnce, &"t".repeat(5000));
        copy.message.store_as(|| ContentLocation::Inline);
        MessageCopy { seq, ..copy }
    };
    let pull = |outbound: &mut OutboundQueue, window| {
        let mut pulled = VecDeque::new();
        let bytes = usize::MAX;
        outbound.pull(PullLimits { bytes, window }, &mut pulled);
        pulled
    };
    for seq in 0..5 {
        outbound.push(large(seq), None);
    }
    let sent = pull(&mut outbound, 3).into_iter().map(|copy| InFlightCopy {
        packet_id: crate::state::OutboundWindow::packet_id(copy.seq),
        copy,
        pubrec_received: false,
    });
    let mut sent = VecDeque::from_iter(sent);
    outbound.spill_in_flight(&mut sent[1]);
    assert!(outbound.on_disconnect(sent, VecDeque::new()).is_empty());
    assert_eq!(outbound.reservation.referenced, 0);
    assert_eq!(outbound.first_unsent_seq(), 3);

    outbound.push(large(5), None);
    outbound.on_connect();
    let (range, _memory) = outbound.start_load().unwrap();
    outbound.finish_load(*range.end(), range.map(large).collect(), |_| true);
    let pulled = pull(&mut outbound, 9);
    let pulled = Vec::from_iter(pulled.iter().map(|copy| (copy.seq, copy.is_resend)));
    assert_eq!(
        pulled,
        [(0, true), (1, true), (2, true), (4, false), (5, false)]
    );
}

#[test]
fn absent_client_leaves_memory_and_store_to_the_others() {
    for (memory_bytes, store_bytes) in [(4 << 20, 1 << 30), (1 << 30, 1 << 20)] {
        let [mut first, mut second] = absent_queues(memory_bytes, store_bytes);
        let alone = fill(&mut first);
        assert!((10_000..14_000).contains(&alone), "{alone}");
        let beside = fill(&mut second);
        assert!((300..5000).contains(&beside), "{beside}");
        drop(first.close(LossCause::SubscriberLeft));
        assert_eq!(fill(&mut second), alone);
    }
}

#[test]
fn absent_client_gives_up_its_oldest_messages() {
    let [mut queue] = absent_queues(4 << 20, 1 << 30);
    let length = fill(&mut queue) as u64;
    let held = queue.held(Shortage::Memory);
    assert_eq!(queue.give_way(Shortage::Memory, held / length * 100), 100);
    assert_eq!(queue.first_unsent_seq(), 100);
    queue.on_connect();
    assert_eq!(queue.give_way(Shortage::Memory, held), 0);
}

#[test]
fn burst_for_an_absent_client_stays_in_memory_only_until_it_is_written() {
    let [mut queue] = absent_queues(4 << 20, 1 << 30);
    let topic = "t".repeat(10_000);
    for _ in 0..150 {
        let pushed = push(&mut queue, QoS::AtLeastOnce, &topic);
        assert_ne!(pushed, EnqueueResult::Dropped);
    }
    let beyond_its_share = push(&mut queue, QoS::AtLeastOnce, &topic);
    assert_eq!(beyond_its_share, EnqueueResult::AwaitsStore);
    for copy in queue.unsent.in_memory() {
        copy.message.store_as(|| ContentLocation::Inline);
    }
    queue.push(stored_copy(151), None);
    assert!(queue.reservation.referenced <= FREE_BYTES);
}
