//! Servers that die, leave and come back. [nats 13]

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;
use weida_bridge::memory::{EgressProbe, IngressProbe};
use weida_bridge::metrics::BROKER_CONNECTS;
use weida_bridge::{ConnectionState, MemoryFabric, Outcome};
use weida_nats::metrics::LAME_DUCK;
use weida_testkit::{TcpRelay, eventually, free_port};

use crate::with_both;
use crate::world::{
    PATIENCE, Server, Table, Version, World, broker_of, client_of, cluster_of, consumes, core,
    durable, envelope, keeps, next, push, reads, stream, warm_up,
};

with_both! {
    nats_19_n05_n06_no_kill_loses_a_message;
    nats_13_a_frozen_path_is_noticed;
    nats_19_n21_many_cuts_leave_nothing_behind;
    nats_19_n07_a_stream_has_everything_once_after_servers_were_killed;
    nats_19_n17_a_server_that_will_close_is_left_for_another;
}

/// One gateway after the other, and what the routes of all of them got.
struct Gateways {
    now: World,
    arrived: Vec<IngressProbe>,
    out: watch::Sender<EgressProbe>,
}

impl Gateways {
    fn start(server: &Server) -> Self {
        let (now, arrived, out) = Self::one(server);
        Self {
            now,
            arrived: vec![arrived],
            out: watch::Sender::new(out),
        }
    }

    fn one(server: &Server) -> (World, IngressProbe, EgressProbe) {
        let fabric = MemoryFabric::new();
        let arrived = fabric.add_ingress("in", Outcome::Receipt);
        let out = fabric.add_egress("out", 64);
        let origin = durable("IN", "weida")
            .with("provision = 'ensure'")
            .with("ack_wait = '2s'");
        let sink = keeps("out", stream("OUT"));
        let world = World::start(
            &broker_of(server),
            fabric,
            vec![consumes("in", origin)],
            vec![sink],
        );
        (world, arrived, out)
    }

    fn kill_and_start_again(&mut self, server: &Server) {
        let (next, arrived, out) = Self::one(server);
        std::mem::replace(&mut self.now, next).kill();
        self.arrived.push(arrived);
        self.out.send_replace(out);
    }
}

