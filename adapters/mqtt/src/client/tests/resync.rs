//! Tests of the resynchronization of retained messages.

use futures_util::FutureExt as _;
use weida_engine::{Resent, SinkHandle};

use super::*;
use crate::codec::{Packet, Publish, QoS, RetainHandling};

fn retained(topic: &str, payload: &str) -> Packet {
    Packet::Publish(Publish {
        retain: true,
        ..peer::publish(topic, payload, QoS::AtMostOnce, 0)
    })
}

fn resent(topic: &str, payload: &str) -> Envelope {
    let mut message = envelope(topic, payload);
    message.headers.push("mqtt.retain", "1").unwrap();
    Resent::Value.mark(&mut message);
    message
}

/// Adds the route "in", whose sink is the test.
fn mirror(route_table: &MemoryRouteTable) -> SinkHandle {
    route_table.add_route("in", RouteSettings::default());
    let sink = route_table.sink(&"in".into()).unwrap();
    sink.set_state(ConnectionState::Connected);
    sink
}

/// Lets the retained set end, and returns what the route has received.
async fn received(peer: &mut ScriptedBroker, sink: &mut SinkHandle) -> Vec<String> {
    assert!(timeout(Duration::from_secs(5), peer.next()).await.is_err());
    let mut batch = Vec::new();
    sink.recv_many(&mut batch, 64).now_or_never();
    sink.complete(batch.iter().map(|sent| (sent.id, Outcome::Receipt)));
    let describe = |message: &Envelope| {
        let mark = Resent::of(message).map_or("", |_| " resent");
        let payload = String::from_utf8_lossy(&message.payload);
        format!("{}={payload}{mark}", message.topic.as_str())
    };
    batch.iter().map(|sent| describe(&sent.envelope)).collect()
}

#[tokio::test(start_paused = true)]
async fn mirror_gets_changes_after_a_reconnect_and_everything_on_request() {
    let route_table = MemoryRouteTable::new();
    let mut sink = mirror(&route_table);
    sink.request_resync();
    let mut fixture = Fixture::start(broker(), route_table, vec![source("in", "#", 1)], vec![]);
    let mut peer = fixture.accept_connection(false).await;
    let send_set = async |peer: &mut ScriptedBroker, b| {
        peer.expect_idle().await;
        let subscribe = peer.subscribes.pop().unwrap();
        let options = subscribe.filters.iter().next().unwrap().options;
        assert_eq!(options.retain_handling, RetainHandling::Send);
        peer.write(&retained("a", "1")).await;
        peer.write(&retained("b", b)).await;
    };
    send_set(&mut peer, "1").await;
    assert_eq!(received(&mut peer, &mut sink).await, ["a=1", "b=1"]);

    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    send_set(&mut peer, "2").await;
    assert_eq!(received(&mut peer, &mut sink).await, ["b=2"]);

    sink.request_resync();
    send_set(&mut peer, "2").await;
    peer.publish("live", "1", QoS::AtMostOnce, 0).await;
    let all = ["a=1 resent", "b=2 resent", "live=1"];
    assert_eq!(received(&mut peer, &mut sink).await, all);
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn resent_value_neither_repeats_nor_overwrites_what_the_broker_has() {
    let route_table = MemoryRouteTable::new();
    let reverse = mirror(&route_table);
    reverse.request_resync();
    let out = route_table.add_egress("out", 8);
    let sources = vec![source("in", "#", 1)];
    let sinks = vec![sink("out", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, sinks);
    let handle = fixture.route_table.source(&"out".into()).unwrap();
    let mut requests = handle.resync_requests();
    for _restart in 0..2 {
        let mut peer = fixture.accept_connection(false).await;
        requests.next().await;
        let older = out.push(resent("a", "old"));
        let missing = out.push(resent("b", "1"));
        peer.expect_idle().await;
        peer.write(&retained("a", "new")).await;
        let publish = peer.expect_publish().await;
        assert_eq!((publish.topic.as_str(), publish.retain), ("b", true));
        peer.acknowledge(&publish).await;
        assert_eq!(older.await, Outcome::Filtered);
        assert_eq!(missing.await, Outcome::Receipt);
        assert_eq!(out.push(resent("b", "1")).await, Outcome::Filtered);
    }
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn value_is_resent_after_a_lost_connection_even_if_the_session_survives() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    for session_present in [false, true] {
        let mut peer = fixture.accept_connection(session_present).await;
        peer.expect_idle().await;
        let first = out.push(resent("a", "1"));
        let publish = peer.expect_publish().await;
        peer.acknowledge(&publish).await;
        assert_eq!(first.await, Outcome::Receipt);
        assert_eq!(out.push(resent("a", "1")).await, Outcome::Filtered);
    }
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn resent_value_that_ends_the_connection_is_requested_less_and_less_often() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let mut fixture = Fixture::start(broker(), route_table, vec![], vec![sink("out", 0)]);
    let handle = fixture.route_table.source(&"out".into()).unwrap();
    let mut requests = handle.resync_requests();
    let mut delays = Vec::new();
    for is_poison in [true, true, true, true, false, false] {
        let mut peer = fixture.accept_connection(false).await;
        let connected_at = Instant::now();
        requests.next().await;
        delays.push(connected_at.elapsed().as_secs());
        let outcome = out.push(resent("a", "1"));
        peer.expect_publish().await;
        outcome.await;
        if delays.len() == 3 {
            // HiveMQ denies a message at QoS 0 in this way.
            peer.write_raw(b"\xe0\x01\x87").await;
        }
        if !is_poison {
            tokio::time::sleep(Duration::from_secs(6)).await;
        }
    }
    assert_eq!(delays, [0, 0, 1, 2, 4, 0]);
    fixture.kill().await;
}
