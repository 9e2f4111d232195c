//! Tests of session recovery from the store after a crash.

use weida_engine::{Outcome, SourceMode};

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};

fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1 << 16, 1 << 24))
}

/// Returns the table of each remaining row as its one-letter key prefix (`F` for a filter, `Q` for
/// a queued message). Session and metadata rows are left out.
async fn rows(store: &MemoryStore) -> String {
    let rows = store.scan(weida_engine::store::KeyRange::all(), 100).await;
    let tables = rows.unwrap().into_iter();
    let tables = tables.map(|(key, _)| char::from(key[0]));
    tables.filter(|table| !"CSM".contains(*table)).collect()
}

fn success(packet_id: crate::codec::PacketId) -> Ack {
    Ack::new(packet_id, ReasonCode::Success)
}

/// An identifier is stored before PUBREC and deleted before PUBCOMP, so a message is forwarded once
/// across any number of crashes.
#[tokio::test(start_paused = true)]
async fn qos_2_identifiers_are_durable_before_pubrec() {
    let store = store();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let start = async || {
        let sources = vec![source("in", "#", 2)];
        Fixture::start_with_store(&store, broker(), route_table.clone(), sources, Vec::new()).await
    };
    let mut fixture = start().await;
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    store.hold_commits();
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    probe.next().await;
    peer.expect_idle().await;
    store.release_commits();
    assert_eq!(peer.next().await, Some(Packet::PubRec(success(id(5)))));
    fixture.kill().await;
    for _ in 0..3 {
        let mut fixture = start().await;
        let mut peer = fixture.accept_connection(true).await;
        let mut redelivery = peer::publish("a", "x", QoS::ExactlyOnce, 5);
        redelivery.dup = true;
        peer.write(&Packet::Publish(redelivery)).await;
        assert_eq!(peer.next().await, Some(Packet::PubRec(success(id(5)))));
        fixture.kill().await;
    }
    let mut fixture = start().await;
    let mut peer = fixture.accept_connection(true).await;
    peer.write(&Packet::PubRel(success(id(5)))).await;
    assert_eq!(peer.next().await, Some(Packet::PubComp(success(id(5)))));
    fixture.kill().await;
    assert_eq!((probe.seen(), &*rows(&store).await), (1, "F"));

    // After PUBCOMP, the identifier can be reused for a new message.
    let mut fixture = start().await;
    let mut peer = fixture.accept_connection(true).await;
    peer.publish("a", "y", QoS::ExactlyOnce, 5).await;
    assert_eq!(probe.next().await.payload, "y");
    fixture.kill().await;
}

/// The resent messages keep their packet identifiers: PUBLISH with DUP, or PUBREL after a PUBREC.
#[tokio::test(start_paused = true)]
async fn restart_resends_messages_that_the_source_does_not_redeliver() {
    let store = store();
    let start = async |route_table: &MemoryRouteTable| {
        let sinks = vec![sink("one", 1), sink("two", 2)];
        Fixture::start_with_store(&store, broker(), route_table.clone(), Vec::new(), sinks).await
    };
    let route_table = MemoryRouteTable::new();
    let one = route_table.add_egress("one", 8);
    let two = route_table.add_egress("two", 8);
    let mut fixture = start(&route_table).await;
    let mut peer = fixture.accept_connection(false).await;
    let mut ids = Vec::new();
    let mut outcomes = Vec::new();
    for (out, payload) in [(&one, "1"), (&two, "2"), (&two, "3")] {
        outcomes.push(out.push(envelope("a", payload)));
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    peer.write(&Packet::PubRec(success(ids[1]))).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(success(ids[1]))));
    fixture.kill().await;

    for session_present in [true, true, false] {
        let route_table = MemoryRouteTable::new();
        let one = route_table.add_egress("one", 8);
        let _two = route_table.add_egress("two", 8);
        let mut fixture = start(&route_table).await;
        let mut peer = fixture.accept_connection(session_present).await;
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
            let expected: Vec<_> = expected.map(|(id, payload)| (*id, true, payload)).collect();
            assert_eq!(seen, expected);
            fixture.kill().await;
            continue;
        }
        // A broker without the session gets them as new messages, except the one for which it sent
        // PUBREC.
        let payloads: Vec<_> = seen
            .iter()
            .map(|(_, dup, payload)| (*dup, &**payload))
            .collect();
        assert_eq!(payloads, [(false, "1"), (false, "3")]);
        peer.puback(seen[0].0, ReasonCode::Success).await;
        peer.write(&Packet::PubRec(success(seen[1].0))).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(success(seen[1].0))));
        peer.write(&Packet::PubComp(success(seen[1].0))).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.kill().await;
    }
    assert_eq!(rows(&store).await, "", "all messages are completed");
}

