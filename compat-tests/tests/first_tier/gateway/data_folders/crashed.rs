//! What a gateway has stored when it is killed in the middle of its exchanges.

use tokio::time::timeout;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};
use weida_testkit::{GatewayBuilder, TIMEOUT};

use super::support::{assert_all_was_read, consumer, kill};

const CONFIG: &str = r##"[gateway]
data_dir = "data"

[admin]
bind = "127.0.0.1:0"

[store]
min_free_disk = "0B"

[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
session_expiry_max = "never"

[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]

[[acl]]
principals = ["group:sites"]
listener = "weida"
subscribe = ["/down/{peer}"]

[[route]]
name = "down"
from = { listener = "mqtt", topic = "commands/+/#" }
to = { weida = "/down/{1}", pattern = "queue", topic = "cmd.{rest}" }
"##;

/// The first bytes of MQTT packets.
const PUBLISH_QOS_1: u8 = 0x32;
const PUBLISH_QOS_2: u8 = 0x34;
const DUP: u8 = 0x08;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;

/// A payload of a size that the store keeps once for all of its copies.
static LARGE: [u8; 40_000] = [b'x'; 40_000];

/// Encodes a PUBLISH of MQTT 3.1.1.
fn message(first_byte: u8, topic: &str, id: u8, payload: &[u8]) -> Vec<u8> {
    let body = [&encode_string(topic)[..], &[0, id], payload].concat();
    packet(first_byte, &body)
}

/// Encodes a PUBREC, PUBREL or PUBCOMP.
const fn step(first_byte: u8, id: u8) -> [u8; 4] {
    [first_byte, 2, 0, id]
}

/// Starts a persistent session with one subscription at QoS 2.
async fn subscriber(port: u16, client_id: &str, filter: &str) -> Client {
    let (mut client, _) = Client::resume(port, client_id).await.unwrap();
    let body = [&[0, 1][..], &encode_string(filter), &[2]].concat();
    client.send(&packet(0x82, &body)).await;
    client.expect_bytes(&[0x90, 3, 0, 1, 2]).await;
    client
}

async fn resume(port: u16, client_id: &str) -> Client {
    let (client, has_session) = Client::resume(port, client_id).await.unwrap();
    assert!(has_session, "{client_id} has lost its session");
    client
}

/// Encodes an MQTT 5 CONNECT whose will waits until its session ends.
fn connect_with_will(client_id: &str) -> Vec<u8> {
    const SESSION_NEVER_EXPIRES: &[u8] = b"\x05\x11\xff\xff\xff\xff";
    const LONGEST_WILL_DELAY: &[u8] = b"\x05\x18\xff\xff\xff\xff";
    let body: [&[u8]; 7] = [
        &encode_string("MQTT"),
        // The version, a will with QoS 1, and no keep-alive.
        &[5, 0x0c, 0, 0],
        SESSION_NEVER_EXPIRES,
        &encode_string(client_id),
        LONGEST_WILL_DELAY,
        &encode_string("wills"),
        &encode_string("gone"),
    ];
    packet(0x10, &body.concat())
}

/// Leaves each exchange half-finished, and kills the gateway.
pub(super) async fn fill(builder: GatewayBuilder) {
    let mut gateway = builder.config(CONFIG).start().await;
    let port = gateway.mqtt_port;
    let site = weida::Identity::load_or_create(gateway.path("consumer.pem")).unwrap();
    gateway.stdout_of(&format!("sites add site-7 {}", site.fingerprint().unwrap()));
    for (client_id, filter) in [
        ("heir", "wills"),
        ("once", "inward"),
        ("first", "large"),
        ("second", "large"),
        ("member", "$share/crew/work"),
    ] {
        subscriber(port, client_id, filter).await.disconnect().await;
    }
    let (_mortal, _) = weida_testkit::raw_mqtt::session(port, &connect_with_will("mortal")).await;
    let mut silent = subscriber(port, "silent", "outward").await;
    let mut halfway = subscriber(port, "halfway", "outward").await;

    let (mut sender, _) = Client::resume(port, "sender").await.unwrap();
    let outward = message(PUBLISH_QOS_2, "outward", 1, b"out");
    sender.send(&outward).await;
    sender.expect_bytes(&step(PUBREC, 1)).await;
    sender.send(&step(PUBREL, 1)).await;
    sender.expect_bytes(&step(PUBCOMP, 1)).await;
    silent.expect_bytes(&outward).await;
    halfway.expect_bytes(&outward).await;
    halfway.send(&step(PUBREC, 1)).await;
    halfway.expect_bytes(&step(PUBREL, 1)).await;

    for (topic, payload) in [
        ("commands/site-7/valve", &b"open"[..]),
        ("commands/site-7/valve", b"close"),
        ("work", b"sweep"),
        ("large", &LARGE),
    ] {
        sender
            .send(&message(PUBLISH_QOS_1, topic, 2, payload))
            .await;
        sender.expect_bytes(&puback(2)).await;
    }
    sender
        .send(&message(PUBLISH_QOS_2, "inward", 7, b"in"))
        .await;
    sender.expect_bytes(&step(PUBREC, 7)).await;
    kill(&mut gateway).await;
}

/// Starts the gateway, and asserts that each exchange of [`fill`] continues where it was.
pub(super) async fn expect_contents(builder: GatewayBuilder) {
    builder.stdout_of("store verify");
    let mut gateway = builder.start().await;
    let port = gateway.mqtt_port;

    let resent = message(PUBLISH_QOS_2 | DUP, "outward", 1, b"out");
    resume(port, "silent").await.expect_bytes(&resent).await;
    let mut halfway = resume(port, "halfway").await;
    halfway.expect_bytes(&step(PUBREL, 1)).await;

    let mut sender = resume(port, "sender").await;
    let repeated = message(PUBLISH_QOS_2 | DUP, "inward", 7, b"in");
    sender.send(&repeated).await;
    sender.expect_bytes(&step(PUBREC, 7)).await;
    sender.send(&step(PUBREL, 7)).await;
    sender.expect_bytes(&step(PUBCOMP, 7)).await;
    sender.send(&publish("inward", 8, b"later")).await;
    sender.expect_bytes(&puback(8)).await;
    let mut once = resume(port, "once").await;
    once.expect_bytes(&message(PUBLISH_QOS_2, "inward", 1, b"in"))
        .await;
    assert_eq!(once.acknowledge_next("inward").await, "later");

    for client_id in ["first", "second"] {
        let large = message(PUBLISH_QOS_1, "large", 1, &LARGE);
        resume(port, client_id).await.expect_bytes(&large).await;
    }
    let mut member = resume(port, "member").await;
    assert_eq!(member.acknowledge_next("work").await, "sweep");

    // A clean start ends the stored session, which releases its will.
    let mut heir = resume(port, "heir").await;
    let _mortal = Client::connect(port, "mortal").await;
    assert_eq!(heir.acknowledge_next("wills").await, "gone");

    let site = consumer(&gateway, "/down/site-7", None).await;
    for payload in ["open", "close"] {
        let command = timeout(TIMEOUT, site.recv()).await.unwrap().unwrap();
        assert_eq!(command.payload(), payload.as_bytes());
    }
    assert_all_was_read(&gateway).await;
    kill(&mut gateway).await;
}
