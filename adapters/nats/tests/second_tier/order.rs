//! Tests of message order and `max_deliver` across kills, pauses and a full stream.

use std::time::Duration;

use serde_json::json;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::engine::{Ordering, RouteSettings};
use weida_engine::{MemoryRouteTable, Outcome, RouteTable};
use weida_nats::metrics::{NACKED, PUBLISH_ACKS, REDELIVERED};
use weida_testkit::{TcpRelay, eventually, eventually_some};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, broker_config, connect_client, envelope,
    next, stream, stream_sink, stream_source,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::streams::{orders, server_with_orders};
use crate::support::TestEndpoint;
use crate::with_both;

with_both! {
    killed_gateways_messages_are_redelivered_before_newer_ones;
    exclusive_consumer_does_not_wait_for_ack_wait_after_a_kill;
    paused_route_leaves_its_messages_to_another_gateway;
    lost_delivery_of_a_default_consumer_is_not_overtaken;
    delivery_to_another_client_of_a_named_consumer_is_left_to_it;
    pauses_do_not_use_up_max_deliver;
    half_open_connection_loses_no_messages;
    second_gateway_continues_a_total_order;
    old_message_does_not_acknowledge_one_of_a_recreated_stream;
    full_stream_keeps_the_order_while_it_is_drained;
    redelivered_message_is_stored_once;
}

const MESSAGES: u64 = 400;
const LONG_ACK_WAIT: &str = "ack_wait = '10m'";

