//! Tests of the sessions that separate a route that spills from the other routes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use weida_engine::DropCause;

use super::super::assignment::SessionAssignment;
use super::peer::id;
use super::*;
use crate::broker::store::rows::FilterRow;
use crate::codec::{Ack, Packet, QoS, ReasonCode, SubscribeOptions};

const FIRST: &str = "weida-0909090909090909";
const SECOND: &str = "weida-0909090909090909-session-2";

/// Returns a broker with the default client ID.
fn default_broker() -> Broker {
    let mut broker = broker();
    broker.options.mqtt.client_id = None;
    broker
}

/// Parses routes such as `"up:a/#,b/#! alarms:c/#"`: ID and filters. `!` marks
/// a route that spills, `=` one that needs the session of the sinks, `~` one that needs it only
/// without MQTT 5, and `?` one with QoS 0.
fn sources(text: &str) -> Vec<BrokerSource> {
    let parse = |text: &str| {
        let (name, rest) = text.split_once(':').unwrap();
        let filters = rest.trim_end_matches(['!', '=', '~', '?']);
        let filters = filters.split(',');
        BrokerSource {
            filters: filters
                .map(|filter| TopicFilter::parse(filter).unwrap())
                .collect(),
            spills: rest.contains('!'),
            needs_sink_session: rest.contains('='),
            reads_sinks: rest.contains(['=', '~']),
            ..source(name, "#", u8::from(!rest.contains('?')))
        }
    };
    text.split_whitespace().map(parse).collect()
}

/// Applies each configuration in turn. Returns the routes of each session after the last one.
fn assign(broker: &Broker, steps: &[&str]) -> String {
    let mut assignment = SessionAssignment::restore(broker, GatewayId([9; 8]), &[]).unwrap();
    let mut sessions = Vec::new();
    for step in steps {
        let config = config(broker.clone(), sources(step), Vec::new());
        sessions = assignment.assign(&config).unwrap();
    }
    let names = sessions.iter().map(|routes| {
        let names = routes.sources.iter().map(|source| source.route.id.as_str());
        names.collect::<Vec<_>>().join(" ")
    });
    names.collect::<Vec<_>>().join("|")
}

#[test]
fn new_route_shares_no_session_with_a_route_that_spills() {
    let rows: [(&[&str], _); 8] = [
        (&["s:a!~ t:b!~"], "s|t"),
        (&["s:a!"], "s"),
        (&["p:a q:b"], "p q"),
        (&["s:a! p:b t:c! q:d"], "p q|s|t"),
        (&["s:a!", "s:a! p:b q:c"], "s|p q"),
        (&["p:#", "s:#! p:#"], "p|s"),
        (&["p:a s:b!", "p:a", "p:a t:c!"], "p|t"),
        (&["s:a!= p:b"], "s|p"),
    ];
    for (steps, expected) in rows {
        assert_eq!(assign(&default_broker(), steps), expected, "{steps:?}");
    }
    assert_eq!(assign(&broker(), &["s:a! p:b"]), "s p", "client_id is set");
    assert_eq!(assign(&default_broker(), &["s:a!= p:b="]), "s p");
}

#[test]
fn new_route_shares_no_session_with_an_overlapping_filter() {
    for (routes, expected) in [
        ("p:a/# q:a/+/x r:b", "p r|q"),
        ("p:a/# q:a/1 r:a/2 s:+/2", "p|q r|s"),
        // Equal filters are one subscription.
        ("p:a/# q:a/#", "p q"),
        // Two sessions would each get a part of a shared subscription's messages.
        ("p:b/# q:$share/g/a r:$share/g/a,$share/g/b/1", "p|q r"),
        ("p:$share/g/a q:$share/g/a!", "p q"),
    ] {
        assert_eq!(assign(&default_broker(), &[routes]), expected);
    }
}

