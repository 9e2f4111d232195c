use bytes::Bytes;
use weida_bridge::{MessageId, Topic};

use super::*;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn envelope() -> Envelope {
    Envelope::new(Topic::default(), Bytes::new(), Instant::now())
}

fn cross_from(
    pairs: &[(&str, &str)],
    delivered: Option<&AckAddress>,
) -> Result<(Envelope, u64), MetaError> {
    let mut headers = Headers::new();
    for (name, value) in pairs {
        headers.push(name, value).unwrap();
    }
    let crossing = Crossing {
        subject: "a.b",
        has_reply: false,
        headers: &headers,
        delivered,
        queue: None,
    };
    let mut crossed = envelope();
    let removed = crossing.fill(&mut crossed)?;
    Ok((crossed, removed))
}

fn cross(pairs: &[(&str, &str)]) -> Result<(Envelope, u64), MetaError> {
    cross_from(pairs, None)
}

fn encoder(destination: Destination, allowed: &[&str]) -> HeaderEncoder {
    HeaderEncoder::new(destination, allowed.iter().copied().collect())
}

fn lines(encoder: &mut HeaderEncoder, envelope: &Envelope) -> Result<Vec<String>, String> {
    encoder.encode(envelope)?;
    let headers = encoder.headers.iter();
    Ok(headers
        .map(|(name, value)| format!("{name}: {value}"))
        .collect())
}

fn back(envelope: &Envelope) -> Result<Vec<String>, String> {
    lines(&mut encoder(Destination::Subject, &[]), envelope)
}

#[test]
fn senders_id_commands_a_stream_only_if_the_route_allows_it() {
    let (from_nats, _) = cross(&[("Nats-Msg-Id", "7")]).unwrap();
    let mut from_mqtt = envelope();
    from_mqtt.meta.push("message-id", "7").unwrap();
    let (plain, commanding) = (["message-id: 7"], ["Nats-Msg-Id: 7"]);
    assert_eq!(back(&from_nats).unwrap(), commanding);
    assert_eq!(
        back(&from_mqtt).unwrap(),
        plain,
        "a stream may capture the subject"
    );
    for mut message in [from_nats, from_mqtt] {
        let mut allowing = encoder(Destination::Stream, &["Nats-Msg-Id"]);
        assert_eq!(
            lines(&mut encoder(Destination::Stream, &[]), &message).unwrap(),
            plain
        );
        assert_eq!(lines(&mut allowing, &message).unwrap(), commanding);
        message.id = MessageId::anew();
        assert_eq!(
            lines(&mut allowing, &message).unwrap(),
            plain,
            "replayed on purpose"
        );
    }
    let (both, _) = cross(&[("Nats-Msg-Id", "7"), ("message-id", "8")]).unwrap();
    assert_eq!(back(&both).unwrap(), ["Nats-Msg-Id: 7", "message-id: 8"]);
}

#[test]
fn reused_encoder_keeps_nothing_of_the_previous_message() {
    let mut encoder = encoder(Destination::Subject, &[]);
    let (mut first, _) = cross(&[("a", "1"), ("Content-Type", "text/plain")]).unwrap();
    let mut rejected = envelope();
    rejected.meta.push("b", "2").unwrap();
    rejected.meta.push("Nats-Rollup", "all").unwrap();
    assert_eq!(
        lines(&mut encoder, &first).unwrap(),
        ["a: 1", "Content-Type: text/plain"]
    );
    first.content_type = None;
    assert_eq!(lines(&mut encoder, &first).unwrap(), ["a: 1"]);
    assert!(lines(&mut encoder, &rejected).is_err());
    assert_eq!(lines(&mut encoder, &first).unwrap(), ["a: 1"]);
    assert_eq!(lines(&mut encoder, &envelope()), Ok(Vec::new()));
}