/// After a restart, the client only sends PUBREL to finish the QoS 2 exchange that the broker has
/// open.
#[tokio::test(start_paused = true)]
async fn restart_does_not_resend_messages_that_the_source_redelivers() {
    let store = store();
    let route_table = MemoryRouteTable::new();
    let one = route_table.add_egress("one", 8);
    let two = route_table.add_egress("two", 8);
    let sinks = || vec![sink("one", 1), sink("two", 2)];
    let mut fixture =
        Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks()).await;
    let mut peer = fixture.accept_connection(false).await;
    let mut ids = Vec::new();
    let mut outcomes = Vec::new();
    for out in [&one, &two] {
        let mut message = envelope("a", "x");
        message.source_mode = SourceMode::Redelivers;
        outcomes.push(out.push(message));
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    fixture.kill().await;
    for outcome in outcomes {
        assert_eq!(
            outcome.await,
            Outcome::Indeterminate,
            "the source will redeliver"
        );
    }
    let route_table = MemoryRouteTable::new();
    let _sinks = (
        route_table.add_egress("one", 8),
        route_table.add_egress("two", 8),
    );
    let mut fixture =
        Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks()).await;
    let mut peer = fixture.accept_connection(true).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(success(ids[1]))));
    peer.write(&Packet::PubComp(success(ids[1]))).await;
    peer.expect_idle().await;
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn removed_filters_are_unsubscribed() {
    let store = store();
    for (filters, removed) in [
        (&["a", "b/#"][..], None),
        (&["a", "c"], Some("b/#")),
        (&["a", "c"], None),
    ] {
        let route_table = MemoryRouteTable::new();
        let mut sources = Vec::new();
        for filter in filters {
            route_table.add_ingress(filter, Outcome::Receipt);
            sources.push(source(filter, filter, 1));
        }
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, sources, Vec::new()).await;
        let mut peer = fixture.accept_connection(true).await;
        if let Some(removed) = removed {
            let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
                panic!("expected UNSUBSCRIBE for {removed}");
            };
            let unsubscribed = unsubscribe.filters.iter().map(|filter| filter.unwrap());
            let unsubscribed: Vec<_> = unsubscribed
                .map(|filter| filter.as_str().to_owned())
                .collect();
            assert_eq!(unsubscribed, [removed]);
            peer.unsuback(&unsubscribe).await;
        }
        peer.expect_idle().await;
        assert_eq!(peer.subscribes.len(), 2);
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.kill().await;
        assert_eq!(rows(&store).await, "FF");
    }
}

#[tokio::test(start_paused = true)]
async fn new_client_id_sends_the_unfinished_messages_of_the_old_one() {
    let store = store();
    for (name, present) in [("old", false), ("new", false), ("new", true)] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let mut broker = broker();
        broker.options.mqtt.client_id = Some(name.into());
        let mut fixture = Fixture::start_with_store(
            &store,
            broker,
            route_table,
            Vec::new(),
            vec![sink("out", 1)],
        )
        .await;
        let mut peer = fixture.accept_connection(present).await;
        let mut outcome = None;
        if name == "old" {
            outcome = Some(out.push(envelope("a", "unsent")));
        }
        let publish = peer.expect_publish().await;
        assert_eq!(
            (&publish.payload[..], publish.dup),
            (&b"unsent"[..], present)
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.kill().await;
        drop(outcome);
    }
}

#[tokio::test(start_paused = true)]
async fn restored_message_is_retried_after_quota_exceeded() {
    let store = store();
    let mut tries = 0;
    for run in 0..2 {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks).await;
        let mut peer = fixture.accept_connection(run > 0).await;
        if run == 0 {
            let _outcome = out.push(envelope("a", "1"));
            peer.expect_publish().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
            fixture.kill().await;
            continue;
        }
        for reason in [ReasonCode::QuotaExceeded, ReasonCode::Success] {
            let publish = peer.expect_publish().await;
            peer.puback(publish.packet_id.unwrap(), reason).await;
            tries += 1;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.kill().await;
    }
    assert_eq!((tries, &*rows(&store).await), (2, ""));
}

/// Known limitation: a route without a spool queues only in memory.
#[tokio::test(start_paused = true)]
async fn crash_loses_messages_queued_for_a_disconnected_broker() {
    let store = store();
    for present in [false, true] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks).await;
        if !present {
            let _queued = out.push(envelope("a", "lost"));
            let (_, _peer) = fixture.next_dial().await;
            fixture.kill().await;
            continue;
        }
        let mut peer = fixture.accept_connection(present).await;
        peer.expect_idle().await;
        fixture.kill().await;
    }
}

/// When a reload removes the broker, its in-flight messages return to their routes. A normal
/// shutdown keeps them for the next run.
#[tokio::test(start_paused = true)]
async fn in_flight_messages_of_a_removed_broker_are_deleted_from_the_store() {
    for (is_removed, expected_rows) in [(true, ""), (false, "Q")] {
        let store = store();
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks).await;
        let mut peer = fixture.accept_connection(false).await;
        let unfinished = out.push(envelope("a", "1"));
        peer.expect_publish().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(&*rows(&store).await, "Q", "the store has the only copy");
        if is_removed {
            fixture.client.abandon_in_flight();
        }
        fixture.stop.cancel();
        assert_eq!(unfinished.await, Outcome::Indeterminate);
        fixture.tasks.join_next().await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(&*rows(&store).await, expected_rows);
    }
}

#[tokio::test(start_paused = true)]
async fn restart_resends_a_message_only_within_its_timeout() {
    let store = store();
    for start in 0..3_u32 {
        let routes = MemoryRouteTable::new();
        let out = routes.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let stored = Some(load_stored_broker(&store).await);
        // The store's clock starts from the real time, so virtual time counts only after the load.
        tokio::time::sleep(Duration::from_secs(400) * start).await;
        let mut fixture = Fixture::start_with(broker(), routes.clone(), Vec::new(), sinks, stored);
        let mut peer = fixture.accept_connection(start > 0).await;
        let mut command = envelope("a", "open");
        command.deliver_by = Some(command.received_at + Duration::from_secs(600));
        let _outcome = (start == 0).then(|| out.push(command));
        if start < 2 {
            assert_eq!(peer.expect_publish().await.dup, start == 1);
        }
        peer.expect_idle().await;
        fixture.kill().await;
    }
}
