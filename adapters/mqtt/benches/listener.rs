//! Listener throughput over loopback with 64-byte payloads: client to client and client to route.
//!
//! The cases that end in `_acl` repeat another one with eleven more ACL patterns to check, and must
//! stay within 10 % of it.
//!
//! The results depend on the machine and are only comparable within one run.

#![expect(clippy::unwrap_used, reason = "benchmark set-up may panic")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::engine::RouteSettings;
use weida_engine::{
    ConnectionState, MemoryRouteTable, Outcome, Route, RouteId, RouteTable, SinkHandle, Template,
    WEIDA,
};
use weida_mqtt::MqttServer;
use weida_mqtt::codec::{
    ClientId, Connect, Encoder, Packet, PacketId, Publish, QoS, Subscribe, SubscribeOptions,
    SubscribeProperties, TopicFilter, TopicName, Version,
};
use weida_mqtt::config::{AclFilter, AuthMethod, Config, IngressRoute, Listener, ParsedAclRule};

const MESSAGES: u64 = 20_000;
const WINDOW: u64 = 60;

/// A sink that acknowledges everything immediately.
async fn discard(mut sink: SinkHandle) {
    sink.set_state(ConnectionState::Connected);
    let mut batch = Vec::new();
    while sink.recv_many(&mut batch, 256).await.is_some() {
        sink.complete(
            batch
                .drain(..)
                .map(|delivery| (delivery.id, Outcome::Receipt)),
        );
    }
}

/// Returns a rule with variables and deny patterns that matches none of the benchmark's topics.
fn fleet_rule() -> ParsedAclRule {
    let filters = |texts: &[&str]| {
        texts
            .iter()
            .map(|text| AclFilter::parse(text).unwrap())
            .collect()
    };
    ParsedAclRule {
        principals: vec!["anonymous".parse().unwrap()],
        publish: filters(&[
            "plant/{client_id}/#",
            "state/+/{client_id}",
            "local/y/#",
            "weida/y/#",
            "logs/#",
            "ota/+",
        ]),
        deny_publish: filters(&[
            "+/config",
            "local/+/secret",
            "weida/+/secret",
            "cmd/#",
            "plant/{user}/config",
        ]),
        ..ParsedAclRule::default()
    }
}

/// Starts a listener with `acl`, followed by a rule that allows everything.
async fn start(
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
    acl: &[ParsedAclRule],
) -> SocketAddr {
    let listener = Listener::new(
        "mqtt",
        "127.0.0.1:0".parse().unwrap(),
        AuthMethod::Anonymous,
    );
    let all_topics = vec![AclFilter::parse("#").unwrap()];
    let rule = ParsedAclRule {
        principals: vec!["anonymous".parse().unwrap()],
        publish: all_topics.clone(),
        subscribe: all_topics,
        ..ParsedAclRule::default()
    };
    let topic = Template::parse("{topic}", &WEIDA).unwrap();
    let route = Route::new(RouteId::new("in"), topic);
    let route_table = MemoryRouteTable::new();
    route_table.add_route("in", RouteSettings::default());
    let sink = route_table.sink(&route.id).unwrap();
    let stopped = stop.clone();
    tasks.spawn(async move {
        stopped.run_until_cancelled(discard(sink)).await;
    });
    let filter = TopicFilter::parse("weida/#").unwrap();
    let config = Config {
        listeners: vec![listener],
        acl: [acl, &[rule]].concat(),
        ingress: vec![IngressRoute {
            route,
            listener: "mqtt".into(),
            filters: vec![filter],
            qos_cap: 2,
        }],
        ..Config::default()
    };
    let (server, task) = MqttServer::new(&config, &route_table.context())
        .await
        .unwrap();
    let addr = server.addresses()[0].1.ip().unwrap();
    let stop = stop.clone();
    tasks.spawn(async move { drop(task.run(stop).await) });
    addr
}

fn encoded(packet: &Packet) -> BytesMut {
    let mut bytes = BytesMut::new();
    Encoder::new(Version::V311)
        .encode(packet, &mut bytes)
        .unwrap();
    bytes
}

async fn connect(addr: SocketAddr, id: &str) -> (OwnedReadHalf, OwnedWriteHalf) {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let connect = Connect::new(Version::V311, ClientId::parse(id).unwrap());
    stream
        .write_all(&encoded(&Packet::Connect(Box::new(connect))))
        .await
        .unwrap();
    let mut connack = [0; 4];
    stream.read_exact(&mut connack).await.unwrap();
    stream.into_split()
}

fn publish(topic: &str, qos: QoS, id: u64) -> BytesMut {
    let packet_id = match qos {
        QoS::AtMostOnce => None,
        QoS::AtLeastOnce | QoS::ExactlyOnce => {
            PacketId::new(u16::try_from(id % 65_535 + 1).unwrap())
        }
    };
    encoded(&Packet::Publish(Publish {
        qos,
        topic: TopicName::parse(topic).unwrap(),
        packet_id,
        payload: Bytes::from_static(&[7; 64]),
        ..Publish::default()
    }))
}

/// Counts received packets of `size` bytes. For QoS 1, `ack_at` is the offset of the packet
/// identifier, and each packet is acknowledged.
async fn count_packets(
    mut read: OwnedReadHalf,
    mut write: OwnedWriteHalf,
    size: usize,
    ack_at: Option<usize>,
    seen: Arc<AtomicU64>,
) {
    let mut buffer = BytesMut::with_capacity(256 << 10);
    let mut acks = BytesMut::new();
    while read
        .read_buf(&mut buffer)
        .await
        .is_ok_and(|count| count > 0)
    {
        while buffer.len() >= size {
            let packet = buffer.split_to(size);
            if let Some(at) = ack_at {
                acks.extend_from_slice(&[0x40, 2, packet[at], packet[at + 1]]);
            }
            seen.fetch_add(1, Ordering::Relaxed);
        }
        if !acks.is_empty() {
            write.write_all(&acks.split()).await.unwrap();
        }
    }
}

