//! Tests of the total of losses, and of the past alarms and starts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

const DOWN: &str = "[[broker]]\nname = 'cloud'\nurl = 'mqtt://127.0.0.1:1'\n";

fn route(name: &str, to: &str, rest: &str) -> String {
    format!(
        "[[route]]\nname = '{name}'\nfrom = {{ listener = 'mqtt', topic = '{name}' }}\n\
         to = {{ {to} }}\n{rest}\n"
    )
}

/// Publishes `count` messages at QoS 0.
fn publish(client: &mut MqttStream, topic: &str, properties: &[u8], count: usize) {
    let topic = [&[0, topic.len() as u8], topic.as_bytes()].concat();
    let body = [
        &topic,
        &[properties.len() as u8][..],
        properties,
        &[b'x'; 100],
    ]
    .concat();
    for _ in 0..count {
        client.send(0x30, &body);
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().unwrap().iter()
}

/// Sums the chart of losses by part and cause.
fn charted(gateway: &BlockingGateway) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for entry in items(&gateway.get("history")["routes"]) {
        for lost in items(&entry["track"]["lost"]) {
            let part = entry["route"]
                .as_str()
                .or_else(|| lost["part"].as_str())
                .unwrap();
            let key = format!("{part}: {}", lost["cause"].as_str().unwrap());
            *sums.entry(key).or_default() += lost["messages"].as_u64().unwrap();
        }
    }
    sums
}

#[test]
fn each_loss_is_counted_once_whichever_part_gave_it_up() {
    let routes = [
        route(
            "late",
            "broker = 'cloud'",
            "delivery = 'at-most-once'\ntimeout = '100ms'",
        ),
        route("stale", "broker = 'cloud'", ""),
        route(
            "jobs",
            "weida = '/jobs', pattern = 'queue'",
            "timeout = '3s'",
        ),
        route(
            "bad",
            "broker = 'cloud'",
            "when = 'json.a > 1'\n\
             dead_letter = { to = 'store', max_messages = 1, on_full = 'drop-oldest' }",
        ),
    ];
    let weida = "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n";
    let gateway = BlockingGateway::run(&[MQTT, DOWN, weida, &routes.concat()].concat());
    // This subscriber's Maximum Packet Size is 64 bytes.
    let mut small = gateway.dial();
    small.send(0x10, b"\0\x04MQTT\x05\x02\0\0\x05\x27\0\0\0\x40\0\x01s");
    small.receive(0x20);
    small.send(0x82, b"\0\x01\0\0\x05large\0");
    small.receive(0x90);

    let mut sender = gateway.client("sender");
    let expires_in_a_second = b"\x02\0\0\0\x01";
    publish(&mut sender, "late", b"", 2);
    publish(&mut sender, "stale", expires_in_a_second, 3);
    publish(&mut sender, "jobs", b"", 4);
    publish(&mut sender, "bad", b"", 6);
    publish(&mut sender, "large", b"", 6);
    wait_until(|| gateway.get("status")["lost"].as_u64() >= Some(20));
    wait_until(|| charted(&gateway).values().sum::<u64>() >= 20);
    let expected = json!({
        "late: expired": 2,
        "stale: sender_expiry": 3,
        "queue /jobs: expired": 4,
        "bad: dead_letter_evicted": 5,
        "listener mqtt: too_large": 6,
    });
    assert_eq!(json!(charted(&gateway)), expected);
    assert_eq!(gateway.metric("messages_lost_total{"), 20.0);

    let alarmed = || {
        let status = gateway.get("status");
        let alarms = items(&status["alarms"]).filter(|alarm| alarm["code"] == "messages_dropped");
        BTreeSet::from_iter(alarms.map(|alarm| alarm["subject"].as_str().unwrap().to_owned()))
    };
    wait_until(|| alarmed().len() >= 4);
    assert_eq!(json!(alarmed()), json!(["/jobs", "bad", "late", "mqtt"]));
}

#[test]
fn expired_ticks_are_counted_without_an_alarm() {
    let route =
        "[[route]]\nname = 'poll'\nfrom.every = '1s'\nto = { broker = 'cloud', topic = 't' }";
    let gateway = BlockingGateway::run(&[DOWN, route].concat());
    wait_until(|| charted(&gateway).get("poll: tick") >= Some(&2));
    assert!(!gateway.has_alarm("messages_dropped", "poll"));
}