/// As a weida peer does that hears of no success: the same message again, by the next gateway if need be.
async fn send_once(out: &watch::Receiver<EgressProbe>, payload: &str) {
    let message = envelope("out.x", payload.to_owned());
    loop {
        let out = out.borrow().clone();
        // A killed gateway never answers.
        let outcome = tokio::time::timeout(Duration::from_secs(2), out.push(message.clone())).await;
        if outcome == Ok(Outcome::Accepted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Messages in both directions, while the server and the gateway are killed five times each; ten thousand each way with
/// `WEIDA_LONG`. [nats 18.5]
async fn nats_19_n05_n06_no_kill_loses_a_message(version: Version) {
    const ROUNDS: usize = 5;
    let messages = match std::env::var_os("WEIDA_LONG") {
        Some(_) => 2000,
        None => 300,
    };
    let all = ROUNDS * messages;
    let mut server = Server::start(version).await;
    let client = client_of(&server).await;
    client.stream("IN", &["in.>"]).await;
    client.stream("OUT", &["out.>"]).await;
    let mut gateways = Gateways::start(&server);
    let out = gateways.out.subscribe();
    for round in 0..ROUNDS {
        let (client, out) = (&client, &out);
        let sends = stream::iter(0..messages).for_each_concurrent(64, |number| async move {
            let payload = format!("{round}-{number}");
            tokio::join!(client.keep_once("in.x", &payload), send_once(out, &payload));
        });
        let kills = async {
            tokio::time::sleep(Duration::from_millis(30)).await;
            server.kill_and_start_again().await;
            tokio::time::sleep(Duration::from_millis(30)).await;
            gateways.kill_and_start_again(&server);
        };
        tokio::time::timeout(PATIENCE, async { tokio::join!(sends, kills) })
            .await
            .unwrap();
        // A server writes acknowledgements down a moment later, and tells nobody when. Killed faster than that, it forgets them all.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    client.settled("IN", "weida", 0).await;
    assert_eq!(client.kept("OUT").await, all as u64, "each once");
    let seen: u64 = gateways.arrived.iter().map(IngressProbe::seen).sum();
    let arrived = gateways.arrived.iter();
    let arrived = arrived.flat_map(|probe| std::iter::from_fn(move || probe.try_next()));
    let arrived: BTreeSet<_> = arrived.map(|it| it.payload).collect();
    assert_eq!(arrived.len(), all, "none is missing");
    // What was in hand at a kill may come twice. Server 2.9 forgets the acknowledgements that it has not written down, so that all of
    // it may come again after each.
    let twice = if server.version() < (2, 10) {
        ROUNDS * all
    } else {
        2 * ROUNDS * 256
    };
    assert!(seen <= (all + twice) as u64, "{seen}");
    gateways.now.stop().await;
}

/// The server goes away without a word, and nothing on the way says so. [nats 13]
async fn nats_13_a_frozen_path_is_noticed(version: Version) {
    let server = Server::start(version).await;
    let relay = relay(&server).await;
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let broker = broker_behind(&server, &relay)
        .with("nats.ping_interval = '1s'")
        .with("connect_timeout = '1s'");
    let source = reads("in", core("a"));
    let world = World::start(&broker, fabric, vec![source], Vec::new());
    world.here("in").await;
    relay.freeze();
    let away = |reach| matches!(reach, ConnectionState::Reconnecting(_));
    world.reaches("in", away).await;
    relay.thaw();
    world.here("in").await;
    world.stop().await;
}

async fn nats_19_n21_many_cuts_leave_nothing_behind(version: Version) {
    let monitor = free_port();
    let server = Server::start_with(version, &format!("http: 127.0.0.1:{monitor}")).await;
    let relay = relay(&server).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = broker_behind(&server, &relay).with("reconnect.max = '200ms'");
    let source = reads("in", core("a"));
    let world = World::start(&broker, fabric, vec![source], Vec::new());
    world.here("in").await;
    let before = subscriptions(monitor).await;
    for cut in 0..24 {
        relay.cut();
        let connects = || world.count(&BROKER_CONNECTS);
        assert!(eventually(|| connects() == cut + 2, PATIENCE).await);
        world.here("in").await;
    }
    let until = Instant::now() + PATIENCE;
    while subscriptions(monitor).await != before {
        assert!(Instant::now() < until, "connections were leaked");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let client = client_of(&server).await;
    warm_up(&client, "a", &probe).await;
    world.stop().await;
}

pub(crate) async fn relay(server: &Server) -> TcpRelay {
    let upstream = (std::net::Ipv4Addr::LOCALHOST, server.port).into();
    TcpRelay::start(upstream, 0).await.unwrap()
}

pub(crate) fn broker_behind(server: &Server, relay: &TcpRelay) -> Table {
    broker_of(server).with(&format!("url = 'nats://{}'", relay.addr()))
}

/// Connections and subscriptions, as the server counts them.
async fn subscriptions(monitor: u16) -> (Value, Value) {
    let mut socket = TcpStream::connect(("127.0.0.1", monitor)).await.unwrap();
    socket
        .write_all(b"GET /varz HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let varz: Value = serde_json::from_str(body).unwrap();
    (varz["connections"].clone(), varz["subscriptions"].clone())
}

async fn nats_19_n07_a_stream_has_everything_once_after_servers_were_killed(version: Version) {
    let mut server = Server::start(version).await;
    client_of(&server)
        .await
        .stream("ORDERS", &["orders.>"])
        .await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 64);
    let sink = keeps("out", stream("ORDERS"));
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![sink]);
    world.here("out").await;
    let sends = async {
        for round in 0..20 {
            let messages = (0..100).map(|number| {
                let (out, first) = (&out, envelope("orders.x", format!("{round}-{number}")));
                async move {
                    // As a route does that gets no answer: the same message again.
                    while push(out, first.clone()).await != Outcome::Accepted {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
            });
            join_all(messages).await;
        }
    };
    let kills = async {
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(150)).await;
            server.kill_and_start_again().await;
        }
    };
    tokio::join!(sends, kills);
    assert_eq!(client_of(&server).await.kept("ORDERS").await, 2000);
    world.stop().await;
}

/// Two servers of one cluster; the one that the route is at announces its end. [nats 10]
async fn nats_19_n17_a_server_that_will_close_is_left_for_another(version: Version) {
    // The shortest that servers take.
    let slow_end = "jetstream: disabled\nlame_duck_duration: 30s\nlame_duck_grace_period: 1s";
    let servers = Server::start_cluster(version, 2, slow_end).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let source = reads("in", core("a"));
    let broker = cluster_of(&servers[..2]);
    let world = World::start(&broker, fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&servers[1]).await;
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
    assert!(eventually(|| world.count(&LAME_DUCK) == 1, PATIENCE).await);
    let expected = sent - first;
    let all = || probe.seen() + 5 >= expected;
    assert!(
        eventually(all, PATIENCE).await,
        "{} of {expected}",
        probe.seen()
    );
    assert!(probe.seen() <= expected, "no duplicates");
    assert_eq!(world.count(&BROKER_CONNECTS), 2);
    world.stop().await;
}
