//! Tests of the guarantees in `docs/guides/delivery.md`, with routes that retry, spool and
//! dead-letter.

use weida_engine::adapter::memory::IngressProbe;
use weida_engine::engine::DeadLetterTarget;
use weida_engine::{DropCause, Outcome, SinkHandle};

use super::peer::id;
use super::*;
use crate::broker::store::rows::FilterRow;
use crate::codec::{
    Ack, Packet, Publish, QoS, ReasonCode, SubscribeOptions, SubscriptionId, Utf8Bytes,
};
use crate::routes::client::subscription_id;

fn puback(packet_id: u16) -> Option<Packet> {
    Some(Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success)))
}

fn subscription_id_of(filter: &str) -> SubscriptionId {
    subscription_id(&TopicFilter::parse(filter).unwrap())
}

/// Returns a QoS 1 message that the broker queued for a subscription.
fn queued(topic: &str, subscription: SubscriptionId, packet_id: u16) -> Packet {
    let mut publish = peer::publish(topic, "x", QoS::AtLeastOnce, packet_id);
    publish.properties.subscription_ids = std::iter::once(subscription).collect();
    Packet::Publish(publish)
}

/// Adds a route that is paused, or whose destination is down.
fn stalled_route(route_table: &MemoryRouteTable, name: &str, is_paused: bool) -> SinkHandle {
    let settings = RouteSettings {
        can_spool: true,
        ..RouteSettings::default()
    };
    route_table.add_route(name, settings).set_paused(is_paused);
    let sink = route_table.sink(&name.into()).unwrap();
    if !is_paused {
        sink.set_state(ConnectionState::Reconnecting("down".into()));
    }
    sink
}