/// Subscribes to the topic `out`, and returns a socket that does not block.
fn subscribe(gateway: &BlockingGateway, listener: &str, id: &str) -> TcpStream {
    let stream = if listener == "mqtt" {
        let mut client = gateway.client(id);
        client.send(0x82, b"\0\x01\0\0\x03out\0");
        client.receive(0x90);
        client.0
    } else {
        let before = gateway.metric("zmq_subscriptions");
        let address = &gateway.get("status")["listeners"][1]["address"];
        let address = address.as_str().unwrap().trim_start_matches("tcp://");
        let mut stream = TcpStream::connect(address).unwrap();
        let mut hello = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL".to_vec();
        hello.resize(64, 0);
        hello.extend(b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB");
        // Each subscriber has a prefix of its own, so that the gauge counts it.
        hello.extend([0, 1 + id.len() as u8, 1]);
        hello.extend(id.as_bytes());
        stream.write_all(&hello).unwrap();
        wait_until(|| gateway.metric("zmq_subscriptions") > before);
        stream
    };
    stream.set_nonblocking(true).unwrap();
    stream
}

/// A route counts a message that no subscriber gets, and a listener the copies of the others.
#[test]
fn copies_that_a_stalled_subscriber_misses_are_counted_once() {
    const FLOOD: usize = 500;
    static PAYLOAD: [u8; 60_000] = [0xEE; _];

    let zmq = "[[listener]]\nname = 'zmq'\nprotocol = 'zmq'\npattern = 'pub'
        bind = 'tcp://127.0.0.1:0'\nauth = ['anonymous']\nzmq.queue_bytes = '1MiB'
        [[acl]]\nprincipals = ['anonymous']\nlistener = 'zmq'\nsubscribe = ['']\n";
    for listener in ["mqtt", "zmq"] {
        let to = format!("listener = '{listener}', topic = 'out'");
        let route = route("t", &to, "delivery = 'at-most-once'");
        let gateway = BlockingGateway::run(&[MQTT, zmq, &route].concat());
        let mut sender = gateway.client("sender");
        let mut subscribers = Vec::new();
        for (id, count, total) in [("o", FLOOD, FLOOD), ("ou", 10, FLOOD + 10)] {
            subscribers.push(subscribe(&gateway, listener, id));
            for _ in 0..count {
                sender.send(0x30, &[&b"\0\x01t\0"[..], &PAYLOAD].concat());
            }
            wait_until(|| {
                let route = &gateway.get("routes/t");
                route["received"] == total && route["queued"] == 0 && route["in_flight"] == 0
            });
        }
        let mut received = Vec::new();
        let mut lost = 0;
        wait_until(|| {
            for subscriber in &mut subscribers {
                // This ends with `WouldBlock`.
                drop(subscriber.read_to_end(&mut received));
            }
            lost = gateway.get("status")["lost"].as_u64().unwrap() as usize;
            received.len() / PAYLOAD.len() + lost == FLOOD + 2 * 10
        });
        assert!(lost > 0, "{listener}");
    }
}

#[test]
fn messages_that_expire_during_a_shutdown_are_in_the_history() {
    let rest = "delivery = 'at-most-once'\ntimeout = '2s'";
    let late = route("late", "broker = 'cloud'", rest);
    let mut gateway = BlockingGateway::run(&[MQTT, DOWN, &late].concat());
    let mut sender = gateway.client("sender");
    publish(&mut sender, "late", b"", 5);
    wait_until(|| gateway.get("routes/late")["received"] == 5);
    drop(sender);
    gateway.stop();
    gateway.start();

    // On a slow machine, they may have expired before the shutdown.
    let status = gateway.get("status");
    let alarms = items(&status["recent_alarms"]);
    let dropped = alarms.filter(|past| past["alarm"]["code"] == "messages_dropped");
    let before: u64 = dropped.map(|past| past["lost"].as_u64().unwrap()).sum();
    let at_stop = status["recent_starts"][0]["lost_at_stop"].as_u64().unwrap();
    assert_eq!(before + at_stop, 5, "{status}");
}

#[test]
fn outage_and_starts_are_listed_after_a_stop_and_a_kill() {
    let from_cloud = "[[route]]\nname = 'down'\nfrom = { broker = 'cloud', topic = 'c' }
        to.listener = 'mqtt'\n";
    let up = route("t", "broker = 'cloud'", "");
    let mut gateway = BlockingGateway::new(&[MQTT, DOWN, from_cloud, &up].concat());
    gateway.start_as(|builder| {
        builder
            .env("WEIDA_ALARM_TIMER", "1s")
            .skip_subscription_wait()
    });
    let note = gateway.wait_for_log("LIF019").to_string();
    assert!(note.contains("new data folder") && note.contains("at cloud"));
    let mut client = gateway.client("sender");
    for _ in 0..3 {
        client.publish();
        client.receive(0x40);
    }
    let outage = |gateway: &BlockingGateway| {
        let status = gateway.get("status");
        let found =
            items(&status["recent_alarms"]).find(|past| past["alarm"]["code"] == "broker_down");
        found.cloned().unwrap_or_default()
    };
    wait_until(|| outage(&gateway)["largest_backlog"] == 3);
    drop(client);
    // The route only waits for the broker, so `status` does not list it.
    wait_until(|| {
        let status = gateway.get("status");
        let mut past = items(&status["recent_alarms"]);
        past.any(|past| past["alarm"]["subject"] == "t" && past["caused_by"] == "cloud")
    });

    gateway.stop();
    gateway.edit(&[DOWN, from_cloud, &up].concat(), "");
    gateway.start();
    assert_eq!(outage(&gateway)["interrupted"], true);
    gateway.kill();
    gateway.start();
    let status = gateway.get("status");
    let ends = items(&status["recent_starts"]).map(|start| &start["previous_run"]);
    assert_eq!(
        json!(Vec::from_iter(ends)),
        json!(["crashed", "stopped", "none"])
    );
    let text = gateway.stdout_of("status");
    for expected in [
        "broker_down cloud, for ",
        "backlog up to 3, 0 lost",
        "did not stop in order",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}
