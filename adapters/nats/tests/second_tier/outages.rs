//! Tests of server crashes, restarts and network failures.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weida_engine::adapter::memory::{EgressProbe, IngressProbe};
use weida_engine::engine::RouteSettings;
use weida_engine::metrics::BROKER_CONNECTS;
use weida_engine::{MemoryRouteTable, Outcome, SourceMode};
use weida_nats::metrics::LAME_DUCK;
use weida_testkit::{TcpRelay, eventually, free_port};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, Version, broker_config, cluster_config, connect_client, core,
    durable, envelope, next, stream, stream_sink, stream_source, subject_source, warm_up,
};
use crate::with_both;

with_both! {
    kills_of_server_and_gateway_lose_no_message;
    frozen_connection_is_detected;
    reconnects_leak_no_connections_or_subscriptions;
    stream_stores_each_message_once_across_server_kills;
    lame_duck_server_is_left_for_another;
}

/// Successive gateway processes, and the messages that their routes received.
struct Gateways {
    current: Fixture,
    arrived: Vec<IngressProbe>,
    out: watch::Sender<EgressProbe>,
}

impl Gateways {
    fn start(server: &Server) -> Self {
        let (current, arrived, out) = Self::start_gateway(server);
        Self {
            current,
            arrived: vec![arrived],
            out: watch::Sender::new(out),
        }
    }

    fn start_gateway(server: &Server) -> (Fixture, IngressProbe, EgressProbe) {
        let route_table = MemoryRouteTable::new();
        let arrived = route_table.add_ingress("in", Outcome::Receipt);
        let out = route_table.add_egress("out", 64);
        let from = durable("IN", "weida")
            .with("provision = 'ensure'")
            .with("ack_wait = '2s'");
        let sink = stream_sink("out", stream("OUT"));
        let fixture = Fixture::start(
            &broker_config(server),
            route_table,
            vec![stream_source("in", from)],
            vec![sink],
        );
        (fixture, arrived, out)
    }

    fn kill_and_start_again(&mut self, server: &Server) {
        let (next, arrived, out) = Self::start_gateway(server);
        std::mem::replace(&mut self.current, next).kill();
        self.arrived.push(arrived);
        self.out.send_replace(out);
    }
}