#[test]
fn nats_5_headers_cross_and_come_back() {
    let sent = [
        ("site", "1"),
        ("site", "2"),
        ("Nats-Msg-Id", "m1"),
        ("Content-Type", "text/plain"),
        ("traceparent", PARENT),
        ("tracestate", "vendor=1"),
    ];
    let (mut crossed, removed) = cross(&sent).unwrap();
    assert_eq!(removed, 0);
    assert_eq!(crossed.meta.get("message-id"), Some("m1"));
    assert_eq!(crossed.trace.as_ref().unwrap().parent, PARENT);
    crossed.via.push([7; 8]).unwrap();
    let mut expected: Vec<_> = sent.map(|(a, b)| format!("{a}: {b}")).into();
    expected.push("Weida-Via: 0707070707070707".to_owned());
    assert_eq!(back(&crossed).unwrap(), expected);
}

/// What a stream was told about a message is not told to the next one; what only gateways write is removed.
#[test]
fn nats_5_names_of_the_server_and_of_gateways_do_not_cross() {
    let (crossed, removed) = cross(&[
        ("Nats-Expected-Stream", "A"),
        ("Weida-Peer", "sha256:00"),
        ("mqtt.retain", "1"),
        ("x", "y"),
    ])
    .unwrap();
    assert_eq!(removed, 2);
    assert_eq!(
        crossed.meta.iter().collect::<Vec<_>>(),
        [("x", "y"), ("nats.subject", "a.b")]
    );
}

#[test]
fn nats_14_a_header_that_cannot_be_spelled_refuses_the_transfer() {
    for (name, value) in [
        ("a:b", "v"),
        ("a b", "v"),
        ("a", "v\r\nNats-Rollup: all"),
        ("Nats-Rollup", "all"),
        ("nats-ttl", "1"),
    ] {
        let mut envelope = envelope();
        envelope.meta.push(name, value).unwrap();
        assert!(back(&envelope).unwrap_err().contains(name), "{name:?}");
    }
    let mut allowed = envelope();
    allowed.meta.push("Nats-Rollup", "sub").unwrap();
    let headers = lines(
        &mut encoder(Destination::Stream, &["Nats-Rollup"]),
        &allowed,
    );
    assert_eq!(headers.unwrap(), ["Nats-Rollup: sub"]);
}

#[test]
fn headers_are_limited_by_bytes_only() {
    let (crossed, _) = cross(&[("k", "v"); 1000]).unwrap();
    assert_eq!(back(&crossed).unwrap().len(), 1000);
}

#[test]
fn nats_5_a_delivery_says_where_it_comes_from() {
    let from = AckAddress::parse("$JS.ACK.ORDERS.weida.3.17.21.1700000000000000000.4").unwrap();
    let (crossed, _) = cross_from(&[], Some(&from)).unwrap();
    for (name, value) in [
        ("nats.stream", "ORDERS"),
        ("nats.stream-seq", "17"),
        ("nats.delivered", "3"),
    ] {
        assert_eq!(crossed.meta.get(name), Some(value));
    }
}

#[test]
fn gateway_8_the_lifetime_of_a_message_goes_on_inside() {
    for (text, lives) in [
        ("60", Some(60)),
        ("1h30m", Some(5400)),
        ("5s", Some(5)),
        ("never", None),
        ("s", None),
        ("5", Some(5)),
    ] {
        assert_eq!(lifetime(text), lives.map(Duration::from_secs), "{text}");
    }
    let (crossed, _) = cross(&[("Nats-TTL", "60")]).unwrap();
    let left = crossed.expires_at.unwrap() - crossed.received_at;
    assert_eq!(left, Duration::from_secs(60));
    // Taken long ago: its time is over.
    let old = AckAddress::parse("$JS.ACK.S.C.1.1.1.1700000000000000000.0").unwrap();
    let (crossed, _) = cross_from(&[("Nats-TTL", "60")], Some(&old)).unwrap();
    assert!(crossed.is_expired(crossed.received_at));
}
