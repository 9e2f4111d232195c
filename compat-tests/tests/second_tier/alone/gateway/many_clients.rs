//! Many concurrent clients, and misbehaving clients that must not affect others.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use weida::{Identity, Runtime, RuntimeConfig};
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::report;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, TIMEOUT, TestCa, eventually, eventually_some, is_long};

const MIB: f64 = 1024.0 * 1024.0;

/// Raises this process's soft limit on open files, often 1024, to at least `files`.
pub(crate) fn allow_open_files(files: u64) {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.current.map(|current| current.max(files));
    setrlimit(Resource::Nofile, limit).expect("the hard limit (`ulimit -Hn`) is high enough");
}

async fn resident_mib(gateway: &Gateway) -> f64 {
    let now = gateway.metric("process_resident_memory_bytes").await;
    now.unwrap() / MIB
}

/// 5000 filters of 100 sessions stay within the weida publisher's filter limit, and each message
/// reaches only its own session.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_filters_need_few_weida_subscriptions() {
    const SESSIONS: usize = 100;
    const EACH: usize = 50;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/feed").unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let binding = listener
        .bind_quic("127.0.0.1:0".parse().unwrap(), identity)
        .await;
    let binding = binding.unwrap();
    let text = base_config(&format!(
        r##"
[[route]]
name = "feed"
from = {{ weida = "weida://{key}@{}/feed", pattern = "subscribe" }}
to = {{ listener = "mqtt", qos = 1 }}
delivery = "at-most-once"
"##,
        binding.local_addr()
    ));
    let gateway = Gateway::run(&text).await;
    let mut clients = Vec::new();
    for session in 0..SESSIONS {
        let mut client = Client::connect(gateway.mqtt_port, &format!("s{session}")).await;
        for filter in 0..EACH {
            client.subscribe(&format!("t/{session}/{filter}")).await;
        }
        clients.push(client);
    }
    let is_subscribed = eventually(|| publisher.filter_count() > 0, TIMEOUT).await;
    assert!(is_subscribed, "the gateway subscribes");
    let filters = publisher.filter_count();
    assert!(filters <= 256, "{filters} filters at the weida publisher");
    for (session, client) in clients.iter_mut().enumerate() {
        for filter in [0, EACH - 1] {
            let payload = format!("{session}.{filter}");
            let sent = publisher.publish(&format!("t.{payload}"), payload.clone());
            assert_eq!(sent.unwrap(), 1);
            let id = client
                .expect_publish(&format!("t/{session}/{filter}"), payload.as_bytes())
                .await;
            client.send(&puback(id)).await;
        }
    }
    // A misrouted message would arrive before the PINGRESP.
    for client in &mut clients {
        client.send(&[0xC0, 0]).await;
        client.expect_bytes(&[0xD0, 0]).await;
    }
    println!(
        "{} filters of {SESSIONS} sessions, {filters} toward weida, {} deliveries",
        SESSIONS * EACH,
        SESSIONS * 2
    );
    gateway.assert_counters_balance().await;
}

/// A burst of ten times the rate limit causes backpressure but no drops, and the route recovers.
#[tokio::test(flavor = "multi_thread")]
async fn burst_is_absorbed_without_drops() {
    const CAPACITY: usize = 500;
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = base_config(&format!(
        r##"
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
rate_limit = {{ per_second = {CAPACITY}, burst = 10 }}
overflow = "block"
"##
    ));
    let gateway = Gateway::run(&text).await;
    let mut load = JoinSet::new();
    let start = Instant::now();
    for client in 0..50_usize {
        let port = gateway.mqtt_port;
        load.spawn(async move {
            let mut connected = Client::connect(port, &format!("c{client}")).await;
            for round in 0..2 {
                for id in 1..=50_u16 {
                    let number = client * 100 + round * 50 + usize::from(id);
                    let packet = publish("plant/7/count", id, number.to_string().as_bytes());
                    connected.send(&packet).await;
                }
                for id in 1..=50 {
                    connected.expect_bytes(&puback(id)).await;
                }
            }
        });
    }
    while let Some(ended) = load.join_next().await {
        ended.unwrap();
    }
    let took = start.elapsed();
    assert!(eventually(|| peer.distinct() == CAPACITY * 10, TIMEOUT).await);
    let recovered = Instant::now();
    let mut client = Client::connect(gateway.mqtt_port, "afterwards").await;
    let mut slowest = Duration::ZERO;
    for id in 1..=100_u16 {
        let sent_at = Instant::now();
        let number = CAPACITY * 10 + usize::from(id);
        client
            .send(&publish("plant/7/count", id, number.to_string().as_bytes()))
            .await;
        client.expect_bytes(&puback(id)).await;
        slowest = slowest.max(sent_at.elapsed());
    }
    let recovery_time = recovered.elapsed();
    println!(
        "{} messages at {CAPACITY} a second in {took:?}, slowest afterwards {slowest:?}",
        CAPACITY * 10
    );
    assert!(recovery_time < Duration::from_secs(5), "{recovery_time:?}");
    assert!(gateway.sum("route_dropped_total").await < 0.5);
    gateway.assert_counters_balance().await;
}