/// Resends a message until it is accepted, through the next gateway if necessary.
async fn send_until_accepted(out: &watch::Receiver<EgressProbe>, payload: &str) {
    let message = envelope("out.x", payload.to_owned());
    loop {
        let out = out.borrow().clone();
        // A killed gateway never responds.
        let outcome = timeout(Duration::from_secs(2), out.push(message.clone())).await;
        if outcome == Ok(Outcome::Accepted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Messages flow in both directions while the server and the gateway are killed five times each.
/// `WEIDA_LONG` raises the count to 10,000 each way.
async fn kills_of_server_and_gateway_lose_no_message(version: Version) {
    const ROUNDS: usize = 5;
    let messages = match std::env::var_os("WEIDA_LONG") {
        Some(_) => 2000,
        None => 300,
    };
    let all = ROUNDS * messages;
    let mut server = Server::start(version).await;
    let client = connect_client(&server).await;
    client.create_stream("IN", &["in.>"]).await;
    client.create_stream("OUT", &["out.>"]).await;
    let mut gateways = Gateways::start(&server);
    let out = gateways.out.subscribe();
    for round in 0..ROUNDS {
        let client = &client;
        let out = &out;
        let sends = stream::iter(0..messages).for_each_concurrent(64, |number| async move {
            let payload = format!("{round}-{number}");
            tokio::join!(
                client.stream_publish_with_retry("in.x", &payload),
                send_until_accepted(out, &payload)
            );
        });
        let kills = async {
            tokio::time::sleep(Duration::from_millis(30)).await;
            server.kill_and_restart().await;
            tokio::time::sleep(Duration::from_millis(30)).await;
            gateways.kill_and_start_again(&server);
        };
        timeout(TIMEOUT, async { tokio::join!(sends, kills) })
            .await
            .unwrap();
        // A server persists acknowledgements with a delay, and loses them if it is killed before
        // that.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    client.wait_for_ack_pending("IN", "weida", 0).await;
    assert_eq!(
        client.message_count("OUT").await,
        all as u64,
        "each message is stored once"
    );
    let seen: u64 = gateways.arrived.iter().map(IngressProbe::seen).sum();
    let arrived = gateways.arrived.iter();
    let arrived = arrived.flat_map(|probe| std::iter::from_fn(move || probe.try_next()));
    let arrived: BTreeSet<_> = arrived.map(|message| message.payload).collect();
    assert_eq!(arrived.len(), all, "none is missing");
    // Messages in flight at a kill may be duplicated. Version 2.9 can lose all unpersisted
    // acknowledgements, so each kill may repeat every message.
    let max_duplicates = if server.version() < (2, 10) {
        ROUNDS * all
    } else {
        2 * ROUNDS * 256
    };
    assert!(seen <= (all + max_duplicates) as u64, "{seen}");
    gateways.current.stop().await;
}

/// The network path drops all traffic without closing the connection.
async fn frozen_connection_is_detected(version: Version) {
    let server = Server::start(version).await;
    let relay = relay(&server).await;
    let broker = broker_config_via_relay(&server, &relay)
        .with("nats.ping_interval = '1s'")
        .with("connect_timeout = '1s'");
    let source = subject_source("in", core("a"));
    let (fixture, _probe) = Fixture::with_source(&broker, source);
    fixture.wait_connected("in").await;
    relay.freeze();
    fixture.wait_reconnecting("in", "").await;
    relay.thaw();
    fixture.wait_connected("in").await;
    fixture.stop().await;
}

async fn reconnects_leak_no_connections_or_subscriptions(version: Version) {
    let monitor = free_port();
    let server = Server::start_with(version, &format!("http: 127.0.0.1:{monitor}")).await;
    let relay = relay(&server).await;
    let broker = broker_config_via_relay(&server, &relay).with("reconnect.max = '200ms'");
    let source = subject_source("in", core("a"));
    let (fixture, probe) = Fixture::with_source(&broker, source);
    fixture.wait_connected("in").await;
    let before = connection_and_subscription_counts(monitor).await;
    for cut in 0..24 {
        relay.cut();
        let connects = || fixture.count(&BROKER_CONNECTS);
        assert!(eventually(|| connects() == cut + 2, TIMEOUT).await);
        fixture.wait_connected("in").await;
    }
    let until = Instant::now() + TIMEOUT;
    while connection_and_subscription_counts(monitor).await != before {
        assert!(Instant::now() < until, "connections were leaked");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let client = connect_client(&server).await;
    warm_up(&client, "a", &probe).await;
    fixture.stop().await;
}

pub(crate) async fn relay(server: &Server) -> TcpRelay {
    let upstream = (std::net::Ipv4Addr::LOCALHOST, server.port).into();
    TcpRelay::start(upstream, 0).await.unwrap()
}

pub(crate) fn broker_config_via_relay(server: &Server, relay: &TcpRelay) -> Table {
    broker_config(server).with(&format!("url = 'nats://{}'", relay.addr()))
}

/// Returns the server's counts of connections and subscriptions.
async fn connection_and_subscription_counts(monitor: u16) -> (Value, Value) {
    let mut socket = TcpStream::connect(("127.0.0.1", monitor)).await.unwrap();
    socket
        .write_all(b"GET /varz HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let varz: Value = serde_json::from_str(body).unwrap();
    (varz["connections"].clone(), varz["subscriptions"].clone())
}

/// The route does the retries, because it keeps the order of a key. If a resent message were
/// overtaken by a later one, the sink would store it again to leave it last.
async fn stream_stores_each_message_once_across_server_kills(version: Version) {
    let mut server = Server::start(version).await;
    connect_client(&server)
        .await
        .create_stream("ORDERS", &["orders.>"])
        .await;
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        max_in_flight: 64,
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    let mut source = route_table.context().source(&"out".into()).unwrap();
    let sink = stream_sink("out", stream("ORDERS"));
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), vec![sink]);
    fixture.wait_connected("out").await;
    let kills_left = Cell::new(3);
    let sends = async {
        let mut sent = 0;
        while kills_left.get() > 0 {
            for number in sent..sent + 100 {
                let mut message = envelope("orders.x", number.to_string());
                message.source_mode = SourceMode::Redelivers;
                source.push(Some(number), message);
            }
            sent += 100;
            let mut acks = Vec::new();
            while acks.len() < 100 {
                timeout(TIMEOUT, source.acks(&mut acks)).await.unwrap();
            }
            for ack in acks {
                assert_eq!(ack.outcome, Outcome::Accepted);
            }
        }
        sent
    };
    let kills = async {
        while kills_left.get() > 0 {
            tokio::time::sleep(Duration::from_millis(150)).await;
            server.kill_and_restart().await;
            kills_left.set(kills_left.get() - 1);
        }
    };
    let (sent, ()) = tokio::join!(sends, kills);
    let client = connect_client(&server).await;
    assert_eq!(client.message_count("ORDERS").await, sent);
    fixture.stop().await;
}

async fn lame_duck_server_is_left_for_another(version: Version) {
    // The minimum that servers allow.
    let lame_duck_config =
        "jetstream: disabled\nlame_duck_duration: 30s\nlame_duck_grace_period: 1s";
    let servers = Server::start_cluster(version, 2, lame_duck_config).await;
    let source = subject_source("in", core("a"));
    let broker = cluster_config(&servers[..2]);
    let (fixture, probe) = Fixture::with_source(&broker, source);
    fixture.wait_connected("in").await;
    let client = connect_client(&servers[1]).await;
    let mut sent = 0u64;
    let mut publish = async || {
        client.publish("a", &sent.to_string()).await;
        sent += 1;
        tokio::time::sleep(Duration::from_millis(2)).await;
    };
    while probe.seen() == 0 {
        publish().await;
    }
    let first: u64 = std::str::from_utf8(&next(&probe).await.payload)
        .unwrap()
        .parse()
        .unwrap();
    servers[0].lame_duck().await;
    for _ in 0..500 {
        publish().await;
    }
    assert!(eventually(|| fixture.count(&LAME_DUCK) == 1, TIMEOUT).await);
    let expected = sent - first;
    let all = || probe.seen() + 5 >= expected;
    assert!(
        eventually(all, TIMEOUT).await,
        "{} of {expected}",
        probe.seen()
    );
    assert!(eventually(|| fixture.count(&BROKER_CONNECTS) > 1, TIMEOUT).await);
    assert!(probe.seen() <= expected, "no duplicates");
    assert_eq!(fixture.count(&BROKER_CONNECTS), 2);
    fixture.stop().await;
}
