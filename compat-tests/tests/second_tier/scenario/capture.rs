//! Captures the bytes that the gateway sends to a weida peer, and checks that a name chosen by an
//! MQTT client appears in no identity field.

use std::time::Duration;

use weida_compat_tests::raw_quic::{HELLO, RawServer};
use weida_protocol::{DataHeader, Decoded, ExtensionItem, ExtensionValue, FrameKind, decode_head};
use weida_testkit::{Gateway, free_port, run_command};

/// A client ID that looks like the fingerprint of a weida peer.
const FAKE_FINGERPRINT: &str =
    "sha256:5eb63bbbe01eeed093cb22bb8f5acdc3a8e2f1d3a6f0e4a1c7b2d9908172635f";
/// The extension key for headers.
const HEADERS_KEY: u64 = 66;

fn configuration(url: &str, add_client_headers: bool) -> String {
    let admin = free_port();
    format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "#" }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt"
add_client_headers = {add_client_headers}
[[acl]]
principals = ["anonymous"]
publish = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    )
}

/// Returns the digest in `FAKE_FINGERPRINT`.
fn digest() -> [u8; 32] {
    let key: weida::Fingerprint = FAKE_FINGERPRINT.parse().unwrap();
    *key.as_bytes()
}

/// Counts the occurrences of `part` in `bytes`.
fn count(bytes: &[u8], part: &[u8]) -> usize {
    bytes
        .windows(part.len())
        .filter(|window| *window == part)
        .count()
}

/// Publishes with the fake fingerprint as client ID, user name and user property. Returns the bytes
/// that the peer received: the gateway's HELLO, then the message.
async fn capture_wire_bytes(add_client_headers: bool) -> [Vec<u8>; 2] {
    let server = RawServer::bind();
    let gateway = Gateway::run(&configuration(&server.url("/readings"), add_client_headers)).await;
    let peer = server.accept().await.unwrap();
    peer.write_stream(HELLO).await;
    let hello = peer.read_stream().await;
    let port = gateway.mqtt_port.to_string();
    let identity_arguments = [
        "-V",
        "5",
        "-p",
        &port,
        "-i",
        FAKE_FINGERPRINT,
        "-u",
        FAKE_FINGERPRINT,
    ];
    let message_arguments = ["-q", "1", "-t", "plant/7", "-m", "21.5"];
    let property = [
        "-D",
        "publish",
        "user-property",
        "weida-peer",
        FAKE_FINGERPRINT,
    ];
    let arguments = [&identity_arguments[..], &message_arguments, &property].concat();
    let (published, message) = tokio::join!(
        run_command("mosquitto_pub", &arguments, b""),
        peer.read_stream()
    );
    assert_eq!(published.0, Some(0), "{}", published.2);
    let delivered = r#"weida_gateway_route_delivered_total{route="readings"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    let more = tokio::time::timeout(Duration::from_millis(50), peer.connection.accept_uni());
    assert!(more.await.is_err(), "only one message is sent");
    [hello, message]
}

/// Decodes the header of a captured message, and checks the fields that do not depend on
/// `add_client_headers`.
fn decode_and_check_header(message: &[u8]) -> DataHeader<'_> {
    let Decoded::Value { value, consumed } = decode_head(message, 16_384).unwrap() else {
        panic!("the frame header is incomplete")
    };
    assert_eq!(value.kind, FrameKind::Data);
    assert_eq!(&message[consumed..], b"21.5");
    let header = DataHeader::decode(value.header).unwrap();
    assert_eq!(
        (header.endpoint, header.topic),
        (Some("/readings"), Some("plant.7"))
    );
    assert_eq!(
        header.producer, None,
        "the producer field (header key 7) is only for authenticated weida peers"
    );
    header
}

#[tokio::test(flavor = "multi_thread")]
async fn client_chosen_names_are_not_on_the_wire() {
    let [hello, message] = capture_wire_bytes(false).await;
    decode_and_check_header(&message);
    let hex = FAKE_FINGERPRINT.strip_prefix("sha256:").unwrap();
    for received in [&hello, &message] {
        assert_eq!(
            count(received, hex.as_bytes()),
            0,
            "as text: {received:02x?}"
        );
        assert_eq!(
            count(received, &digest()),
            0,
            "as a digest: {received:02x?}"
        );
    }
}

/// With `add_client_headers`, the client ID appears exactly once, as the header `mqtt.client-id`.
#[tokio::test(flavor = "multi_thread")]
async fn client_id_is_sent_only_as_a_header() {
    let [hello, message] = capture_wire_bytes(true).await;
    let header = decode_and_check_header(&message);
    let Some(ExtensionValue::List(headers)) = header.extensions.get(HEADERS_KEY) else {
        panic!("headers: {header:?}")
    };
    let client_id_header = [
        ExtensionItem::Text("mqtt.client-id"),
        ExtensionItem::Text(FAKE_FINGERPRINT),
    ];
    assert!(
        headers.chunks(2).any(|entry| entry == client_id_header),
        "{headers:?}"
    );
    assert_eq!(
        count(&message, FAKE_FINGERPRINT.as_bytes()),
        1,
        "{message:02x?}"
    );
    assert_eq!(count(&message, &digest()), 0);
    assert_eq!(count(&hello, FAKE_FINGERPRINT.as_bytes()), 0);
}
