//! What a weida peer gets on the wire, byte by byte: what a foreign client calls itself stands in no field that says who
//! somebody is. [gateway 0 rule 1, wire 8.2]

use std::time::Duration;

use weida_protocol::{DataHeader, Decoded, ExtensionItem, ExtensionValue, FrameKind, decode_head};
use weida_testkit::free_port;

use crate::raw_server::{HELLO, RawServer};
use crate::world::{Gateway, finish};

/// Text that is shaped like the name of a weida peer.
const CLAIM: &str = "sha256:5eb63bbbe01eeed093cb22bb8f5acdc3a8e2f1d3a6f0e4a1c7b2d9908172635f";
/// The extension key of headers, where labels may stand. [gateway 8.3]
const META: u64 = 66;

fn configuration(url: &str, labels: bool) -> String {
    let admin = free_port();
    format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "readings"
from = {{ listen = "mqtt", filter = "#" }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt"
labels = {labels}
[[grant]]
who = ["anonymous"]
publish = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    )
}

/// The digest that the claim spells.
fn digest() -> [u8; 32] {
    let key: weida::Fingerprint = CLAIM.parse().unwrap();
    *key.as_bytes()
}

/// How often `part` stands in `bytes`.
fn count(bytes: &[u8], part: &[u8]) -> usize {
    bytes.windows(part.len()).filter(|it| *it == part).count()
}

/// Publishes as a client whose id, user name and property are the claim, and gives everything that the peer heard: the
/// gateway's HELLO, then the message.
async fn captured(labels: bool) -> [Vec<u8>; 2] {
    let server = RawServer::bind();
    let gateway = Gateway::run(&configuration(&server.url("/readings"), labels)).await;
    let peer = server.accept().await.unwrap();
    peer.say(HELLO).await;
    let hello = peer.hears().await;
    let port = gateway.mqtt_port.to_string();
    let who = ["-V", "5", "-p", &port, "-i", CLAIM, "-u", CLAIM];
    let what = ["-q", "1", "-t", "plant/7", "-m", "21.5"];
    let property = ["-D", "publish", "user-property", "weida-peer", CLAIM];
    let arguments = [&who[..], &what, &property].concat();
    let (published, message) = tokio::join!(finish("mosquitto_pub", &arguments, b""), peer.hears());
    assert_eq!(published.0, Some(0), "{}", published.2);
    let delivered = r#"weida_gateway_route_delivered_total{route="readings"}"#;
    gateway.metric_reaches(delivered, 1.0).await;
    let more = tokio::time::timeout(Duration::from_millis(50), peer.connection.accept_uni());
    assert!(more.await.is_err(), "only one message is sent");
    [hello, message]
}

/// The header of a message that a publisher with the claim sent, checked as far as it is the same with and without labels.
fn header(message: &[u8]) -> DataHeader<'_> {
    let Decoded::Value { value, consumed } = decode_head(message, 16_384).unwrap() else {
        panic!("the head is complete")
    };
    assert_eq!(value.kind, FrameKind::Data);
    assert_eq!(&message[consumed..], b"21.5");
    let header = DataHeader::decode(value.header).unwrap();
    assert_eq!(
        (header.endpoint, header.topic),
        (Some("/readings"), Some("plant.7"))
    );
    assert_eq!(header.producer, None, "key 7 names peers");
    header
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_22_gateway_rule_1_done_when_5_no_claim_is_on_the_wire() {
    let [hello, message] = captured(false).await;
    header(&message);
    let hex = CLAIM.strip_prefix("sha256:").unwrap();
    for heard in [&hello, &message] {
        assert_eq!(count(heard, hex.as_bytes()), 0, "as text: {heard:02x?}");
        assert_eq!(count(heard, &digest()), 0, "as a digest: {heard:02x?}");
    }
}

/// Who asks for labels gets them where nobody takes them for more: as a header with MQTT's name, once.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_8_3_labels_are_headers_and_nothing_else() {
    let [hello, message] = captured(true).await;
    let header = header(&message);
    let Some(ExtensionValue::List(headers)) = header.extensions.get(META) else {
        panic!("headers: {header:?}")
    };
    let label = [
        ExtensionItem::Text("mqtt.client-id"),
        ExtensionItem::Text(CLAIM),
    ];
    assert!(headers.chunks(2).any(|entry| entry == label), "{headers:?}");
    assert_eq!(count(&message, CLAIM.as_bytes()), 1, "{message:02x?}");
    assert_eq!(count(&message, &digest()), 0);
    assert_eq!(count(&hello, CLAIM.as_bytes()), 0);
}
