//! Incidents at the gateway's machine, its clients and its sites.

use std::net::TcpListener;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_testkit::raw_mqtt::{Client, encode_string, packet, publish};
use weida_testkit::{Gateway, free_address};

use super::drill::{ALARM_TIMER, Drill, broker, gateway_at, route_from, route_to};
use crate::common::sites::{expect_status, send};

const PEERS: &str = "[[listener]]\nname = 'peers'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n";

/// A first start, with a busy route and an idle one.
pub(super) async fn no_incident(drill: Drill<'_>) {
    let tables = broker("cloud", &drill.mosquitto_url(), "")
        + &route_to("cloud", "")
        + &route_from("cloud", "topic = 'quiet'");
    let gateway = drill.gateway(&tables).start().await;
    for _ in 0..ALARM_TIMER.as_secs() * 2 {
        send(&gateway, "cloud", "21").await;
        sleep(Duration::from_secs(1)).await;
    }
    drill.expect_healthy(&gateway).await;
    assert_eq!(gateway.get("status").await["recent_alarms"], json!([]));
    drill
        .expect_series("max_over_time(ALERTS{alertstate='firing'}[1h])", false)
        .await;
}

pub(super) async fn lost_site(drill: Drill<'_>) {
    let tables = "[[route]]\nname = 'up'\nfrom.weida = '/up'\nto.listener = 'devices'
        [[acl]]\nprincipals = ['peer:*']\npublish = ['/up']\n# SITES";
    let hub = drill.gateway(&[PEERS, tables].concat()).start().await;
    let route = format!(
        "[[route]]\nname = 'up'\nfrom = {{ listener = 'devices', topic = '#' }}
        to.weida = '{}/up'",
        hub.weida
    );
    let mut site = gateway_at(free_address(), &route).start().await;
    let entry = format!("[[peer]]\nname = 's7'\nkey = '{}'", site.fingerprint);
    hub.reload_with("# SITES", &entry).await;
    expect_status(&hub, r#""sites_online":1"#).await;
    site.stop().await;
    drill
        .expect(&hub, ["site_offline", "s7"], ["offline", "uplink"])
        .await;
    site.restart().await;
    drill.expect_healthy(&hub).await;
}

pub(super) async fn full_disk(drill: Drill<'_>) {
    let mount = "mkdir -m 700 data disk && mount -t tmpfs -o size=32m none disk && exec \"$@\"";
    let builder = drill
        .gateway("[store]\npath = '../disk/store'")
        .wrapper(["unshare", "-rm", "sh", "-c", mount, "sh"]);
    let gateway = builder.start().await;
    drill.expect_healthy(&gateway).await;
    let filler = format!("/proc/{}/cwd/disk/filler", gateway.process.pid());
    std::fs::write(&filler, vec![0; 32 << 20]).unwrap_err();
    drill
        .expect(
            &gateway,
            ["disk_full", "store"],
            ["disk is full", "Free disk space"],
        )
        .await;
    std::fs::remove_file(filler).unwrap();
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn taken_port(drill: Drill<'_>) {
    let address = free_address();
    let listener = format!(
        "[[listener]]\nname = 'late'\nprotocol = 'http'\nbind = '{address}'\nauth = ['anonymous']"
    );
    let mut gateway = drill.gateway(&listener).start().await;
    gateway.stop().await;
    let squatter = TcpListener::bind(address).unwrap();
    gateway.restart().await;
    drill
        .expect(
            &gateway,
            ["component_down", "late"],
            ["in use", "Stop the program"],
        )
        .await;
    drop(squatter);
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn slow_subscriber(drill: Drill<'_>) {
    let gateway = drill.gateway("").start().await;
    drill.expect_healthy(&gateway).await;
    let mut subscriber = Client::connect(gateway.mqtt_port, "archiver").await;
    subscriber.subscribe("t").await;
    flood(&gateway, "t").await;
    drill
        .expect(
            &gateway,
            ["subscriber_queue_full", "devices"],
            ["archiver", "read faster"],
        )
        .await;
    drill.expect_healthy(&gateway).await;
}

/// A subscriber that loses nothing, but holds up a route.
pub(super) async fn stalled_subscriber(drill: Drill<'_>) {
    let tables =
        broker("cloud", &drill.mosquitto_url(), "") + &route_from("cloud", "topic = 'jobs'");
    let gateway = drill
        .gateway(&format!("mqtt.queue_messages = 5\n{tables}"))
        .start()
        .await;
    let mut subscriber = Client::connect(gateway.mqtt_port, "archiver").await;
    subscriber.subscribe("jobs").await;
    let mut publisher = Client::connect(drill.servers.mosquitto, "").await;
    for id in 1..=50 {
        publisher.send(&publish("jobs", id, b"1")).await;
    }
    drill
        .expect(
            &gateway,
            ["route_stuck", "from-cloud"],
            ["archiver", "read faster"],
        )
        .await;
    drop(subscriber);
    drill.expect_healthy(&gateway).await;
}

/// Publishes more at QoS 0 than a subscriber's queue and socket hold.
async fn flood(gateway: &Gateway, topic: &str) {
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    let message = packet(0x30, &[encode_string(topic), vec![0; 16 << 10]].concat());
    for _ in 0..2000 {
        client.send(&message).await;
    }
    client.disconnect().await;
}

pub(super) async fn shared_id_at_the_listener(drill: Drill<'_>) {
    let gateway = drill.gateway("").start().await;
    drill.expect_healthy(&gateway).await;
    let mut twins = Vec::new();
    for _ in 0..6 {
        twins.push(Client::connect(gateway.mqtt_port, "pump-7").await);
    }
    drill
        .expect(
            &gateway,
            ["client_id_shared", "devices"],
            ["pump-7", "its own ID"],
        )
        .await;
    drill.expect_healthy(&gateway).await;
}

/// Connects with ZMTP 3.0, and sends a READY command with `properties`.
async fn zmq_peer(gateway: &Gateway, listener: &str, properties: &[u8]) -> TcpStream {
    let port = gateway.port(listener).await;
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut hello = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL".to_vec();
    hello.resize(64, 0);
    hello.extend([4, u8::try_from(6 + properties.len()).unwrap()]);
    hello.extend([b"\x05READY", properties].concat());
    stream.write_all(&hello).await.unwrap();
    stream.read_exact(&mut [0; 64]).await.unwrap();
    stream
}

/// Too many filters, a slow subscriber and a shared routing ID.
pub(super) async fn zmq_clients(drill: Drill<'_>) {
    let listeners = ["pub", "router"].map(|pattern| {
        format!(
            "[[listener]]\nname = '{pattern}'\nprotocol = 'zmq'\npattern = '{pattern}'
            bind = 'tcp://127.0.0.1:0'\nauth = ['anonymous']\nzmq.queue_bytes = '1MiB'
            [[acl]]\nprincipals = ['anonymous']\nlistener = '{pattern}'
            subscribe = ['']\npublish = ['']\n"
        )
    });
    let rest = "[[route]]\nname = 'out'\nfrom = { listener = 'devices', topic = '#' }
        to.listener = 'pub'\n[limits]\nmax_filters_per_session = 1";
    let gateway = drill.gateway(&(listeners.concat() + rest)).start().await;
    drill.expect_healthy(&gateway).await;
    let mut subscriber = zmq_peer(&gateway, "pub", b"\x0bSocket-Type\0\0\0\x03SUB").await;
    subscriber
        .write_all(b"\0\x02\x01a\0\x02\x01b")
        .await
        .unwrap();
    drill
        .expect(
            &gateway,
            ["limit_reached", "pub"],
            ["max_filters_per_session", "Raise"],
        )
        .await;

    // The listener has disconnected that subscriber.
    let mut subscriber = zmq_peer(&gateway, "pub", b"\x0bSocket-Type\0\0\0\x03SUB").await;
    subscriber.write_all(b"\0\x02\x01a").await.unwrap();
    let dealer = b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\x06pump-7";
    let mut twins = Vec::new();
    for _ in 0..6 {
        twins.push(zmq_peer(&gateway, "router", dealer).await);
    }
    drill
        .expect(
            &gateway,
            ["client_id_shared", "router"],
            ["pump-7", "its own ID"],
        )
        .await;

    flood(&gateway, "a").await;
    let address = subscriber.local_addr().unwrap().to_string();
    drill
        .expect(
            &gateway,
            ["subscriber_queue_full", "pub"],
            [&address, "read faster"],
        )
        .await;
    drill
        .expect_alarm(
            &gateway,
            ["messages_dropped", "out"],
            ["queue_full", "Speed up"],
        )
        .await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn weida_limit(drill: Drill<'_>) {
    let tables = "[[route]]\nname = 'news'\nfrom = { listener = 'devices', topic = '#' }
        to.weida = '/news'\n[[acl]]\nprincipals = ['peer:*']\nsubscribe = ['/news']";
    let gateway = drill.gateway(&[PEERS, tables].concat()).start().await;
    let mut config = RuntimeConfig::default();
    config.limits.max_subscriptions = 1000;
    let runtime = Runtime::new(config).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let subscriber = runtime.subscriber(tls);
    subscriber
        .connect(&format!("{}/news", gateway.weida))
        .await
        .unwrap();
    for filter in 0..300 {
        if subscriber.subscribe(&format!("t{filter}")).await.is_err() {
            break;
        }
    }
    drill
        .expect(
            &gateway,
            ["limit_reached", "peers"],
            ["too many subscriptions", "stop the clients"],
        )
        .await;
    drill.expect_healthy(&gateway).await;
}
