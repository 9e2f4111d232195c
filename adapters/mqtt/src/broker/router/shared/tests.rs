//! Tests of shared subscription dispatch, without sockets.

use std::time::Duration;

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::task::{Wake, Waker};

use tokio_util::sync::CancellationToken;
use weida_engine::adapter::Process;
use weida_engine::metrics::LossCause;
use weida_engine::{MemoryStore, Store};

use super::*;
use crate::broker::router::tests::{publish, router_with, session, share_settings, subscribe};
use crate::broker::router::{PublishContext, Router, test_message};
use crate::broker::session::Reader;
use crate::broker::session::stored_key::QueueId;
use crate::broker::session::{
    MessageCopy, Persister, PullLimits, ReceiverLimits, return_to_groups,
};
use crate::broker::store::keys::Table;
use crate::broker::store::lease_listeners;
use crate::codec::{QoS, Version};

const QOS1: QoS = QoS::AtLeastOnce;

/// Adds a member with a send window of `window`.
fn member(router: &Router, id: &str, window: usize) -> Arc<Session> {
    let session = session(id);
    set_receiver(&session, window, 10_000);
    subscribe(router, &session, "$share/g/t/#", QOS1, None);
    session
}

/// Pulls the session's queued topics without acknowledging them.
fn sent(session: &Session) -> Vec<String> {
    let mut copies = VecDeque::new();
    let bytes = usize::MAX;
    let window = usize::MAX;
    session
        .outbound()
        .pull(PullLimits { bytes, window }, &mut copies);
    let topics = copies
        .iter()
        .map(|copy| copy.message.topic().as_str()[2..].to_owned());
    topics.collect()
}

fn send(router: &Router, topics: impl IntoIterator<Item = u32>) {
    for topic in topics {
        let result = publish(router, &format!("t/{topic}"), QOS1, None);
        assert_eq!(result.matched, 1, "{topic}");
    }
}

#[test]
fn each_strategy_chooses_one_member() {
    let shares = |strategy| {
        let router = router_with(strategy, &Arc::default());
        let members = ["a", "b", "c"].map(|id| member(&router, id, 1000));
        send(&router, (0..30).map(|at| at % 10));
        members.map(|member| sent(&member))
    };
    let counts = |strategy| {
        let mut counts = shares(strategy).map(|sent| sent.len());
        counts.sort_unstable();
        counts
    };
    assert_eq!(counts(ShareStrategy::RoundRobin), [10, 10, 10]);
    assert_eq!(counts(ShareStrategy::LeastInflight), [10, 10, 10]);
    assert_eq!(counts(ShareStrategy::Sticky), [0, 0, 30]);
    assert_eq!(counts(ShareStrategy::HashClient), [0, 0, 30]);
    assert_eq!(counts(ShareStrategy::Random).iter().sum::<usize>(), 30);
    for sent in shares(ShareStrategy::HashTopic) {
        for topic in &sent {
            let same = sent.iter().filter(|other| *other == topic).count();
            assert_eq!(same, 3, "each topic goes to one member");
        }
    }
}

#[test]
fn queued_message_goes_to_the_first_member_with_window_space() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::RoundRobin, &metrics);
    let slow = member(&router, "slow", 1);
    let fast = member(&router, "fast", 2);
    send(&router, 0..6);
    assert_eq!(
        (sent(&slow), sent(&fast)),
        (vec!["0".into()], vec!["1".into(), "2".into()])
    );
    assert_eq!(metrics.share_messages.get(), 3);
    slow.shares().pull(&slow);
    assert!(sent(&slow).is_empty(), "its window is full");
    let done = MessageCopy::new(test_message("t/1"), QOS1);
    fast.outbound().complete(&[(done, false)]);
    fast.shares().pull(&fast);
    assert_eq!(sent(&fast), ["3"]);
    send(&router, [6]);
    assert_eq!(metrics.share_messages.get(), 3);
    let late = member(&router, "late", 9);
    late.shares().pull(&late);
    assert_eq!(sent(&late), ["4", "5", "6"]);
    assert_eq!(metrics.share_messages.get(), 0);
}

