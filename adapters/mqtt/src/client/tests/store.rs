//! The process is killed, and the next one goes on where it was. [mqtt 13] [mqtt 4.3]

use weida_bridge::Outcome;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};

fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1 << 16, 1 << 24))
}

/// Tables of the rows that are left, without what stands for the session and the process themselves.
async fn rows(store: &MemoryStore) -> String {
    let rows = store.scan(weida_bridge::store::KeyRange::all(), 100).await;
    let tables = rows.unwrap().into_iter();
    let tables = tables.map(|(key, _)| char::from(key[0]));
    tables.filter(|table| !"SM".contains(*table)).collect()
}

fn success(packet_id: crate::codec::PacketId) -> Ack {
    Ack::new(packet_id, ReasonCode::Success)
}

/// An identifier is on the disk before PUBREC, and off it before PUBCOMP: a message crosses once through any number of kills.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_qos_2_identifiers_are_durable_before_pubrec() {
    let (store, fabric) = (store(), MemoryFabric::new());
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let start = async || {
        let sources = vec![source("in", "#", 2)];
        World::start_on(&store, broker(), fabric.clone(), sources, Vec::new()).await
    };
    let mut world = start().await;
    let mut peer = world.connected(false).await;
    peer.settle().await;
    store.hold_commits();
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    probe.next().await;
    peer.settle().await;
    store.release_commits();
    assert_eq!(peer.next().await, Some(Packet::PubRec(success(id(5)))));
    world.kill().await;
    for _ in 0..3 {
        let mut world = start().await;
        let mut peer = world.connected(true).await;
        let mut again = peer::publish("a", "x", QoS::ExactlyOnce, 5);
        again.dup = true;
        peer.write(&Packet::Publish(again)).await;
        assert_eq!(peer.next().await, Some(Packet::PubRec(success(id(5)))));
        world.kill().await;
    }
    let mut world = start().await;
    let mut peer = world.connected(true).await;
    peer.write(&Packet::PubRel(success(id(5)))).await;
    assert_eq!(peer.next().await, Some(Packet::PubComp(success(id(5)))));
    world.kill().await;
    assert_eq!((probe.seen(), &*rows(&store).await), (1, "F"));

    // The identifier means another message now.
    let mut world = start().await;
    let mut peer = world.connected(true).await;
    peer.publish("a", "y", QoS::ExactlyOnce, 5).await;
    assert_eq!(probe.next().await.payload, "y");
    world.kill().await;
}

/// What its pusher gave away goes on under the same identifiers: PUBLISH with DUP, or PUBREL where the broker has it.
#[tokio::test(start_paused = true)]
async fn mqtt_13_7_a_restart_resends_what_nobody_else_would() {
    let store = store();
    let start = async |fabric: &MemoryFabric| {
        let sinks = vec![sink("one", 1), sink("two", 2)];
        World::start_on(&store, broker(), fabric.clone(), Vec::new(), sinks).await
    };
    let fabric = MemoryFabric::new();
    let (one, two) = (fabric.add_egress("one", 8), fabric.add_egress("two", 8));
    let mut world = start(&fabric).await;
    let mut peer = world.connected(false).await;
    let (mut ids, mut settled) = (Vec::new(), Vec::new());
    for (out, payload) in [(&one, "1"), (&two, "2"), (&two, "3")] {
        settled.push(out.push(envelope("a", payload)));
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    peer.write(&Packet::PubRec(success(ids[1]))).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(success(ids[1]))));
    world.kill().await;

    for session_present in [true, true, false] {
        let fabric = MemoryFabric::new();
        let (one, _two) = (fabric.add_egress("one", 8), fabric.add_egress("two", 8));
        let mut world = start(&fabric).await;
        let mut peer = world.connected(session_present).await;
        let mut seen = Vec::new();
        let _new = one.push(envelope("a", "new"));
        loop {
            match peer.next().await.unwrap() {
                Packet::Publish(publish) if publish.payload == "new" => {
                    assert!(!publish.dup && !ids.contains(&publish.packet_id.unwrap()));
                    peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
                        .await;
                    break;
                }
                Packet::Publish(publish) => {
                    let payload = String::from_utf8(publish.payload.to_vec()).unwrap();
                    seen.push((publish.packet_id.unwrap(), publish.dup, payload));
                }
                Packet::PubRel(ack) => seen.push((ack.packet_id, true, "release".to_owned())),
                other => panic!("{other:?}"),
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        if session_present {
            let expected = ["1", "release", "3"].map(str::to_owned);
            let expected = ids.iter().zip(expected);
            let expected: Vec<_> = expected.map(|(id, what)| (*id, true, what)).collect();
            assert_eq!(seen, expected);
            world.kill().await;
            continue;
        }
        // A broker without memory gets them as new; what it had said PUBREC to was its own.
        let payloads: Vec<_> = seen.iter().map(|(_, dup, what)| (*dup, &**what)).collect();
        assert_eq!(payloads, [(false, "1"), (false, "3")]);
        peer.puback(seen[0].0, ReasonCode::Success).await;
        peer.write(&Packet::PubRec(success(seen[1].0))).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(success(seen[1].0))));
        peer.write(&Packet::PubComp(success(seen[1].0))).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        world.kill().await;
    }
    assert_eq!(rows(&store).await, "", "all messages are completed");
}