#[tokio::test(start_paused = true)]
async fn poison_message_is_dead_lettered_and_the_rest_arrive_in_order() {
    for qos in [1, 2] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            ..RouteSettings::default()
        };
        route_table.add_route("out", settings);
        let mut broker = broker();
        broker.options.mqtt.version = VersionChoice::V311;
        let mut fixture = Fixture::start(
            broker,
            route_table.clone(),
            Vec::new(),
            vec![sink("out", qos)],
        );
        let _source = feed(&route_table, "out", &["1", "poison", "2", "3"]);
        let mut peer = fixture.accept_connection(false).await;
        let mut arrived = Vec::new();
        while arrived.len() < 3 {
            match peer.next().await.unwrap() {
                Packet::Publish(publish) if publish.payload == "poison" => {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    drop(peer);
                    peer = fixture.accept_connection(true).await;
                }
                Packet::Publish(publish) => {
                    peer.acknowledge(&publish).await;
                    arrived.push(publish.payload);
                }
                Packet::PubRel(ack) => peer.write(&Packet::PubComp(ack)).await,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(arrived, ["1", "2", "3"], "QoS {qos}");
        let dead = route_table.dead_letters();
        assert_eq!((dead.len(), &dead[0].0.payload[..]), (1, &b"poison"[..]));
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn poison_message_does_not_affect_other_routes() {
    for qos in [1, 2] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            ..RouteSettings::default()
        };
        route_table.add_route("a", settings.clone());
        route_table.add_route("b", settings);
        let mut broker = broker();
        broker.options.mqtt.version = VersionChoice::V311;
        let sinks = vec![sink("a", qos), sink("b", qos)];
        let mut fixture = Fixture::start(broker, route_table.clone(), Vec::new(), sinks);
        let _sources = [
            feed(&route_table, "a", &["poison", "good"]),
            feed(&route_table, "b", &["1", "2"]),
        ];
        let mut peer = fixture.accept_connection(false).await;
        let finished = |name| {
            let counters = route_table.counters(name);
            counters.delivered + counters.dead_lettered.total()
        };
        while finished("a") + finished("b") < 4 {
            // The broker is slow, so it reads several packets before it responds.
            let mut received = Vec::new();
            while let Ok(packet) = timeout(Duration::from_secs(1), peer.next()).await {
                match packet.unwrap() {
                    Packet::Publish(publish) => received.push(publish),
                    Packet::PubRel(ack) => peer.write(&Packet::PubComp(ack)).await,
                    other => panic!("{other:?}"),
                }
            }
            if received.iter().any(|publish| publish.payload == "poison") {
                drop(peer);
                peer = fixture.accept_connection(true).await;
                continue;
            }
            for publish in &received {
                peer.acknowledge(publish).await;
            }
        }
        assert_eq!(route_table.counters("b").delivered, 2, "QoS {qos}");
        assert_eq!(route_table.counters("a").dead_lettered.total(), 1);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_broker_gets_no_duplicate() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let outcome = out.push(envelope("a", "1"));
    let publish = peer.expect_publish().await;
    assert!(
        timeout(Duration::from_secs(600), peer.next())
            .await
            .is_err()
    );
    assert!(fixture.reason_of("out").contains("has not acknowledged"));
    peer.acknowledge(&publish).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    assert_eq!(fixture.route_table.state_of("out"), CONNECTED);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn quota_exceeded_is_retried_and_rejections_include_the_reason_string() {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        dead_letter: DeadLetterTarget::Store,
        ..RouteSettings::default()
    };
    let engine = route_table.add_route("out", settings);
    let mut fixture = Fixture::start(
        broker(),
        route_table.clone(),
        Vec::new(),
        vec![sink("out", 1)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let _source = feed(&route_table, "out", &["1"]);
    for _ in 0..30 {
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        peer.puback(packet_id, ReasonCode::QuotaExceeded).await;
    }
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    assert!(route_table.dead_letters().is_empty());
    let mut ack = Ack::new(packet_id, ReasonCode::NotAuthorized);
    ack.properties.reason_string = Some(Utf8Bytes::from_static("denied by ACL"));
    peer.write(&Packet::PubAck(ack)).await;
    peer.expect_idle().await;
    assert_eq!(route_table.dead_letters()[0].1, DropCause::NotAuthorized);
    let status = format!("{:?}", engine.status(Instant::now()));
    assert!(status.contains("denied by ACL"), "{status}");
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn no_matching_subscribers_is_a_drop_if_the_sink_needs_a_subscriber() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sinks = vec![BrokerSink {
        needs_subscriber: true,
        ..sink("out", 1)
    }];
    let mut fixture = Fixture::start(broker(), route_table, Vec::new(), sinks);
    let mut peer = fixture.accept_connection(false).await;
    let outcome = out.push(envelope("a", "1"));
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert_eq!(outcome.await, Outcome::Dropped(DropCause::NoSubscriber));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stalled_route_spools_and_does_not_block_others() {
    for is_paused in [false, true] {
        let route_table = MemoryRouteTable::new();
        let _sink = stalled_route(&route_table, "stalled", is_paused);
        let healthy = route_table.add_ingress("healthy", Outcome::Receipt);
        let sources = vec![source("stalled", "s", 1), source("healthy", "h", 1)];
        let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
        let mut peer = fixture.accept_connection(false).await;
        peer.publish("s", "waits", QoS::AtLeastOnce, 1).await;
        peer.publish("h", "goes", QoS::AtLeastOnce, 2).await;
        assert_eq!(peer.next().await, puback(1));
        assert_eq!(peer.next().await, puback(2));
        assert_eq!(healthy.seen(), 1);
        assert_eq!(fixture.route_table.counters("stalled").spooled, 1);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_or_pause_causes_no_redelivery_and_keeps_the_order() {
    for is_paused in [false, true] {
        let route_table = MemoryRouteTable::new();
        let mut sink = stalled_route(&route_table, "in", is_paused);
        let mut fixture = Fixture::start(
            broker(),
            route_table,
            vec![source("in", "a", 1)],
            Vec::new(),
        );
        let mut peer = fixture.accept_connection(false).await;
        let payloads = ["1", "2", "3"];
        for (packet_id, payload) in (1..).zip(payloads) {
            peer.publish("a", payload, QoS::AtLeastOnce, packet_id)
                .await;
        }
        // The client neither acknowledges nor disconnects.
        let hour = Duration::from_secs(3600);
        assert!(timeout(hour, peer.next()).await.is_err());

        fixture.route_table.route("in").set_paused(false);
        sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        sink.recv_many(&mut batch, 16).await;
        let arrived = batch.iter().map(|delivery| &delivery.envelope.payload);
        assert_eq!(arrived.collect::<Vec<_>>(), payloads);
        sink.complete(batch.iter().map(|delivery| (delivery.id, Outcome::Receipt)));
        for packet_id in 1..=3 {
            assert_eq!(peer.next().await, puback(packet_id));
        }
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_expires_in_its_route_is_rejected_to_the_broker() {
    let route_table = MemoryRouteTable::new();
    let _down = stalled_route(&route_table, "in", false);
    let mut fixture = Fixture::start(
        broker(),
        route_table,
        vec![source("in", "a", 1)],
        Vec::new(),
    );
    let mut peer = fixture.accept_connection(false).await;
    let mut publish = peer::publish("a", "x", QoS::AtLeastOnce, 1);
    publish.properties.message.message_expiry_secs = Some(2);
    peer.write(&Packet::Publish(publish)).await;
    let rejected = Ack::new(id(1), ReasonCode::ImplementationSpecificError);
    assert_eq!(peer.next().await, Some(Packet::PubAck(rejected)));
    assert_eq!(fixture.route_table.counters("in").expired, 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denied_messages_are_dead_lettered_and_do_not_block_others() {
    let payloads = [&["denied"][..], &["allowed"; 9]].concat().repeat(20);
    // An MQTT 3.1.1 broker can only close the connection. On a topic that it has accepted, only the
    // next message tells that from a full queue.
    for (version, limit) in [(VersionChoice::V5, 1), (VersionChoice::V311, 150)] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            ..RouteSettings::default()
        };
        route_table.add_route("out", settings);
        let mut broker = broker();
        broker.options.mqtt.version = version;
        let mut fixture = Fixture::start(
            broker,
            route_table.clone(),
            Vec::new(),
            vec![sink("out", 1)],
        );
        let mut peer = fixture.accept_connection(false).await;
        // Not Authorized for a topic that was accepted would mean a withdrawn permission.
        let messages = payloads.iter().map(|payload| match version {
            VersionChoice::V5 => envelope(payload, payload),
            _ => envelope("a", payload),
        });
        let _source = feed_envelopes(&route_table, "out", messages);
        let start = Instant::now();
        for _ in 0..180 {
            let mut publish = peer.expect_publish().await;
            while publish.payload == "denied" {
                if version == VersionChoice::V5 {
                    let packet_id = publish.packet_id.unwrap();
                    peer.puback(packet_id, ReasonCode::NotAuthorized).await;
                } else {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    drop(peer);
                    peer = fixture.accept_connection(true).await;
                }
                publish = peer.expect_publish().await;
            }
            peer.acknowledge(&publish).await;
        }
        peer.expect_idle().await;
        let elapsed = start.elapsed();
        assert!(elapsed.as_secs() < limit, "{version:?}: {elapsed:?}");
        let counters = route_table.counters("out");
        assert_eq!(
            (counters.delivered, route_table.dead_letters().len()),
            (180, 20)
        );
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_topic_and_many_headers_reach_the_broker() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let topic = "x".repeat(60_000);
    let mut message = envelope(&topic, "");
    for number in 0..500 {
        message.headers.push("n", number.to_string()).unwrap();
    }
    let _outcome = out.push(message);
    let publish = peer.expect_publish().await;
    let headers = publish.properties.message.user_properties.iter().count();
    assert_eq!((publish.topic.as_str(), headers), (&*topic, 500));
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn backpressure_on_the_broker_is_reported_while_it_lasts() {
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_ingress("slow", Outcome::Receipt);
    route_table.add_ingress("other", Outcome::Receipt);
    slow.hold();
    let sources = vec![source("slow", "s", 1), source("other", "o", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    for packet_id in 1..=20 {
        peer.publish("s", "x", QoS::AtLeastOnce, packet_id).await;
    }
    assert!(timeout(Duration::from_secs(6), peer.next()).await.is_err());
    let reason = fixture.metrics.status.snapshot().reason.unwrap();
    assert!(reason.contains("stopped receiving"), "{reason}");
    assert!(fixture.reason_of("other").ends_with("acknowledge: slow"));
    slow.release_all();
    for packet_id in 1..=20 {
        assert_eq!(peer.next().await, puback(packet_id));
    }
    assert_eq!(fixture.metrics.status.snapshot().reason, None);
    assert_eq!(fixture.route_table.state_of("other"), CONNECTED);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn qos_0_for_a_stalled_route_blocks_the_connection_only_briefly() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("stalled", Outcome::Receipt).stall();
    let healthy = route_table.add_ingress("healthy", Outcome::Receipt);
    let sources = vec![source("stalled", "s", 0), source("healthy", "h", 0)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    let start = Instant::now();
    for _ in 0..20_000 {
        peer.publish("s", "x", QoS::AtMostOnce, 0).await;
    }
    peer.publish("h", "x", QoS::AtMostOnce, 0).await;
    healthy.next().await;
    assert!(start.elapsed() < Duration::from_millis(300));
    let dropped = fixture.route_table.counters("stalled").dropped;
    assert!(dropped.of(DropCause::QueueFull) >= 20_000 - 16_384);
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn a_redelivery_after_a_reconnect_is_not_routed_again() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "#", 1));
    probe.hold();
    let mut peer = fixture.accept_connection(false).await;
    peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
    peer.publish("a", "2", QoS::AtLeastOnce, 2).await;
    peer.expect_idle().await;
    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    // The broker has lost the second message and uses its identifier for another.
    for (payload, packet_id) in [("1", 1), ("3", 2)] {
        let publish = peer::publish("a", payload, QoS::AtLeastOnce, packet_id);
        let dup = true;
        peer.write(&Packet::Publish(Publish { dup, ..publish }))
            .await;
    }
    peer.expect_idle().await;
    probe.release_all();
    assert_eq!(peer.next().await, puback(1));
    assert_eq!(peer.next().await, puback(2));
    let payloads = std::iter::from_fn(|| probe.try_next()).map(|envelope| envelope.payload);
    assert_eq!(payloads.collect::<Vec<_>>(), ["1", "2", "3"]);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_an_edited_filter_goes_to_the_routes_that_match() {
    let route_table = MemoryRouteTable::new();
    let wide = route_table.add_ingress("wide", Outcome::Receipt);
    let alarms = route_table.add_ingress("alarms", Outcome::Receipt);
    let sources = vec![source("wide", "p/#", 1), source("alarms", "p/+/alarm", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(true).await;
    let unknown_id = SubscriptionId::new(1).unwrap();
    for (packet_id, topic, subscription, seen) in [
        (1, "p/7/temp", subscription_id_of("p/+/temp"), (1, 0)),
        (2, "p/7/temp", unknown_id, (2, 0)),
        (3, "p/7/alarm", subscription_id_of("p/+/alarm"), (2, 1)),
    ] {
        peer.write(&queued(topic, subscription, packet_id)).await;
        assert_eq!(peer.next().await, puback(packet_id));
        assert_eq!((wide.seen(), alarms.seen()), seen);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn each_route_gets_a_backlog_once_across_configuration_changes() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let both = ["p/7/#", "p/+/t"];
    // Each case: the routes, the subscriptions that the broker has queued a copy for, and the
    // number of messages that each route receives.
    for (routes, backlog, expected) in [
        (&[("a", "p/7/#"), ("b", "p/+/t")][..], both, &[1, 1][..]),
        // Reordered and renamed.
        (&[("c", "p/+/t"), ("a", "p/7/#")], both, &[1, 1]),
        // Edited, restarted, and edited again before the backlog is gone.
        (&[("c", "p/+/+"), ("a", "p/7/#")], both, &[1, 1]),
        (&[("c", "p/+/+"), ("a", "p/7/#")], both, &[1, 1]),
        (&[("c", "p/#"), ("a", "p/7/#")], both, &[1, 1]),
        // Removed and added again.
        (&[("a", "p/7/#")], ["p/7/#", "p/#"], &[1]),
        (&[("a", "p/7/#"), ("c", "p/#")], ["p/7/#", "p/#"], &[1, 1]),
    ] {
        let route_table = MemoryRouteTable::new();
        let mut probes = Vec::new();
        let mut sources = Vec::new();
        for (name, filter) in routes {
            probes.push(route_table.add_ingress(name, Outcome::Receipt));
            sources.push(source(name, filter, 1));
        }
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, sources, Vec::new()).await;
        let mut peer = fixture.accept_connection(true).await;
        for (packet_id, filter) in (1..).zip(backlog) {
            peer.write(&queued("p/7/t", subscription_id_of(filter), packet_id))
                .await;
        }
        // UNSUBSCRIBE is never acknowledged, as if the process were killed first.
        while timeout(Duration::from_secs(1), peer.next()).await.is_ok() {}
        let seen: Vec<_> = probes.iter().map(IngressProbe::seen).collect();
        assert_eq!(seen, expected, "{routes:?}");
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_without_a_route_is_dead_lettered_or_stays_at_the_broker() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
        // Each case: the filters (one route each), and each route's received and dead-lettered
        // counts for a message queued for `plant/#`.
        for (filters, expected) in [
            (&["other", "plant/#"][..], &[(0, 0), (1, 0)][..]),
            (&["other", "plnat/#"], &[(0, 0), (1, 1)]),
            (&["other"], &[(1, 1)]),
            (&[], &[]),
        ] {
            let route_table = MemoryRouteTable::new();
            route_table.store_dead_letters();
            let mut sources = Vec::new();
            for filter in filters {
                route_table.add_ingress(filter, Outcome::Receipt);
                sources.push(source(filter, filter, 1));
            }
            let mut broker = broker();
            broker.options.mqtt.version = version;
            let mut fixture =
                Fixture::start_with_store(&store, broker, route_table, sources, Vec::new()).await;
            let mut peer = fixture.accept_connection(true).await;
            assert!(!peer.connect.as_ref().unwrap().clean_start);
            peer.write(&match version {
                VersionChoice::V5 => queued("plant/7", subscription_id_of("plant/#"), 1),
                _ => Packet::Publish(peer::publish("plant/7", "x", QoS::AtLeastOnce, 1)),
            })
            .await;
            let mut is_acknowledged = false;
            while let Ok(packet) = timeout(Duration::from_secs(15), peer.next()).await {
                match packet.unwrap() {
                    Packet::Unsubscribe(unsubscribe) => peer.unsuback(&unsubscribe).await,
                    packet => {
                        assert_eq!(Some(packet), puback(1));
                        is_acknowledged = true;
                    }
                }
            }
            assert_eq!(is_acknowledged, !filters.is_empty());
            let counters = filters
                .iter()
                .map(|route| fixture.route_table.counters(route));
            let counters = counters.map(|row| (row.received, row.dead_lettered.total()));
            assert_eq!(counters.collect::<Vec<_>>(), expected, "{filters:?}");
            fixture.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn removed_filter_backlog_is_dead_lettered_despite_overlapping_route() {
    // The filters of successive runs, and the dead letters of each route in the last one.
    for (runs, expected) in [
        // The `#` route subscribed after the message was queued, so it has no copy of its own.
        (&[&["p/+/t"][..], &["p/+/t", "#"], &["#"]][..], &[1][..]),
        // The route with the mistyped filter dead-letters the message.
        (&[&["#", "p/+/t"], &["#", "p/+/typo"]], &[0, 1]),
    ] {
        let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
        for (run, filters) in (1..).zip(runs) {
            let route_table = MemoryRouteTable::new();
            route_table.store_dead_letters();
            let mut sources = Vec::new();
            for filter in *filters {
                route_table.add_ingress(filter, Outcome::Receipt);
                sources.push(source(filter, filter, 1));
            }
            let mut fixture =
                Fixture::start_with_store(&store, broker(), route_table, sources, Vec::new()).await;
            let mut peer = fixture.accept_connection(run > 1).await;
            if run == runs.len() {
                peer.write(&queued("p/7/t", subscription_id_of("p/+/t"), 1))
                    .await;
                while timeout(Duration::from_secs(1), peer.next()).await.is_ok() {}
                let counters = filters
                    .iter()
                    .map(|route| fixture.route_table.counters(route));
                let dead_letters = counters.map(|row| row.dead_lettered.total());
                assert_eq!(dead_letters.collect::<Vec<_>>(), expected, "{filters:?}");
            }
            peer.expect_idle().await;
            fixture.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscription_with_no_local_is_replaced_once_and_without_a_gap() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let mut stored = load_stored_broker(&store).await;
    let (rows, _) = stored.session("b", "gw");
    rows.save_session(Vec::new());
    let options = SubscribeOptions {
        no_local: true,
        ..SubscribeOptions::default()
    };
    rows.put_filter(&FilterRow::new("a/#", options, None));
    let stop = CancellationToken::new();
    let writing = stored.writer.run(BodyRefCounts::default(), stop);
    assert!(timeout(Duration::from_secs(1), writing).await.is_err());

    let replaced = ["+a/#", "+shared", "-a/#", "+a/#", "-shared"];
    for (no_local, expected) in [
        (false, &replaced[..]),
        (false, &["+a/#"]),
        (true, &["+a/#"]),
        (false, &replaced),
    ] {
        let route_table = MemoryRouteTable::new();
        route_table.add_ingress("in", Outcome::Receipt);
        let _out = route_table.add_egress("out", 8);
        let mut broker = broker();
        broker.options.mqtt.no_local = no_local;
        let sources = vec![source("in", "a/#", 1)];
        let sinks = vec![sink("out", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker, route_table, sources, sinks).await;
        let mut peer = fixture.accept_connection(true).await;
        let mut requests = Vec::new();
        while let Ok(packet) = timeout(Duration::from_secs(1), peer.next_raw()).await {
            let (sign, filter) = match packet.unwrap() {
                Packet::Subscribe(subscribe) => {
                    assert_eq!(
                        subscribe.properties.subscription_id,
                        Some(subscription_id_of("a/#"))
                    );
                    peer.suback(&subscribe, vec![ReasonCode::GrantedQos1]).await;
                    ('+', subscribe.filters.iter().next().unwrap().filter)
                }
                Packet::Unsubscribe(unsubscribe) => {
                    peer.unsuback(&unsubscribe).await;
                    ('-', unsubscribe.filters.iter().next().unwrap())
                }
                other => panic!("{other:?}"),
            };
            let filter = filter.unwrap();
            let name = filter.share_name().map_or(filter.as_str(), |_| "shared");
            requests.push(format!("{sign}{name}"));
        }
        assert_eq!(requests, expected);
        assert_eq!(fixture.route_table.state_of("in"), CONNECTED);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stored_client_id_overrides_the_default() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    for (configured, used) in [
        (Some("old-default"), "old-default"),
        (None, "old-default"),
        (Some("explicit"), "explicit"),
    ] {
        let route_table = MemoryRouteTable::new();
        route_table.add_ingress("in", Outcome::Receipt);
        let mut broker = broker();
        broker.options.mqtt.client_id = configured.map(Into::into);
        let sources = vec![source("in", "a", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker, route_table, sources, Vec::new()).await;
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        assert_eq!(peer.connect.unwrap().client_id.as_str(), used);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_two_way_bridge_ignores_the_retained_set_of_a_resumed_3_1_1_session() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    for (session_present, forwarded) in [(false, 1), (true, 0)] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let mut broker = broker();
        broker.options.mqtt.version = VersionChoice::V311;
        let sources = vec![BrokerSource {
            is_two_way: true,
            ..source("in", "#", 1)
        }];
        let mut fixture =
            Fixture::start_with_store(&store, broker, route_table, sources, Vec::new()).await;
        let mut peer = fixture.accept_connection(session_present).await;
        let mut publish = peer::publish("door", "closed", QoS::AtLeastOnce, 1);
        publish.retain = true;
        peer.expect_idle().await;
        peer.write(&Packet::Publish(publish)).await;
        assert_eq!(peer.next().await, puback(1));
        assert_eq!(probe.seen(), forwarded);
        assert_eq!(fixture.route_table.counters("in").filtered, 1 - forwarded);
        fixture.kill().await;
    }
}