#[test]
fn publish_that_races_with_the_last_member_leaving_finds_no_member() {
    let router = router_with(ShareStrategy::RoundRobin, &Arc::default());
    let leaving = member(&router, "leaves", 1);
    // The publisher has found the group before the member leaves.
    let group = router.stored_shares().into_values().next().unwrap();
    let filter = router.shares.groups.lock().keys().next().cloned().unwrap();
    router.shares.leave(&filter, &leaving);
    let dispatched = group.dispatch(&test_message("t/1"), &PublishContext::default());
    let (dispatch, _) = dispatched.unwrap();
    assert_eq!(dispatch, Dispatch::NoMember);
}

#[test]
fn unacknowledged_messages_return_to_the_group_in_order() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    let leaving = member(&router, "gone", 3);
    let other = member(&router, "other", 2);
    send(&router, 0..6);
    assert_eq!(sent(&other), ["3", "4"]);
    router.unsubscribe(&leaving, [&b"$share/g/t/#"[..]]);
    return_to_groups(
        leaving
            .outbound()
            .close(LossCause::SubscriberLeft)
            .into_reassigned(),
    );
    assert_eq!(metrics.share_messages.get(), 4);
    let late = member(&router, "late", 9);
    late.shares().pull(&late);
    assert_eq!(sent(&late), ["0", "1", "2", "5"]);
    router.unsubscribe(&late, [&b"$share/g/t/#"[..]]);
    return_to_groups(
        late.outbound()
            .close(LossCause::SubscriberLeft)
            .into_reassigned(),
    );
    send(&router, [7]);
    router.unsubscribe(&other, [&b"$share/g/t/#"[..]]);
    assert_eq!(
        metrics.share_messages.get(),
        0,
        "the group has no members left"
    );
    assert_eq!(metrics.queue_dropped(QueueLimits::default().full).get(), 1);
    assert_eq!(publish(&router, "t/8", QOS1, None).matched, 0);
}

fn set_receiver(session: &Session, window: usize, max_packet_bytes: usize) {
    session.outbound().set_receiver(ReceiverLimits {
        window,
        version: Version::V5,
        max_packet_bytes,
    });
}

#[test]
fn oversized_message_goes_to_another_member_or_is_dropped() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    let small = member(&router, "small", 9);
    let large = member(&router, "large", 9);
    // `t/1` at QoS 1 is a packet of 10 bytes.
    set_receiver(&small, 9, 9);
    send(&router, [1]);
    assert_eq!((sent(&small).len(), sent(&large).len()), (0, 1));
    set_receiver(&large, 9, 9);
    send(&router, [2]);
    assert_eq!(metrics.too_large_for_peer.get(), 1);
    assert_eq!(metrics.share_messages.get(), 0);
    set_receiver(&small, 9, 10);
    send(&router, [3]);
    assert_eq!(sent(&small), ["3"], "the packet is exactly at the limit");
}

#[test]
fn ineligible_message_does_not_block_a_member() {
    let router = router_with(ShareStrategy::RoundRobin, &Arc::default());
    let large = member(&router, "large", 1);
    let small = member(&router, "small", 9);
    set_receiver(&small, 9, 9);
    send(&router, [1, 2]);
    assert_eq!(sent(&large), ["1"]);
    let wake_flag = Arc::new(WakeFlag::default());
    small.waker().register(&Waker::from(Arc::clone(&wake_flag)));
    publish(&router, "t/", QOS1, None);
    assert!(wake_flag.0.load(Ordering::Relaxed));
    small.shares().pull(&small);
    assert_eq!(sent(&small), [""]);
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn members_and_messages_are_bounded() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    let full = member(&router, "full", 0);
    send(&router, 0..1001);
    assert_eq!(metrics.share_messages.get(), 1000);
    assert_eq!(metrics.queue_dropped(QueueLimits::default().full).get(), 1);
    let filter = TopicFilter::parse("$share/other/t").unwrap();
    let subscription = Subscription {
        session: Arc::clone(&full),
        options: crate::codec::SubscribeOptions::new(QOS1),
        id: None,
        filtered: false,
    };
    assert_eq!(
        router.subscribe(&filter, subscription, 1),
        Err(TooManySubscriptions)
    );
}