#[test]
fn shared_route_is_apart_from_routes_that_keep_a_backlog() {
    let rows: [(&[&str], _); 6] = [
        (&["s:$share/g/a t:$share/h/b"], "s t"),
        (&["s:$share/g/a p:b t:$share/h/c q:d"], "p q|s t"),
        (&["s:$share/g/a p:b?"], "s p"),
        (&["s:$share/g/a", "s:$share/g/a p:b"], "s|p"),
        (&["s:a p:b", "s:$share/g/a p:b"], "p|s"),
        (&["s:$share/g/a", "s:$share/g/a p:b="], "p|s"),
    ];
    for (steps, expected) in rows {
        assert_eq!(assign(&default_broker(), steps), expected, "{steps:?}");
    }
}

#[test]
fn edited_route_stays_in_its_session() {
    let rows = [
        // Reordered, with another filter, and with or without `spill`.
        ("p:a/# s:b/#!", "s:b/#! p:a/#", "p|s"),
        ("p:a/# s:b/#!", "p:a/# s:c/#!", "p|s"),
        ("p:a/# s:b/#!", "p:a/# s:#!", "p|s"),
        ("p:a/# s:b/#!", "p:a/# s:b/#", "p|s"),
        ("p:a/# s:b/#", "p:a/# s:b/#!", "p s"),
        ("p:a/# s:b/#!", "s:b/#!", "|s"),
        // Equal filters.
        ("p:# s:#!", "s:#! p:#", "p|s"),
        ("p:# s:#!", "p:#! s:#", "p|s"),
        // A new ID is placed like any new route.
        ("p:a s:b,c!", "p:a s:b! t:c", "p t|s"),
        // Only the need to recognize echoes moves a route.
        ("p:a s:b!", "p:a s:b!=", "p s|"),
    ];
    for (before, after, expected) in rows {
        assert_eq!(
            assign(&default_broker(), &[before, after]),
            expected,
            "{after}"
        );
    }
}

/// Starts a process with these routes. Returns their probes too.
async fn start(store: &Arc<MemoryStore>, routes: &str) -> (Fixture, Vec<IngressProbe>) {
    let route_table = MemoryRouteTable::new();
    let sources = sources(routes);
    route_table.store_dead_letters();
    let add =
        |source: &BrokerSource| route_table.add_ingress(source.route.id.as_str(), Outcome::Receipt);
    let probes = sources.iter().map(add).collect();
    let fixture =
        Fixture::start_with_store(store, default_broker(), route_table, sources, Vec::new());
    (fixture.await, probes)
}

fn reload(fixture: &Fixture, routes: &str, unchanged: &[&str]) {
    let next = config(default_broker(), sources(routes), Vec::new());
    let unchanged: Vec<_> = unchanged.iter().map(|&route| route.into()).collect();
    let cx = context(&fixture.route_table, None);
    fixture.client.prepare(&next, &cx, &unchanged).unwrap()();
}

/// Accepts the connections of both sessions.
async fn accept_both(fixture: &mut Fixture, session_present: bool) -> [ScriptedBroker; 2] {
    let mut peers = BTreeMap::new();
    for _ in 0..2 {
        let peer = fixture.accept_connection(session_present).await;
        let connect = peer.connect.as_ref().unwrap();
        assert!(!connect.clean_start);
        peers.insert(connect.client_id.as_str().to_owned(), peer);
    }
    [FIRST, SECOND].map(|client_id| peers.remove(client_id).unwrap())
}

async fn subscribed(peer: &mut ScriptedBroker) -> Vec<String> {
    peer.expect_idle().await;
    let filters = peer
        .subscribes
        .iter()
        .flat_map(|subscribe| subscribe.filters.iter());
    filters
        .map(|entry| entry.filter.unwrap().as_str().to_owned())
        .collect()
}

