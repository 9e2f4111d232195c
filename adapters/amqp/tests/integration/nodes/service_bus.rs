//! Tests with an imitation of the message locks of Azure Service Bus, after Microsoft's
//! documentation.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::timeout;
use weida_amqp::amqp10::codec::{DeliveryState, Message, Value};
use weida_engine::{MemoryRouteTable, Outcome, Pattern};

use crate::nodes::broker::message;
use crate::nodes::harness::{Harness, source};

const LOCK: Duration = Duration::from_millis(1500);

fn locked_message() -> Message {
    let until = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + LOCK;
    let until = Value::Timestamp(until.as_millis().try_into().unwrap());
    Message {
        message_annotations: Value::Map(vec![(Value::Symbol("x-opt-locked-until".into()), until)]),
        ..message("a", "1")
    }
}

#[tokio::test]
async fn first_message_decides_whether_the_full_credit_is_granted() {
    for (is_locked, credit) in [(true, 0), (false, 127)] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let (_harness, mut peer, link) =
            Harness::attach_source(route_table, source(Pattern::Push)).await;
        peer.event().await;
        assert_eq!(peer.machine.credit(link), 1);
        let first = if is_locked {
            locked_message()
        } else {
            message("a", "1")
        };
        peer.send(link, &first).await;
        let headers = probe.next().await.headers;
        assert!(!headers.iter().any(|(name, _)| name.contains("locked")));
        if is_locked {
            assert!(timeout(LOCK / 15, peer.event()).await.is_err());
        } else {
            drop(peer.event().await);
        }
        assert_eq!(peer.machine.credit(link), credit);
    }
}

#[tokio::test]
async fn stalled_route_releases_its_locked_messages_once() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let (_harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    for _ in 0..20 {
        let id = peer.send(link, &locked_message()).await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    let forwarded = probe.seen();
    probe.stall();
    let mut waiting = Vec::new();
    for _ in 0..5 {
        waiting.push(peer.send(link, &locked_message()).await);
    }
    for id in waiting {
        assert_eq!(peer.outcome(id).await, DeliveryState::Released);
    }
    let probes = [
        peer.send(link, &locked_message()).await,
        peer.send(link, &locked_message()).await,
    ];
    assert!(timeout(LOCK, peer.outcome(probes[0])).await.is_err());
    assert_eq!(peer.machine.credit(link), 0);
    probe.resume();
    for id in probes {
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    assert_eq!(probe.seen(), forwarded + 2);
}