async fn server_with_backlog(version: Version) -> (Server, TestClient) {
    let (server, client) = server_with_orders(version).await;
    for number in 0..MESSAGES {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    (server, client)
}

fn source(from: Table, ordering: Ordering) -> TestEndpoint {
    let mut source = stream_source("in", from);
    source.spec.settings.ordering = ordering;
    source
}

fn start(server: &Server, endpoint: &TestEndpoint) -> (Fixture, IngressProbe) {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let sources = vec![endpoint.clone()];
    (Fixture::reading(server, route_table, sources), probe)
}

/// Starts a gateway whose route admits nothing, and waits until it holds a full window.
async fn start_stalled(server: &Server, endpoint: &TestEndpoint) -> (Fixture, IngressProbe) {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let sources = vec![endpoint.clone()];
    let fixture = Fixture::reading(server, route_table, sources);
    let client = connect_client(server).await;
    let is_full = || async {
        let list = client.try_api("CONSUMER.LIST.ORDERS", json!({})).await;
        let info = &list["consumers"][0];
        (info["num_ack_pending"] == endpoint.spec.settings.max_in_flight).then_some(())
    };
    assert!(eventually_some(is_full, TIMEOUT).await.is_some());
    (fixture, probe)
}

async fn assert_arrive_in_order(probe: &IngressProbe) {
    for number in 0..MESSAGES {
        assert_eq!(next(probe).await.payload, number.to_string());
    }
}

async fn assert_order_after_kill(version: Version, endpoint: TestEndpoint) {
    let (server, client) = server_with_backlog(version).await;
    start_stalled(&server, &endpoint).await.0.kill();
    let (fixture, probe) = start(&server, &endpoint);
    assert_arrive_in_order(&probe).await;
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    fixture.stop().await;
    assert_eq!(probe.seen(), MESSAGES);
}

async fn killed_gateways_messages_are_redelivered_before_newer_ones(version: Version) {
    assert_order_after_kill(version, stream_source("in", orders())).await;
}

async fn exclusive_consumer_does_not_wait_for_ack_wait_after_a_kill(version: Version) {
    assert_order_after_kill(
        version,
        source(orders().with(LONG_ACK_WAIT), Ordering::PerKey),
    )
    .await;
}

/// Takes one delivery away from a running gateway, as a change of the consumer's leader does.
/// Returns its number.
async fn take_delivery(client: &TestClient) -> u64 {
    let names = client.api("CONSUMER.NAMES.ORDERS", json!({})).await;
    let name = names["consumers"][0].as_str().unwrap();
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.ORDERS.{name}");
    // A delivery has the stream's subject, so the client's shared inbox would not recognize it.
    let request = async_nats::Request::new().inbox(client.0.new_inbox());
    let message = client.0.send_request(subject, request).await.unwrap();
    str::from_utf8(&message.payload).unwrap().parse().unwrap()
}

async fn lost_delivery_of_a_default_consumer_is_not_overtaken(version: Version) {
    let (server, client) = server_with_backlog(version).await;
    let from = Table::new("stream = 'ORDERS'").with(LONG_ACK_WAIT);
    let (fixture, probe) = start_stalled(&server, &stream_source("in", from)).await;
    take_delivery(&client).await;
    probe.resume();
    assert_arrive_in_order(&probe).await;
    fixture.stop().await;
    assert_eq!(probe.seen(), MESSAGES);
}

async fn delivery_to_another_client_of_a_named_consumer_is_left_to_it(version: Version) {
    let (server, client) = server_with_backlog(version).await;
    let endpoint = stream_source("in", orders().with(LONG_ACK_WAIT));
    let (fixture, probe) = start_stalled(&server, &endpoint).await;
    let taken = take_delivery(&client).await;
    probe.resume();
    for number in (0..MESSAGES).filter(|number| *number != taken) {
        assert_eq!(next(&probe).await.payload, number.to_string());
    }
    fixture.stop().await;
}

async fn paused_route_leaves_its_messages_to_another_gateway(version: Version) {
    let (server, _client) = server_with_backlog(version).await;
    let endpoint = stream_source("in", orders().with(LONG_ACK_WAIT));
    let (paused, paused_probe) = start_stalled(&server, &endpoint).await;
    paused_probe.pause(true);
    assert!(eventually(|| paused.count(&NACKED) == 256, TIMEOUT).await);
    let (other, probe) = start(&server, &endpoint);
    assert_arrive_in_order(&probe).await;
    assert_eq!((paused_probe.seen(), paused.count(&NACKED)), (0, 256));
    tokio::join!(paused.stop(), other.stop());
}

async fn pauses_do_not_use_up_max_deliver(version: Version) {
    let (server, client) = server_with_backlog(version).await;
    let endpoint = stream_source("in", orders().with("max_deliver = 5"));
    let (fixture, probe) = start_stalled(&server, &endpoint).await;
    probe.pause(true);
    assert!(eventually(|| fixture.count(&NACKED) == 256, TIMEOUT).await);
    probe.pause(false);
    assert!(eventually(|| fixture.count(&REDELIVERED) == 256, TIMEOUT).await);
    probe.pause(true);
    // Longer than ack_wait.
    tokio::time::sleep(Duration::from_secs(3)).await;
    probe.pause(false);
    probe.resume();
    assert_arrive_in_order(&probe).await;
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!(
        (fixture.count(&NACKED), fixture.count(&REDELIVERED)),
        (256, 256)
    );
    fixture.stop().await;
}

async fn wait_for_waiting_pulls(client: &TestClient, count: u64) {
    let has_all = || async {
        let info = client
            .try_api("CONSUMER.INFO.ORDERS.weida", json!({}))
            .await;
        (info["num_waiting"] == count).then_some(())
    };
    assert!(eventually_some(has_all, TIMEOUT).await.is_some());
}

async fn half_open_connection_loses_no_messages(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let firewall = relay(&server).await;
    let client_relay = TcpRelay::start(firewall.addr(), 0).await.unwrap();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let sources = vec![stream_source("in", orders().with(LONG_ACK_WAIT))];
    let fixture = Fixture::start(
        &broker_config_via_relay(&server, &client_relay),
        route_table,
        sources,
        Vec::new(),
    );
    wait_for_waiting_pulls(&client, 1).await;
    // The gateway sees its connection close, but the server does not.
    firewall.freeze();
    client_relay.redirect(([127, 0, 0, 1], server.port).into());
    client_relay.cut();
    wait_for_waiting_pulls(&client, 2).await;
    for number in 0..MESSAGES {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    assert_arrive_in_order(&probe).await;
    fixture.stop().await;
}

/// Both gateways share one route here, so its probe sees the order in which a destination would
/// receive the messages.
async fn second_gateway_continues_a_total_order(version: Version) {
    let (server, _client) = server_with_backlog(version).await;
    let endpoint = source(orders().with(LONG_ACK_WAIT), Ordering::Total);
    let (first, probe) = start(&server, &endpoint);
    probe.hold();
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    let sources = vec![endpoint];
    let second = Fixture::start(
        &broker_config(&server),
        first.route_table.clone(),
        sources,
        Vec::new(),
    );
    second.wait_connected("in").await;
    tokio::join!(first.stop(), async { probe.release_all() });
    let mut last = 0;
    while last < MESSAGES - 1 {
        let payload = next(&probe).await.payload;
        let number: u64 = str::from_utf8(&payload).unwrap().parse().unwrap();
        assert!(number <= last + 1, "{number} after {last}");
        last = last.max(number);
    }
    second.stop().await;
}

async fn old_message_does_not_acknowledge_one_of_a_recreated_stream(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let (fixture, probe) = start(&server, &stream_source("in", orders()));
    probe.hold();
    client.stream_publish("orders.new", "old").await;
    assert_eq!(next(&probe).await.payload, "old");
    client.api("STREAM.DELETE.ORDERS", json!({})).await;
    client.create_stream("ORDERS", &["orders.>"]).await;
    for payload in ["first", "second"] {
        client.stream_publish("orders.new", payload).await;
    }
    for payload in ["first", "second"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    probe.release(1);
    assert!(
        eventually(
            || fixture.route_table.counters("in").delivered == 1,
            TIMEOUT
        )
        .await
    );
    client.wait_for_ack_pending("ORDERS", "weida", 2).await;
    probe.release_all();
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    fixture.stop().await;
}

async fn full_stream_keeps_the_order_while_it_is_drained(version: Version) {
    let server = Server::start(version).await;
    let config = json!({
        "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue", "discard": "new",
        "max_msgs": 40,
    });
    connect_client(&server)
        .await
        .api("STREAM.CREATE.ORDERS", config)
        .await;
    let route_table = MemoryRouteTable::new();
    let backoff = (Duration::from_millis(1), Duration::from_millis(20));
    route_table.add_route(
        "out",
        RouteSettings {
            backoff,
            ..RouteSettings::default()
        },
    );
    let mut source = route_table.source(&"out".into()).unwrap();
    for number in 0..MESSAGES {
        source.push(None, envelope("orders.new", number.to_string()));
    }
    source.acks(&mut Vec::new()).await;
    let sinks = vec![stream_sink("out", stream("ORDERS"))];
    let writer = Fixture::start(&broker_config(&server), route_table, Vec::new(), sinks);
    assert!(
        eventually(
            || writer.count_with(&PUBLISH_ACKS, &[("duplicate", "no")]) == 40,
            TIMEOUT
        )
        .await
    );
    let (reader, probe) = start(&server, &stream_source("in", orders()));
    assert_arrive_in_order(&probe).await;
    tokio::join!(writer.stop(), reader.stop());
}

/// The first gateway stores the messages and is killed before it acknowledges them.
async fn redelivered_message_is_stored_once(version: Version) {
    let (server, client) = server_with_orders(version).await;
    client.create_stream("OUT", &["out"]).await;
    client.stream_publish("orders.new", "once").await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let mut sink = stream_sink("out", stream("OUT"));
    sink.spec.route.topic = weida_engine::Template::parse("out", &weida_nats::NATS).unwrap();
    let writer = Fixture::start(&broker_config(&server), route_table, Vec::new(), vec![sink]);
    for _ in 0..2 {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let sources = vec![source(orders(), Ordering::PerKey)];
        let reader = Fixture::reading(&server, route_table, sources);
        assert_eq!(out.push(next(&probe).await).await, Outcome::Accepted);
        reader.kill();
    }
    assert_eq!(
        (
            client.message_count("OUT").await,
            writer.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (1, 1)
    );
    writer.stop().await;
}
