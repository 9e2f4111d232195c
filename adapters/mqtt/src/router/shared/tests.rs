//! Who takes what, and where it waits, without a socket. [mqtt 5.5]

use std::collections::VecDeque;
use std::task::{Wake, Waker};

use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::Process;
use weida_bridge::{MemoryStore, Store};

use super::*;
use crate::codec::{QoS, Version};
use crate::router::tests::{publish, router_with, session, share_terms, subscribe};
use crate::router::{Router, test_message};
use crate::session::{Keeper, Pull, Reader};
use crate::store::keys::{Lane, Table};
use crate::store::lease_listeners;

const QOS1: QoS = QoS::AtLeastOnce;

/// A member whose client takes `window` messages at once.
fn member(router: &Router, id: &str, window: usize) -> Arc<Session> {
    let session = session(id);
    read_by(&session, window, 10_000);
    subscribe(router, &session, "$share/g/t/#", QOS1, None);
    session
}

/// Topics that a client is sent now; nothing of them is acknowledged.
fn sent(session: &Session) -> Vec<String> {
    let mut copies = VecDeque::new();
    let (bytes, window) = (usize::MAX, usize::MAX);
    session.outbound().pull(Pull { bytes, window }, &mut copies);
    let topics = copies
        .iter()
        .map(|copy| copy.message.topic().as_str()[2..].to_owned());
    topics.collect()
}

fn send(router: &Router, topics: impl IntoIterator<Item = u32>) {
    for topic in topics {
        let delivered = publish(router, &format!("t/{topic}"), QOS1, None);
        assert_eq!(delivered.matched, 1, "{topic}");
    }
}

#[test]
fn mqtt_5_5_each_strategy_chooses_one_member() {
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

/// Windows that are full are passed over; when all are, the message waits here and goes to the first with room.
#[test]
fn mqtt_5_5_a_message_waits_for_the_first_open_window() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::RoundRobin, &metrics);
    let (slow, fast) = (member(&router, "slow", 1), member(&router, "fast", 2));
    send(&router, 0..6);
    assert_eq!(
        (sent(&slow), sent(&fast)),
        (vec!["0".into()], vec!["1".into(), "2".into()])
    );
    assert_eq!(metrics.share_messages.get(), 3);
    slow.shares().draw(&slow);
    assert!(sent(&slow).is_empty(), "its window is full");
    let done = MessageCopy::new(test_message("t/1"), QOS1);
    fast.outbound().settled(&[(done, false)]);
    fast.shares().draw(&fast);
    assert_eq!(sent(&fast), ["3"]);
    send(&router, [6]);
    assert_eq!(metrics.share_messages.get(), 3);
    let late = member(&router, "late", 9);
    late.shares().draw(&late);
    assert_eq!(sent(&late), ["4", "5", "6"]);
    assert_eq!(metrics.share_messages.get(), 0);
}

/// What the session of a member leaves unfinished goes to the others, in its order and before what came later.
/// [mqtt 18 #27]
#[test]
fn mqtt_18_27_a_backlog_goes_back_to_the_group() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    let (gone, other) = (member(&router, "gone", 3), member(&router, "other", 2));
    send(&router, 0..6);
    assert_eq!(sent(&other), ["3", "4"]);
    router.unsubscribe(&gone, [&b"$share/g/t/#"[..]]);
    give_back(gone.outbound().close().for_others());
    assert_eq!(metrics.share_messages.get(), 4);
    let late = member(&router, "late", 9);
    late.shares().draw(&late);
    assert_eq!(sent(&late), ["0", "1", "2", "5"]);
    router.unsubscribe(&late, [&b"$share/g/t/#"[..]]);
    give_back(late.outbound().close().for_others());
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

fn read_by(session: &Session, window: usize, max_packet_bytes: usize) {
    session.outbound().read_by(Reader {
        window,
        version: Version::V5,
        max_packet_bytes,
    });
}

/// A message above the packet size of one member is for the others; above that of all it is finished.
#[test]
fn mqtt_3_3_other_members_are_tried_first() {
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    let (small, large) = (member(&router, "small", 9), member(&router, "large", 9));
    // `t/1` at QoS 1 is a packet of 10 bytes.
    read_by(&small, 9, 9);
    send(&router, [1]);
    assert_eq!((sent(&small).len(), sent(&large).len()), (0, 1));
    read_by(&large, 9, 9);
    send(&router, [2]);
    assert_eq!(metrics.too_large_for_peer.get(), 1);
    assert_eq!(metrics.share_messages.get(), 0);
    read_by(&small, 9, 10);
    send(&router, [3]);
    assert_eq!(sent(&small), ["3"], "the packet is exactly at the limit");
}