/// Sends a message that the broker queued for `filter`, and expects its acknowledgement.
async fn deliver(peer: &mut ScriptedBroker, filter: &str, topic: &str) {
    let mut publish = peer::publish(topic, "queued", QoS::AtLeastOnce, 1);
    let subscription = crate::routes::client::subscription_id(&TopicFilter::parse(filter).unwrap());
    publish.properties.subscription_ids.push(subscription);
    peer.write(&Packet::Publish(publish)).await;
    let puback = Packet::PubAck(Ack::new(id(1), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(puback));
}

async fn confirm_unsubscribe(peer: &mut ScriptedBroker) {
    let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
        panic!("expected UNSUBSCRIBE");
    };
    peer.unsuback(&unsubscribe).await;
}

/// Runs a process until both of its sessions are in the store.
async fn store_with_sessions(routes: &str) -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let (mut fixture, _probes) = start(&store, routes).await;
    for peer in &mut accept_both(&mut fixture, false).await {
        peer.expect_idle().await;
    }
    fixture.kill().await;
    store
}

#[tokio::test(start_paused = true)]
async fn route_that_a_reload_adds_is_not_stopped_by_a_full_spool() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let (mut fixture, probes) = start(&store, "s:a/#!").await;
    probes[0].stall();
    fixture.accept_connection(false).await.expect_idle().await;
    let alarms = fixture.route_table.add_ingress("p", Outcome::Receipt);
    reload(&fixture, "s:a/#! p:b/#", &["s"]);
    let [mut first, mut second] = accept_both(&mut fixture, false).await;
    assert_eq!(subscribed(&mut first).await, ["a/#"]);
    assert_eq!(subscribed(&mut second).await, ["b/#"]);
    for packet_id in 1..=20 {
        first.publish("a/1", "", QoS::AtLeastOnce, packet_id).await;
    }
    tokio::time::sleep(Duration::from_secs(6)).await;
    deliver(&mut second, "b/#", "b/1").await;
    assert_eq!((alarms.seen(), fixture.metrics.shared_stall()), (1, None));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reordered_routes_with_equal_filters_find_their_backlogs_after_a_restart() {
    let store = store_with_sessions("p:a/# s:a/#!").await;
    let (mut fixture, probes) = start(&store, "s:a/# p:a/#!").await;
    let [_first, mut second] = accept_both(&mut fixture, true).await;
    deliver(&mut second, "a/#", "a/1").await;
    assert_eq!((probes[0].seen(), probes[1].seen()), (1, 0));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shared_session_keeps_its_routes_and_reports_a_stall() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let mut stored = load_stored_broker(&store).await;
    let rows = stored.session("b", FIRST).0;
    rows.save_session(Vec::new());
    for (route, filter) in [("s", "a/#"), ("p", "b/#")] {
        let id = crate::routes::client::subscription_id(&TopicFilter::parse(filter).unwrap());
        let mut row = FilterRow::new(filter, SubscribeOptions::default(), Some(id));
        row.readers.push(route.to_owned());
        rows.put_filter(&row);
    }
    let stop = CancellationToken::new();
    stop.cancel();
    stored
        .writer
        .run(BodyRefCounts::default(), stop)
        .await
        .unwrap();

    let (mut fixture, probes) = start(&store, "s:a/#! p:b/#").await;
    let mut peer = fixture.accept_connection(true).await;
    assert_eq!(subscribed(&mut peer).await, ["a/#", "b/#"]);
    probes[0].stall();
    for packet_id in 1..=20 {
        peer.publish("a/1", "", QoS::AtLeastOnce, packet_id).await;
    }
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(fixture.metrics.shared_stall().is_some());
    probes[0].resume();
    for _ in 1..=20 {
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    assert_eq!(fixture.metrics.shared_stall(), None);
    assert_eq!(fixture.dials.load(Ordering::Relaxed), 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_of_a_removed_route_is_drained_closed_and_used_again() {
    let store = store_with_sessions("p:a/+ s:a/#!").await;
    let (mut fixture, probes) = start(&store, "p:a/+").await;
    let [mut first, mut second] = accept_both(&mut fixture, true).await;
    confirm_unsubscribe(&mut second).await;
    // The remaining route has its own copy of this message.
    deliver(&mut second, "a/#", "a/1").await;
    assert_eq!(probes[0].seen(), 0);
    assert_eq!(fixture.route_table.dead_letters()[0].1, DropCause::BadName);
    tokio::select! {
        packet = first.next() => panic!("unexpected {packet:?}"),
        packet = second.next() => assert!(matches!(packet, Some(Packet::Disconnect(_)))),
    }
    drop(second);
    first.expect_idle().await;
    assert_eq!(
        fixture.metrics.status.snapshot().state,
        BrokerState::Running
    );
    assert_eq!(load_stored_broker(&store).await.sessions.len(), 1);

    let added = fixture.route_table.add_ingress("t", Outcome::Receipt);
    reload(&fixture, "p:a/+ t:c!", &["p"]);
    let mut second = fixture.accept_connection(true).await;
    first.expect_idle().await;
    deliver(&mut second, "c", "c").await;
    assert_eq!(added.seen(), 1);
    assert_eq!(load_stored_broker(&store).await.sessions.len(), 2);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_that_no_route_can_dead_letter_stays_at_the_broker() {
    let store = store_with_sessions("p:a s:b!").await;
    let (mut fixture, _probes) = start(&store, "p:a?").await;
    let mut peers = [
        fixture.accept_connection(true).await,
        fixture.accept_connection(true).await,
    ];
    peers.sort_by_key(|peer| peer.connect.as_ref().unwrap().client_id.as_str() == SECOND);
    let [_first, mut second] = peers;
    confirm_unsubscribe(&mut second).await;
    let publish = peer::publish("b", "queued", QoS::AtLeastOnce, 1);
    second.write(&Packet::Publish(publish)).await;
    second.expect_idle().await;
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn filter_that_changes_sessions_keeps_its_backlog_and_is_never_unsubscribed_in_both() {
    for routes in ["p:a,b", "s:b!= p:a"] {
        let store = store_with_sessions("p:a s:b!").await;
        let (mut fixture, probes) = start(&store, routes).await;
        let [mut first, mut second] = accept_both(&mut fixture, true).await;
        deliver(&mut second, "b", "b").await;
        assert_eq!(probes[0].seen(), 1);
        second.expect_idle().await;
        assert!(subscribed(&mut first).await.contains(&"b".to_owned()));
        confirm_unsubscribe(&mut second).await;
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn shared_route_leaves_a_mixed_session_and_neither_route_loses_its_backlog() {
    const SHARED: &str = "$share/g/a";
    let expiry = |peer: &ScriptedBroker| {
        let connect = peer.connect.as_ref().unwrap();
        connect.properties.session_expiry_secs
    };
    // Both routes need the session of the sinks, so they share it.
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let (mut fixture, _probes) = start(&store, "s:$share/g/a= p:b=").await;
    let mut mixed = fixture.accept_connection(false).await;
    assert_eq!(subscribed(&mut mixed).await.len(), 2);
    assert_eq!(expiry(&mixed), Some(u32::MAX));
    fixture.kill().await;

    let (mut fixture, probes) = start(&store, "s:$share/g/a p:b").await;
    let [mut first, mut second] = accept_both(&mut fixture, true).await;
    assert_eq!(expiry(&first), Some(u32::MAX));
    assert_eq!(expiry(&second), Some(3600));
    deliver(&mut first, SHARED, "a").await;
    deliver(&mut first, "b", "b").await;
    assert_eq!(subscribed(&mut second).await, [SHARED]);
    confirm_unsubscribe(&mut first).await;
    deliver(&mut first, SHARED, "a").await;
    assert_eq!([probes[0].seen(), probes[1].seen()], [2, 1]);
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_moved_filter_reaches_its_route_after_a_restart_and_a_reload() {
    let store = store_with_sessions("p:a s:b!").await;
    let (mut fixture, _probes) = start(&store, "p:a,b").await;
    let [mut first, mut second] = accept_both(&mut fixture, true).await;
    first.expect_idle().await;
    confirm_unsubscribe(&mut second).await;
    second.expect_idle().await;
    fixture.kill().await;

    let (mut fixture, probes) = start(&store, "p:a,b").await;
    let mut peers = accept_both(&mut fixture, true).await;
    deliver(&mut peers[1], "b", "b").await;
    assert_eq!(probes[0].seen(), 1);
    reload(&fixture, "p:a,b", &["p"]);
    drop(peers);
    let [_first, mut second] = accept_both(&mut fixture, true).await;
    deliver(&mut second, "b", "b").await;
    // Some brokers have no Subscription Identifiers.
    second.publish("b", "queued", QoS::AtLeastOnce, 2).await;
    assert!(matches!(second.next().await, Some(Packet::PubAck(_))));
    assert_eq!(
        (probes[0].seen(), fixture.route_table.dead_letters().len()),
        (3, 0)
    );
    // The backlog of another filter still has no route.
    deliver(&mut second, "#", "b").await;
    assert_eq!(
        (probes[0].seen(), fixture.route_table.dead_letters().len()),
        (3, 1)
    );
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_removed_route_is_not_repeated_to_a_route_with_the_same_filter() {
    let store = store_with_sessions("p:a s:a!").await;
    let (mut fixture, probes) = start(&store, "p:a").await;
    let [_first, mut second] = accept_both(&mut fixture, true).await;
    deliver(&mut second, "a", "a").await;
    assert_eq!(
        (probes[0].seen(), fixture.route_table.dead_letters().len()),
        (0, 1)
    );
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn moved_filter_stays_in_its_old_session_while_the_broker_refuses_the_new_subscription() {
    let store = store_with_sessions("p:a s:b!").await;
    for is_restarted in [false, true] {
        let (mut fixture, probes) = start(&store, "p:a,b").await;
        let [mut first, mut second] = accept_both(&mut fixture, true).await;
        for code in [ReasonCode::from_code(1).unwrap(), ReasonCode::QuotaExceeded] {
            let subscribe = first.expect_subscribe().await;
            first.suback(&subscribe, vec![code]).await;
        }
        second.expect_idle().await;
        deliver(&mut second, "b", "b").await;
        assert_eq!(probes[0].seen(), 1);
        if is_restarted {
            let refused_at = Instant::now();
            tokio::select! {
                packet = first.next() => panic!("unexpected {packet:?}"),
                () = confirm_unsubscribe(&mut second) => {}
            }
            assert!(refused_at.elapsed() > Duration::from_secs(59));
            assert_eq!(subscribed(&mut first).await, ["a", "b", "b"]);
        }
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_store_leaves_no_subscription_in_two_sessions() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let (mut fixture, probes) = start(&store, "s:b! p:a").await;
    let [mut first, mut second] = accept_both(&mut fixture, true).await;
    assert_eq!(subscribed(&mut first).await, ["a"]);
    deliver(&mut first, "b", "b").await;
    assert_eq!(probes[0].seen(), 1);
    confirm_unsubscribe(&mut second).await;
    confirm_unsubscribe(&mut first).await;
    fixture.stop().await;
}

/// Serves the connections of the next minute as a broker without MQTT 5, which has a message queued
/// for topic `b` in the second session if `has_backlog`. Returns the filters of each session.
async fn serve_without_mqtt_5(fixture: &mut Fixture, has_backlog: bool) -> [Vec<String>; 2] {
    let filters = RefCell::new([Vec::new(), Vec::new()]);
    let is_queued = Cell::new(has_backlog);
    let serve = async |mut peer: ScriptedBroker| {
        let Some(Packet::Connect(connect)) = peer.next_raw().await else {
            return;
        };
        if connect.version.is_v5() {
            return peer.write_raw(&[0x20, 2, 0, 1]).await;
        }
        peer.version = connect.version;
        peer.write_raw(&[0x20, 2, u8::from(has_backlog), 0]).await;
        let session = usize::from(connect.client_id.as_str() == SECOND);
        if session == 1 && is_queued.get() {
            peer.publish("b", "queued", QoS::AtLeastOnce, 1).await;
        }
        loop {
            let packet = timeout(Duration::from_millis(10), peer.next()).await;
            for subscribe in peer.subscribes.drain(..) {
                let entries = subscribe.filters.iter();
                let names = entries.map(|entry| entry.filter.unwrap().as_str().to_owned());
                filters.borrow_mut()[session].extend(names);
            }
            match packet {
                Ok(Some(Packet::Unsubscribe(unsubscribe))) => peer.unsuback(&unsubscribe).await,
                Ok(Some(Packet::PubAck(_))) => is_queued.set(false),
                Ok(Some(Packet::Disconnect(_)) | None) => return,
                Ok(Some(_)) | Err(_) => {}
            }
        }
    };
    let streams = futures_util::stream::poll_fn(|cx| fixture.streams.poll_recv(cx));
    let broker =
        streams.for_each_concurrent(None, |(_, stream)| serve(ScriptedBroker::new(stream)));
    timeout(Duration::from_secs(60), broker).await.unwrap_err();
    filters.take()
}

#[tokio::test(start_paused = true)]
async fn routes_that_read_a_sink_share_its_session_once_the_broker_lacks_mqtt_5() {
    let routes = "s:a!~ t:b!~";
    for had_mqtt_5 in [false, true] {
        let store = if had_mqtt_5 {
            store_with_sessions(routes).await
        } else {
            Arc::new(MemoryStore::new(1 << 16, 1 << 24))
        };
        let (mut fixture, probes) = start(&store, routes).await;
        let [first, second] = serve_without_mqtt_5(&mut fixture, had_mqtt_5).await;
        assert!(first.contains(&"b".to_owned()), "{first:?}");
        assert!(had_mqtt_5 || second.is_empty(), "{second:?}");
        assert_eq!(probes[1].seen() > 0, had_mqtt_5);
        assert_eq!(load_stored_broker(&store).await.sessions.len(), 1);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn routes_share_a_session_if_the_broker_allows_one_per_login() {
    for is_taken_over in [false, true] {
        let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
        let route_table = MemoryRouteTable::new();
        let mut broker = default_broker();
        broker.common.username = Some("gateway".into());
        route_table.add_ingress("p", Outcome::Receipt);
        let probe = route_table.add_ingress("q", Outcome::Receipt);
        let sources = sources("p:a/# q:a/1");
        let mut fixture =
            Fixture::start_with_store(&store, broker, route_table, sources, Vec::new()).await;
        let mut first = fixture.accept_connection(false).await;
        assert_eq!(subscribed(&mut first).await, ["a/#"]);
        let mut reader = fixture.accept_connection(is_taken_over).await;
        // One loss of the first connection may be a coincidence.
        drop(first);
        assert_eq!(reader.next_raw().await, None);
        let first = fixture.accept_connection(true).await;
        // An outage, which ends both connections, is no evidence.
        drop(fixture.accept_connection(is_taken_over).await);
        drop(first);
        let first = fixture.accept_connection(true).await;
        reader = fixture.accept_connection(is_taken_over).await;
        if is_taken_over {
            drop(first);
            assert_eq!(reader.next_raw().await, None);
            reader = fixture.accept_connection(true).await;
            assert_eq!(reader.connect.as_ref().unwrap().client_id.as_str(), FIRST);
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(subscribed(&mut reader).await.contains(&"a/1".to_owned()));
        deliver(&mut reader, "a/1", "a/1").await;
        assert_eq!(probe.seen(), 1);
        assert!(fixture.streams.is_empty(), "no further connection");
        let stored = load_stored_broker(&store).await.sessions.len();
        assert_eq!(stored, if is_taken_over { 1 } else { 2 });
        fixture.kill().await;
    }
}
