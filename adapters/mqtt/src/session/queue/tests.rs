//! Bounds and policies of one session's queue. [mqtt 8.2]

use super::*;
use crate::router::{Message, test_message};
use crate::session::Budget;

fn outbound(limits: QueueLimits) -> (Outbound, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let share = Budget::new(1 << 30).queue();
    let keeper = Keeper::default();
    let outbound = Outbound::new(limits, Arc::clone(&metrics), share, keeper);
    (outbound, metrics)
}

fn copy(qos: QoS, name: &str) -> MessageCopy {
    MessageCopy::new(test_message(name), qos)
}

fn push(outbound: &mut Outbound, qos: QoS, name: &str) -> Enqueued {
    outbound.push(copy(qos, name), None).enqueued
}

fn names(outbound: &mut Outbound, window: usize) -> Vec<String> {
    let mut got = VecDeque::new();
    outbound.pull(
        Pull {
            bytes: usize::MAX,
            window,
        },
        &mut got,
    );
    got.iter()
        .map(|copy| copy.message.topic().as_str().to_owned())
        .collect()
}

/// Named loss N5: the queue limit is visible in a counter, and the oldest stay.
#[test]
fn mqtt_n5_queue_overflow_drops_the_newest_and_counts() {
    let limits = QueueLimits {
        messages: 1000,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for at in 0..1000 {
        let pushed = push(&mut outbound, QoS::AtLeastOnce, &format!("t{at}"));
        assert_ne!(pushed, Enqueued::Dropped);
    }
    assert_eq!(
        push(&mut outbound, QoS::AtLeastOnce, "t1000"),
        Enqueued::Dropped
    );
    assert_eq!(metrics.queue_dropped(QueueFull::DropNewest).get(), 1);
    outbound.report();
    assert_eq!(metrics.queue_messages.get(), 1000);
    let got = names(&mut outbound, usize::MAX);
    assert_eq!(
        (got.len(), got[0].as_str(), got[999].as_str()),
        (1000, "t0", "t999")
    );
}

#[test]
fn mqtt_8_2_drop_oldest_spares_what_is_in_flight() {
    let limits = QueueLimits {
        messages: 3,
        full: QueueFull::DropOldest,
        ..QueueLimits::default()
    };
    let (mut outbound, _) = outbound(limits);
    for name in ["a", "b", "c"] {
        push(&mut outbound, QoS::AtLeastOnce, name);
    }
    assert_eq!(names(&mut outbound, 1), ["a"]);
    push(&mut outbound, QoS::AtLeastOnce, "d");
    assert_eq!(names(&mut outbound, 9), ["c", "d"]);
    assert_eq!(
        push(&mut outbound, QoS::AtLeastOnce, "e"),
        Enqueued::Dropped
    );
}

#[test]
fn mqtt_8_2_qos0_makes_room_for_the_newest() {
    let limits = QueueLimits {
        write_buffer_bytes: 4096,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for at in 0..200 {
        push(&mut outbound, QoS::AtMostOnce, &format!("t{at}"));
    }
    assert!(outbound.qos0_bytes <= 4096);
    let got = names(&mut outbound, 0);
    assert_eq!(got.last().map(String::as_str), Some("t199"));
    assert_eq!(metrics.qos0_dropped.get(), 200 - got.len() as u64);
}

/// Past the bound of all sessions a queue does what it does when its own is full, and what leaves makes room.
#[test]
fn gateway_10_a_queue_without_a_share_is_full() {
    let long = |letter: &str| format!("{letter}{}", "-".repeat(20_000));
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
        // Room for two: the third would be more than an eighth of what is left.
        let budget = Budget::new(333_000);
        let mut outbound = Outbound::new(
            limits,
            Arc::clone(&metrics),
            budget.queue(),
            Keeper::default(),
        );
        let letters = |outbound: &mut Outbound, window| -> String {
            names(outbound, window)
                .iter()
                .map(|name| &name[..1])
                .collect()
        };
        push(&mut outbound, QoS::AtLeastOnce, &long("a"));
        push(&mut outbound, QoS::AtLeastOnce, &long("b"));
        let last = push(&mut outbound, QoS::AtLeastOnce, &long("c"));
        assert_eq!(metrics.queue_dropped(full).get(), 1);
        match full {
            QueueFull::DropNewest | QueueFull::Block => assert_eq!(last, Enqueued::Dropped),
            QueueFull::EndSession => assert_eq!(last, Enqueued::EndSession),
            QueueFull::DropOldest | QueueFull::DropOldestQos0First => {
                assert_eq!(letters(&mut outbound, 9), "bc");
            }
        }
        drop(outbound.close());
        (outbound.client, outbound.over) = (Client::Here, false);
        for letter in ["x", "y", "z"] {
            push(&mut outbound, QoS::AtMostOnce, &long(letter));
        }
        assert_eq!(metrics.qos0_dropped.get(), 1);
        assert_eq!(letters(&mut outbound, 0), "yz");
        let most = crate::codec::Publish {
            payload: vec![0; 240_000].into(),
            ..Default::default()
        };
        let taken = budget.queue().take(&Message::new(most, Instant::now()));
        assert!(taken.is_some(), "the whole budget was released");
    }
}

/// A closed window holds QoS 1 back and nothing else.
#[test]
fn a_closed_window_holds_only_qos1() {
    let (mut outbound, _) = outbound(QueueLimits::default());
    let first = outbound.push(copy(QoS::AtLeastOnce, "one"), None);
    assert!(first.wake, "the first copy wakes");
    let second = outbound.push(copy(QoS::AtMostOnce, "zero"), None);
    assert!(!second.wake, "the second need not");
    assert_eq!(names(&mut outbound, 0), ["zero"]);
    assert!(!has_more(&outbound, 0));
    assert!(has_more(&outbound, 1));
    assert_eq!(names(&mut outbound, 1), ["one"]);
}

/// Whether a further [`pull`](Outbound::pull) with that window would give something.
fn has_more(outbound: &Outbound, window: usize) -> bool {
    !outbound.qos0.is_empty() || (window > 0 && outbound.waiting.next_seq().is_some())
}

fn leave(outbound: &mut Outbound) {
    let shared = outbound.leave(VecDeque::new(), VecDeque::new());
    assert!(shared.is_empty());
}

/// QoS 0 for a client that is away is dropped, or kept and first to go. [mqtt 8.2]
#[test]
fn mqtt_8_2_qos0_of_an_absent_client_goes_first() {
    let mut limits = QueueLimits {
        messages: 3,
        full: QueueFull::DropOldestQos0First,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    leave(&mut outbound);
    let dropped = push(&mut outbound, QoS::AtMostOnce, "gone");
    assert_eq!((dropped, metrics.qos0_away.get()), (Enqueued::Dropped, 1));
    limits.qos0_offline = true;
    let (mut outbound, metrics) = self::outbound(limits);
    leave(&mut outbound);
    for (qos, name) in [
        (QoS::AtLeastOnce, "a"),
        (QoS::AtMostOnce, "0"),
        (QoS::AtLeastOnce, "b"),
        (QoS::ExactlyOnce, "c"),
        (QoS::AtLeastOnce, "d"),
    ] {
        push(&mut outbound, qos, name);
    }
    assert_eq!(metrics.qos0_dropped.get(), 1);
    let policy = QueueFull::DropOldestQos0First;
    assert_eq!(metrics.queue_dropped(policy).get(), 1);
    outbound.arrive();
    assert_eq!(names(&mut outbound, 9), ["b", "c", "d"]);
}

/// What a connection had taken and not finished is there again for the next one, in order. [mqtt 4.6]
#[test]
fn mqtt_4_6_what_was_in_flight_comes_back_in_order() {
    let (mut outbound, metrics) = outbound(QueueLimits::default());
    for name in ["a", "b", "c", "d"] {
        push(&mut outbound, QoS::ExactlyOnce, name);
    }
    let mut taken = VecDeque::new();
    let pull = Pull {
        bytes: usize::MAX,
        window: 3,
    };
    outbound.pull(pull, &mut taken);
    let sent = taken.pop_front().unwrap();
    let rows = VecDeque::from([Row {
        packet_id: crate::state::OutboundWindow::packet_id(sent.seq),
        copy: sent,
        received: true,
    }]);
    assert!(outbound.leave(rows, taken).is_empty());
    assert_eq!((metrics.sessions_away.get(), outbound.held), (1, 4));
    let rows = outbound.arrive();
    assert!(rows.len() == 1 && rows[0].received);
    assert_eq!(names(&mut outbound, 9), ["b", "c", "d"]);
    assert_eq!(metrics.sessions_away.get(), 0);
}

/// QoS 0 copies go first when all sessions together hold too much, not when the queue of a client that is there is full.
#[test]
fn mqtt_8_2_qos_0_goes_first() {
    let limits = QueueLimits {
        messages: 2,
        full: QueueFull::DropOldestQos0First,
        ..QueueLimits::default()
    };
    let metrics = Arc::new(ListenerMetrics::default());
    // Room for two large ones beside what a queue may hold unasked.
    let budget = Budget::new(333_000);
    let share = budget.queue();
    let mut outbound = Outbound::new(limits, Arc::clone(&metrics), share, Keeper::default());
    let long = |letter: &str| format!("{letter}{}", "-".repeat(20_000));
    push(&mut outbound, QoS::AtMostOnce, &long("x"));
    push(&mut outbound, QoS::AtLeastOnce, &long("a"));
    push(&mut outbound, QoS::AtLeastOnce, &long("b"));
    assert_eq!(metrics.qos0_dropped.get(), 1);
    outbound.report();
    assert_eq!(metrics.queue_messages.get(), 2);
    push(&mut outbound, QoS::AtMostOnce, "y");
    push(&mut outbound, QoS::AtLeastOnce, "c");
    assert_eq!(metrics.queue_dropped(limits.full).get(), 1);
    let left = names(&mut outbound, 9);
    let left: String = left.iter().map(|name| &name[..1]).collect();
    assert_eq!(left, "bcy");
}

/// Whoever waits keeps the order, gets the first room, and is given up without a trace.
#[test]
fn mqtt_8_2_a_blocked_publisher_gets_the_first_room() {
    let limits = QueueLimits {
        messages: 2,
        full: QueueFull::Block,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    let cx = std::task::Context::from_waker(std::task::Waker::noop());
    let cx = &mut { cx };
    let block = |outbound: &mut Outbound, name: &str| {
        let room = Room::new();
        outbound.push(copy(QoS::AtLeastOnce, name), Some(&room));
        room.into_inner()
    };
    let done = |outbound: &mut Outbound, name| {
        outbound.settled(&[(copy(QoS::AtLeastOnce, name), false)]);
    };
    assert!(block(&mut outbound, "a").is_none() && block(&mut outbound, "b").is_none());
    assert_eq!(names(&mut outbound, 9), ["a", "b"]);
    let c = block(&mut outbound, "c").unwrap();
    let d = block(&mut outbound, "d").unwrap();
    let nobody_waits = push(&mut outbound, QoS::AtLeastOnce, "e");
    assert_eq!(nobody_waits, Enqueued::Dropped);
    assert!(
        block(&mut outbound, "f").is_none(),
        "blocked copies are bounded by the queue limit"
    );
    assert!(c.poll_room(cx).is_pending());
    done(&mut outbound, "a");
    assert!(c.poll_room(cx).is_ready() && d.poll_room(cx).is_pending());
    assert_eq!(names(&mut outbound, 9), ["c"]);
    assert_eq!(d.give_up(), 1);
    let g = block(&mut outbound, "g").unwrap();
    done(&mut outbound, "b");
    assert_eq!(names(&mut outbound, 9), ["g"]);
    assert!(g.poll_room(cx).is_ready());
    assert_eq!(metrics.queue_dropped(QueueFull::Block).get(), 3);
}

/// Messages that expired while they waited cost no newer one its place; what is in flight stays.
#[test]
fn mqtt_8_2_expired_messages_make_room() {
    use crate::codec::{Publish, TopicName};
    let limits = QueueLimits {
        messages: 3,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    let start = Instant::now();
    let at = |name: &str, secs: u64, expiry| {
        let mut publish = Publish {
            qos: QoS::AtLeastOnce,
            topic: TopicName::parse(name).unwrap(),
            ..Publish::default()
        };
        publish.properties.message.message_expiry_secs = expiry;
        let now = start + std::time::Duration::from_secs(secs);
        MessageCopy {
            message: Arc::new(Message::new(publish, now)),
            ..copy(QoS::AtLeastOnce, name)
        }
    };
    outbound.push(at("sent", 0, Some(5)), None);
    assert_eq!(names(&mut outbound, 1), ["sent"]);
    outbound.push(at("short", 0, Some(5)), None);
    outbound.push(at("long", 0, Some(50)), None);
    let early = outbound.push(at("early", 4, None), None);
    assert_eq!(early.enqueued, Enqueued::Dropped);
    let late = outbound.push(at("late", 5, None), None);
    assert_ne!(late.enqueued, Enqueued::Dropped);
    assert_eq!(names(&mut outbound, 9), ["long", "late"]);
    outbound.report();
    assert_eq!(
        (metrics.expired.get(), metrics.queue_messages.get()),
        (1, 3)
    );
}

/// With `queue_qos0` a QoS 0 copy that was on its way to the socket waits for the client too. [mqtt 4.4]
#[test]
fn mqtt_4_4_qos_0_copies_come_back_from_a_lost_connection() {
    let limits = QueueLimits {
        qos0_offline: true,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = outbound(limits);
    for name in ["a", "b", "c"] {
        push(&mut outbound, QoS::AtMostOnce, name);
    }
    let mut taken = VecDeque::new();
    let pull = Pull {
        bytes: 1,
        window: 0,
    };
    outbound.pull(pull, &mut taken);
    assert_eq!(taken.len(), 1);
    assert!(outbound.leave(VecDeque::new(), taken).is_empty());
    outbound.arrive();
    assert_eq!(names(&mut outbound, 0), ["a", "b", "c"]);
    assert_eq!(metrics.qos0_away.get(), 0);
}

const LANE: crate::store::keys::Lane =
    crate::store::keys::Lane::Session(crate::store::keys::StoredKey([1; 16]));

/// A queue whose copies are in a store as soon as they are pushed.
fn stored(limits: QueueLimits) -> (Outbound, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let keeper = Keeper::new(Arc::new(crate::session::InMemory), Some(LANE));
    let share = Budget::new(1 << 30).queue();
    let outbound = Outbound::new(limits, Arc::clone(&metrics), share, keeper);
    (outbound, metrics)
}

/// A copy that is named after its number.
fn kept(seq: u64) -> MessageCopy {
    let copy = copy(QoS::AtLeastOnce, &seq.to_string());
    copy.message.store_as(|| crate::router::Stored::Own);
    MessageCopy {
        seq,
        lane: Some(LANE),
        ..copy
    }
}

/// Of a long queue the store has the middle, and its bounds hold there as in memory. [mqtt 12.1]
#[test]
fn mqtt_12_1_the_middle_of_a_long_queue_is_a_few_numbers() {
    let limits = QueueLimits {
        messages: 300,
        full: QueueFull::DropOldest,
        ..QueueLimits::default()
    };
    let (mut outbound, metrics) = stored(limits);
    leave(&mut outbound);
    for seq in 0..310 {
        outbound.push(kept(seq), None);
    }
    assert_eq!(outbound.waiting.sizes(), [54, 246, 0]);
    outbound.arrive();
    let here = names(&mut outbound, usize::MAX);
    assert_eq!((here.len(), here[0].as_str()), (54, "10"));
    let wanted = outbound.recall().unwrap();
    assert_eq!(wanted, 64..=127);
    assert!(outbound.recall().is_none(), "a read is in progress");
    // One row is damaged, and one message is not granted any more.
    let read = wanted.clone().filter(|seq| *seq != 70).map(kept).collect();
    outbound.recalled(*wanted.end(), read, |copy| copy.seq != 80);
    let here = names(&mut outbound, usize::MAX);
    let rest = wanted.filter(|seq| ![70, 80].contains(seq));
    assert_eq!(here, rest.map(|seq| seq.to_string()).collect::<Vec<_>>());
    assert_eq!(metrics.queue_dropped(limits.full).get(), 12);
    outbound.report();
    assert_eq!(metrics.queue_messages.get(), 298);
}

/// Whatever is left to the store for want of room, while other copies are on their way back, comes in its turn.
#[test]
fn mqtt_12_1_room_is_made_while_copies_are_read() {
    let (mut outbound, metrics) = stored(QueueLimits::default());
    leave(&mut outbound);
    for seq in 0..200 {
        outbound.push(kept(seq), None);
    }
    outbound.arrive();
    let mut got = Vec::new();
    // Some turns leave a few copies in front of those that are read, others leave many or none.
    for window in [40, 10].into_iter().cycle() {
        if got.len() == 200 {
            break;
        }
        got.extend(names(&mut outbound, window));
        let wanted = outbound.recall();
        while outbound.squeeze() {}
        if let Some(wanted) = wanted {
            let read = wanted.clone().map(kept).collect();
            outbound.recalled(*wanted.end(), read, |_| true);
        }
    }
    let all: Vec<_> = (0..200).map(|seq| seq.to_string()).collect();
    assert_eq!(got, all);
    outbound.report();
    assert_eq!(metrics.queue_messages.get(), 200, "none is lost");
}