/// One client's messages are delivered while many others connect and disconnect.
#[tokio::test(flavor = "multi_thread")]
async fn mass_connect_and_disconnect_does_not_delay_others() {
    let client_count = if is_long() { 10_000 } else { 1000 };
    // Leave the usual 1024 files for concurrent tests.
    allow_open_files(client_count as u64 + 1024);
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = base_config(&format!(
        r##"
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
"##
    ));
    // The default limit may be too low for all of them plus one more client.
    let text = text.replace(
        "auth = ",
        &format!("max_sessions = {}\nauth = ", client_count + 1),
    );
    let gateway = Gateway::run(&text).await;
    let port = gateway.mqtt_port;
    let mut other = Client::connect(port, "other").await;
    let mut slowest = Duration::ZERO;
    let mut send = async |number: u16| {
        let sent_at = Instant::now();
        other
            .send(&publish(
                "plant/7/count",
                number,
                number.to_string().as_bytes(),
            ))
            .await;
        other.expect_bytes(&puback(number)).await;
        slowest = slowest.max(sent_at.elapsed());
    };
    let connected = std::sync::Arc::new(AtomicUsize::new(0));
    let start = Instant::now();
    let mut clients = JoinSet::new();
    for client in 0..client_count {
        let connected = std::sync::Arc::clone(&connected);
        clients.spawn(async move {
            let client = Client::connect(port, &format!("crowd{client}")).await;
            connected.fetch_add(1, Relaxed);
            std::future::pending::<()>().await;
            drop(client);
        });
    }
    let mut number = 0;
    while connected.load(Relaxed) < client_count {
        number += 1;
        send(number).await;
        assert!(
            start.elapsed() < TIMEOUT,
            "{} connected",
            connected.load(Relaxed)
        );
        sleep(Duration::from_millis(10)).await;
    }
    let connect_time = start.elapsed();
    let sessions = r#"weida_gateway_listener_sessions{listener="mqtt"}"#;
    gateway.wait_for_metric(sessions, client_count as f64).await;
    clients.abort_all();
    let all_closed = || async { gateway.metric(sessions).await.filter(|value| *value < 1.5) };
    assert!(eventually_some(all_closed, TIMEOUT).await.is_some());
    number += 1;
    send(number).await;
    println!(
        "{client_count} sessions in {connect_time:?}, slowest message of another client {slowest:?}"
    );
    assert!(slowest < Duration::from_secs(5), "{slowest:?}");
    assert!(gateway.sum("listener_refused_total").await < 0.5);
    report(
        &format!("{client_count} sessions at once"),
        &format!("{connect_time:?}"),
    );
    gateway.assert_counters_balance().await;
}

/// Clients that send a partial CONNECT or TLS handshake, or never read, are disconnected or
/// bounded, and do not delay others.
#[tokio::test(flavor = "multi_thread")]
async fn half_open_clients_cost_little() {
    const EACH: usize = 200;
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().to_owned();
    let authority = TestCa::new().unwrap();
    let server_certificate = authority.server(&["localhost", "127.0.0.1"]).unwrap();
    let (cert, key) = server_certificate.write_to(&folder, "server").unwrap();
    let text = base_config(&format!(
        r##"
[[listener]]
name = "tls"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
handshake_timeout = "2s"
mqtt = {{ group = "tls" }}
tls = {{ cert_file = {cert:?}, key_file = {key:?} }}
[[acl]]
principals = ["anonymous"]
listener = "tls"
publish = ["#"]
"##
    ));
    let text = text.replacen(
        "auth = [\"anonymous\"]",
        "auth = [\"anonymous\"]\nhandshake_timeout = \"2s\"",
        1,
    );
    let gateway = Gateway::run_in(folder, &text).await;
    let before = resident_mib(&gateway).await;
    let tls = gateway.address("tls").await;
    let mut half_open = Vec::new();
    for _ in 0..EACH {
        let mut slow = TcpStream::connect(("127.0.0.1", gateway.mqtt_port))
            .await
            .unwrap();
        slow.write_all(&[0x10, 30, 0, 4, b'M']).await.unwrap();
        let mut half = TcpStream::connect(&tls).await.unwrap();
        half.write_all(&[0x16, 3, 1, 2, 0, 1]).await.unwrap();
        half_open.extend([slow, half]);
    }
    let mut non_reader = Client::connect(gateway.mqtt_port, "deaf").await;
    non_reader.subscribe("big").await;
    let mut publisher = Client::connect(gateway.mqtt_port, "loud").await;
    let start = Instant::now();
    for id in 1..=500_u16 {
        publisher.send(&publish("big", id, &[b'x'; 100])).await;
        timeout(TIMEOUT, publisher.expect_bytes(&puback(id)))
            .await
            .unwrap();
    }
    let took = start.elapsed();
    let closed = || async {
        Some(gateway.sum("listener_closed_total").await).filter(|value| *value >= (2 * EACH) as f64)
    };
    let closed = eventually_some(closed, TIMEOUT).await;
    let refused = gateway.sum("listener_refused_total").await;
    let grown = resident_mib(&gateway).await - before;
    println!(
        "{} half-open clients: {closed:?} closed, {refused} refused, 500 messages beside them in \
         {took:?}, {grown:.1} MiB more",
        2 * EACH
    );
    assert!(
        closed.is_some(),
        "{} closed",
        gateway.sum("listener_closed_total").await
    );
    assert!(grown < 48.0, "{grown} MiB");
    gateway.assert_counters_balance().await;
}