/// A member with room is told of what it may have, though messages for others stand in front of it.
#[test]
fn mqtt_5_5_nobody_waits_behind_messages_for_others() {
    let router = router_with(ShareStrategy::RoundRobin, &Arc::default());
    let (large, small) = (member(&router, "large", 1), member(&router, "small", 9));
    read_by(&small, 9, 9);
    send(&router, [1, 2]);
    assert_eq!(sent(&large), ["1"]);
    let woken = Arc::new(Woken::default());
    small.waker().register(&Waker::from(Arc::clone(&woken)));
    publish(&router, "t/", QOS1, None);
    assert!(woken.0.load(Ordering::Relaxed));
    small.shares().draw(&small);
    assert_eq!(sent(&small), [""]);
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The bound is one session's, and the total of filters counts members too.
#[test]
fn mqtt_5_5_members_and_messages_are_bounded() {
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
    assert_eq!(router.subscribe(&filter, subscription, 1), Err(Full));
}

/// What one member's queue cannot take goes to another, or waits: nobody loses it. [mqtt 5.5]
#[test]
fn mqtt_5_5_a_member_without_room_costs_no_message() {
    use crate::config::QueueLimits;
    use crate::session::{Budget, Keeper, Outbound};
    let metrics = Arc::new(ListenerMetrics::default());
    let router = router_with(ShareStrategy::Sticky, &metrics);
    // All sessions together may hold next to nothing, so a queue is full long before its window is.
    let budget = Budget::new(1);
    let member = |id: &str| {
        let limits = QueueLimits::default();
        let outbound = Outbound::new(limits, Arc::default(), budget.queue(), Keeper::default());
        let session = Session::for_test(id, outbound);
        read_by(&session, 1000, 10_000);
        subscribe(&router, &session, "$share/g/t/#", QOS1, None);
        session
    };
    let members = ["a", "b"].map(member);
    send(&router, 0..500);
    let waiting = metrics.share_messages.get();
    assert!((1..500).contains(&waiting), "{waiting}");
    let mut got = Vec::new();
    for _ in 0..20 {
        for member in &members {
            member.shares().draw(member);
            let topics = sent(member);
            for topic in &topics {
                let done = MessageCopy::new(test_message(&format!("t/{topic}")), QOS1);
                member.outbound().settled(&[(done, false)]);
            }
            got.extend(topics);
        }
    }
    got.sort_by_key(|topic| topic.parse::<u32>().unwrap());
    let wanted: Vec<_> = (0..500).map(|topic| topic.to_string()).collect();
    assert_eq!(got, wanted);
}

/// A shared subscription ends and begins anew before the store has heard of it: what the next one finishes leaves no row of the last
/// one for the next run to find. [mqtt 12.2]
#[tokio::test(start_paused = true)]
async fn mqtt_12_2_a_line_that_begins_anew_takes_no_place_of_the_last_one() {
    let store = Arc::new(MemoryStore::new(100, 1 << 20));
    let shared = Arc::clone(&store) as Arc<dyn Store>;
    let mut cx = weida_bridge::MemoryFabric::new().context();
    cx.process = Arc::new(Process {
        store: Some(shared),
        ..Process::default()
    });
    let (stored, _lease) = lease_listeners(&cx).await.unwrap().unwrap();
    let (writer, bodies) = (stored.writer, stored.bodies);
    let journal = Arc::clone(&writer) as Arc<dyn Journal>;
    let terms = share_terms(
        ShareStrategy::default(),
        &Arc::default(),
        Arc::clone(&journal),
    );
    let lane = Lane::Shared(StoredKey([7; 16]));
    let line = || Line::new(&terms, Keeper::new(Arc::clone(&journal), Some(lane)));
    let stop = CancellationToken::new();
    let use_line = async {
        let rows = async || store.scan(Table::Group.all(), 9).await.unwrap().len();
        let mut old = line();
        old.push_back(MessageCopy::new(test_message("old"), QOS1), true);
        while rows().await == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        for mut line in [old, line()] {
            if line.is_empty() {
                line.push_back(MessageCopy::new(test_message("new"), QOS1), true);
            }
            let copy = line.pop_front().unwrap();
            line.lose(copy);
        }
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(bodies, stop.clone()), use_line);
    written.unwrap();
    let rows = store.scan(Table::Group.all(), 9).await.unwrap();
    assert!(rows.is_empty(), "{rows:?}");
}