/// Returns the time until [`MESSAGES`] publishes reach all subscribers, or the route if there are
/// none.
async fn measure(addr: SocketAddr, topic: &str, qos: QoS, subscribers: u64) -> Duration {
    let mut tasks = JoinSet::new();
    let received = Arc::new(AtomicU64::new(0));
    let acked = Arc::new(AtomicU64::new(0));
    let size = publish(topic, qos, 0).len();
    for number in 0..subscribers {
        let (mut read, mut write) = connect(addr, &format!("subscriber-{number}")).await;
        let filter = TopicFilter::parse(topic).unwrap();
        let subscribe = Packet::Subscribe(Subscribe {
            packet_id: PacketId::new(1).unwrap(),
            properties: SubscribeProperties::default(),
            filters: std::iter::once((filter, SubscribeOptions::new(qos))).collect(),
        });
        write.write_all(&encoded(&subscribe)).await.unwrap();
        let mut suback = [0; 5];
        read.read_exact(&mut suback).await.unwrap();
        let ack_at = (qos != QoS::AtMostOnce).then_some(2 + 2 + topic.len());
        tasks.spawn(count_packets(
            read,
            write,
            size,
            ack_at,
            Arc::clone(&received),
        ));
    }
    let (mut read, mut write) = connect(addr, "publisher").await;
    let counted = Arc::clone(&acked);
    tasks.spawn(async move {
        let mut buffer = BytesMut::with_capacity(64 << 10);
        while read
            .read_buf(&mut buffer)
            .await
            .is_ok_and(|count| count > 0)
        {
            let packets = buffer.len() / 4;
            drop(buffer.split_to(packets * 4));
            counted.fetch_add(packets as u64, Ordering::Relaxed);
        }
    });
    // A PUBACK only confirms queueing, so count received messages if there are subscribers.
    let done = || match subscribers {
        0 => acked.load(Ordering::Relaxed),
        count => received.load(Ordering::Relaxed) / count,
    };
    // `done` is an average, so shrink the window to keep the slowest subscriber from dropping
    // messages.
    let window = match qos {
        QoS::AtMostOnce => 1000 / subscribers.max(1),
        _ => WINDOW,
    };
    let unlimited = qos == QoS::AtMostOnce && subscribers == 0;
    let started = Instant::now();
    let mut sent = 0;
    let mut batch = BytesMut::new();
    while sent < MESSAGES {
        let free = window.saturating_sub(sent - done().min(sent));
        let count = if unlimited { 500 } else { free }.min(MESSAGES - sent);
        if count == 0 {
            tokio::task::yield_now().await;
            continue;
        }
        for _ in 0..count {
            batch.extend_from_slice(&publish(topic, qos, sent));
            sent += 1;
        }
        write.write_all(&batch.split()).await.unwrap();
    }
    if unlimited {
        // The PINGRESP shows that all earlier publishes were processed.
        write.write_all(&[0xc0, 0, 0xc0, 0]).await.unwrap();
        while acked.load(Ordering::Relaxed) < 1 {
            tokio::task::yield_now().await;
        }
    } else {
        while done() < MESSAGES {
            tokio::task::yield_now().await;
        }
    }
    started.elapsed()
}

fn listener(criterion: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let mut tasks = JoinSet::new();
    let stop = CancellationToken::new();
    let addr = runtime.block_on(start(&mut tasks, &stop, &[]));
    let acl_addr = runtime.block_on(start(&mut tasks, &stop, &[fleet_rule()]));
    let mut group = criterion.benchmark_group("listener");
    group
        .sample_size(10)
        .throughput(Throughput::Elements(MESSAGES));
    group
        .measurement_time(Duration::from_secs(3))
        .warm_up_time(Duration::from_millis(500));
    let cases = [
        ("client_to_client_qos0", "local/x", QoS::AtMostOnce, 1),
        ("client_to_client_qos1", "local/x", QoS::AtLeastOnce, 1),
        ("client_to_10_clients_qos0", "local/x", QoS::AtMostOnce, 10),
        ("client_to_10_clients_qos1", "local/x", QoS::AtLeastOnce, 10),
        ("client_to_weida_qos0", "weida/x", QoS::AtMostOnce, 0),
        ("client_to_weida_qos1", "weida/x", QoS::AtLeastOnce, 0),
        ("client_to_client_qos0_acl", "local/x", QoS::AtMostOnce, 1),
        ("client_to_weida_qos1_acl", "weida/x", QoS::AtLeastOnce, 0),
    ];
    for (name, topic, qos, subscribers) in cases {
        let addr = if name.ends_with("_acl") {
            acl_addr
        } else {
            addr
        };
        group.bench_function(name, |bencher| {
            bencher.iter_custom(|rounds| {
                let mut total = Duration::ZERO;
                for _ in 0..rounds {
                    total += runtime.block_on(measure(addr, topic, qos, subscribers));
                }
                total
            });
        });
    }
    group.finish();
    stop.cancel();
    runtime.block_on(async { while tasks.join_next().await.is_some() {} });
}

criterion_group!(benches, listener);
criterion_main!(benches);
