//! Tests of the message locks of Azure Service Bus, which expire by the wall clock.

use tokio::time::timeout;
use weida_amqp::amqp10::codec::DeliveryState;
use weida_engine::{MemoryRouteTable, Outcome, Pattern};

use crate::nodes::broker::{LOCK, locked_message};
use crate::nodes::harness::{Harness, source};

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