#[test]
fn exhausted_member_budget_loses_no_message() {
    use crate::broker::session::{MemoryBudget, OutboundQueue, Persister};
    use crate::config::QueueLimits;
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    // With a tiny memory budget, a queue fills up long before its window does.
    let budget = MemoryBudget::new(1);
    let member = |id: &str| {
        let limits = QueueLimits::default();
        let outbound = OutboundQueue::new(
            limits,
            Arc::default(),
            budget.queue_reservation(),
            Persister::default(),
        );
        let session = Session::for_test(id, outbound);
        set_receiver(&session, 1000, 10_000);
        subscribe(&router, &session, "$share/g/t/#", QOS1, None);
        session
    };
    let members = ["a", "b"].map(member);
    send(&router, 0..500);
    let waiting = metrics.share_messages.get();
    assert!((1..500).contains(&waiting), "{waiting}");
    let mut received = Vec::new();
    for _ in 0..20 {
        for member in &members {
            member.shares().pull(member);
            let topics = sent(member);
            for topic in &topics {
                let done = MessageCopy::new(test_message(&format!("t/{topic}")), QOS1);
                member.outbound().complete(&[(done, false)]);
            }
            received.extend(topics);
        }
    }
    received.sort_by_key(|topic| topic.parse::<u32>().unwrap());
    let expected: Vec<_> = (0..500).map(|topic| topic.to_string()).collect();
    assert_eq!(received, expected);
}

/// The group is removed and recreated before the deletion is written.
#[tokio::test(start_paused = true)]
async fn recreated_group_leaves_no_stale_rows() {
    let store = Arc::new(MemoryStore::new(100, 1 << 20));
    let shared = Arc::clone(&store) as Arc<dyn Store>;
    let mut cx = weida_engine::MemoryRouteTable::new().context();
    cx.process = Arc::new(Process {
        store: Some(shared),
        ..Process::default()
    });
    let (stored, _lease) = lease_listeners(&cx).await.unwrap().unwrap();
    let writer = stored.writer;
    let bodies = stored.bodies;
    let journal = Arc::clone(&writer) as Arc<dyn Journal>;
    let settings = share_settings(
        ShareStrategy::default(),
        &Arc::default(),
        Arc::clone(&journal),
    );
    let queue_id = QueueId::Shared(StoredKey([7; 16]));
    let queue = || {
        ShareQueue::new(
            "$share/g/t",
            &settings,
            Persister::new(Arc::clone(&journal), Some(queue_id)),
        )
    };
    let stop = CancellationToken::new();
    let use_queues = async {
        let rows = async || store.scan(Table::Group.all(), 9).await.unwrap().len();
        let mut old = queue();
        old.push_back(
            MessageCopy::new(test_message("old"), QOS1),
            true,
            Reader::Absent,
        );
        while rows().await == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for mut queue in [old, queue()] {
            if queue.is_empty() {
                queue.push_back(
                    MessageCopy::new(test_message("new"), QOS1),
                    true,
                    Reader::Absent,
                );
            }
            let copy = queue.pop_front().unwrap();
            queue.discard(copy);
        }
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(bodies, stop.clone()), use_queues);
    written.unwrap();
    let rows = store.scan(Table::Group.all(), 9).await.unwrap();
    assert!(rows.is_empty(), "{rows:?}");
}