/// A pusher that hears how its messages end sends them again itself: here only the broker's half of a QoS 2 exchange is ended,
/// so that what it holds back is not delivered some day.
#[tokio::test(start_paused = true)]
async fn mqtt_13_7_a_restart_leaves_to_the_source_what_it_repeats() {
    let store = store();
    let fabric = MemoryFabric::new();
    let (one, two) = (fabric.add_egress("one", 8), fabric.add_egress("two", 8));
    let sinks = || vec![sink("one", 1), sink("two", 2)];
    let mut world = World::start_on(&store, broker(), fabric, Vec::new(), sinks()).await;
    let mut peer = world.connected(false).await;
    let mut ids = Vec::new();
    let mut settled = Vec::new();
    for out in [&one, &two] {
        let mut message = envelope("a", "x");
        message.redeliverable = true;
        settled.push(out.push(message));
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    world.kill().await;
    for settled in settled {
        assert_eq!(
            settled.await,
            Outcome::Indeterminate,
            "the source will redeliver"
        );
    }
    let fabric = MemoryFabric::new();
    let _ends = (fabric.add_egress("one", 8), fabric.add_egress("two", 8));
    let mut world = World::start_on(&store, broker(), fabric, Vec::new(), sinks()).await;
    let mut peer = world.connected(true).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(success(ids[1]))));
    peer.write(&Packet::PubComp(success(ids[1]))).await;
    peer.settle().await;
    world.kill().await;
}

/// The last filter set is known: what is not configured any more is given up, and its messages with it.
#[tokio::test(start_paused = true)]
async fn mqtt_13_9_former_filters_are_unsubscribed() {
    let store = store();
    for (filters, former) in [
        (&["a", "b/#"][..], None),
        (&["a", "c"], Some("b/#")),
        (&["a", "c"], None),
    ] {
        let fabric = MemoryFabric::new();
        let mut sources = Vec::new();
        for filter in filters {
            fabric.add_ingress(filter, Outcome::Receipt);
            sources.push(source(filter, filter, 1));
        }
        let mut world = World::start_on(&store, broker(), fabric, sources, Vec::new()).await;
        let mut peer = world.connected(true).await;
        if let Some(former) = former {
            let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
                panic!("expected UNSUBSCRIBE for {former}");
            };
            let given_up = unsubscribe.filters.iter().map(|it| it.unwrap());
            let given_up: Vec<_> = given_up.map(|it| it.as_str().to_owned()).collect();
            assert_eq!(given_up, [former]);
            peer.unsuback(&unsubscribe).await;
        }
        peer.settle().await;
        assert_eq!(peer.subscribes.len(), 2);
        tokio::time::sleep(Duration::from_millis(20)).await;
        world.kill().await;
        assert_eq!(rows(&store).await, "FF");
    }
}

/// Another ClientID is another session at the broker; what was owed under the old one is sent all the same.
#[tokio::test(start_paused = true)]
async fn a_new_client_id_takes_over_what_the_old_one_owed() {
    let store = store();
    for (name, present) in [("old", false), ("new", false), ("new", true)] {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 8);
        let mut broker = broker();
        broker.options.mqtt.client_id = Some(name.into());
        let mut world =
            World::start_on(&store, broker, fabric, Vec::new(), vec![sink("out", 1)]).await;
        let mut peer = world.connected(present).await;
        let mut settled = None;
        if name == "old" {
            settled = Some(out.push(envelope("a", "unsent")));
        }
        let publish = peer.expect_publish().await;
        assert_eq!(
            (&publish.payload[..], publish.dup),
            (&b"unsent"[..], present)
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
        world.kill().await;
        drop(settled);
    }
}

/// Refused for now, and no route is left to try again: it goes again after a while.
#[tokio::test(start_paused = true)]
async fn mqtt_13_6_what_a_restart_owes_is_tried_again() {
    let store = store();
    let mut tries = 0;
    for life in 0..2 {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut world = World::start_on(&store, broker(), fabric, Vec::new(), sinks).await;
        let mut peer = world.connected(life > 0).await;
        if life == 0 {
            let _settled = out.push(envelope("a", "1"));
            peer.expect_publish().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
            world.kill().await;
            continue;
        }
        for reason in [ReasonCode::QuotaExceeded, ReasonCode::Success] {
            let publish = peer.expect_publish().await;
            peer.puback(publish.packet_id.unwrap(), reason).await;
            tries += 1;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        world.kill().await;
    }
    assert_eq!((tries, &*rows(&store).await), (2, ""));
}

/// Named loss N18: what waits in its route for the broker is only in memory.
#[tokio::test(start_paused = true)]
async fn mqtt_n18_a_kill_loses_what_waits_for_a_broker_that_is_away() {
    let store = store();
    for present in [false, true] {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut world = World::start_on(&store, broker(), fabric, Vec::new(), sinks).await;
        if !present {
            let _waits = out.push(envelope("a", "lost"));
            let (_, _away) = world.dialled().await;
            world.kill().await;
            continue;
        }
        let mut peer = world.connected(present).await;
        peer.settle().await;
        world.kill().await;
    }
}

/// A broker that a reload takes away: what was under way there is its route's again, and not sent here as well when the broker comes
/// back. A process that ends leaves it to the next one. [gateway 7.4]
#[tokio::test(start_paused = true)]
async fn gateway_7_4_what_goes_on_elsewhere_is_not_kept_for_a_broker_that_left() {
    for (leaves, kept) in [(true, ""), (false, "Q")] {
        let (store, fabric) = (store(), MemoryFabric::new());
        let out = fabric.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut world = World::start_on(&store, broker(), fabric, Vec::new(), sinks).await;
        let mut peer = world.connected(false).await;
        let unfinished = out.push(envelope("a", "1"));
        peer.expect_publish().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(&*rows(&store).await, "Q", "the store has the only copy");
        if leaves {
            world.client.abandon_in_flight();
        }
        world.stop.cancel();
        assert_eq!(unfinished.await, Outcome::Indeterminate);
        world.tasks.join_next().await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(&*rows(&store).await, kept);
    }
}
