//! Tests of segments against raw QUIC peers: wire format, and stale or malformed segments.
//! Behaviour on all transports is tested in `tests/integration/transports/radio.rs`.
//!
//! A segment is a numbered piece of live data that the next one makes obsolete. A radio sends
//! segments, and a dish receives them. See `docs/internals/wire-protocol.md#segments`.

use std::time::Duration;

use quinn::{Connection, RecvStream};
use weida::{Dish, Error, JoinTerms, Peer, Radio, Received, Runtime, SegmentTerms, Trust};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::{RawClient, RawServer, next_frame};
use crate::common::{Server, raw, stays_pending, test_config, with_timeout};
use crate::quic::flows::datagram_config;

/// Encodes a segment for `/v` with topic `t` and payload `x`. `number` and `layer` must be
/// below 24.
fn segment_frame(number: u8, layer: u8) -> Vec<u8> {
    let (keys, length, end) = match layer {
        0 => (0xA3, 0x0A, vec![]),
        layer => (0xA4, 0x0C, vec![0x0E, layer]),
    };
    let frame_start = [&[0x57, 0x01, length, keys][..], b"\x00\x62/v\x05\x61t\x0D"];
    [&frame_start.concat()[..], &[number], &end, b"x"].concat()
}

/// A dish that has joined "#" at a raw server.
struct DishFixture {
    dish: Dish,
    _runtime: Runtime,
    connection: Connection,
}

impl DishFixture {
    async fn start() -> Self {
        let server = RawServer::start("/v");
        let runtime = Runtime::new(datagram_config(|_| {})).unwrap();
        let dish = runtime.dish(Trust::by_address());
        with_timeout(dish.join("#", JoinTerms::default()))
            .await
            .unwrap();
        let accepting = async {
            let connection = server.accept().await;
            raw::exchange_datagram_hello(&connection).await;
            connection
        };
        let (connected, connection) =
            tokio::join!(with_timeout(dish.connect(&server.url)), accepting);
        connected.unwrap();
        let join = next_frame(&connection).await;
        assert_eq!(join, b"\x57\x03\x08\xA2\x00\x62/v\x01\x61#");
        Self {
            dish,
            _runtime: runtime,
            connection,
        }
    }

    async fn send(&self, bytes: &[u8]) {
        raw::send_uni(&self.connection, bytes).await;
    }

    async fn stop_code_for(&self, bytes: &[u8]) -> Option<u64> {
        stop_code_for(&self.connection, bytes).await
    }

    async fn next_segment_number(&self) -> u64 {
        match with_timeout(self.dish.recv()).await.unwrap() {
            Received::Segment(transfer) => transfer.meta().segment.unwrap(),
            Received::Datagram { segment, .. } => segment,
            other => panic!("{other:?}"),
        }
    }
}

/// Sends `bytes` on a new stream and returns the STOP_SENDING code. The stream is left open, since
/// a finished stream cannot be stopped.
async fn stop_code_for(connection: &Connection, bytes: &[u8]) -> Option<u64> {
    raw::stop_code(&raw::open_uni(connection, bytes).await).await
}

/// The expected bytes were captured from alpha.11.
#[tokio::test]
async fn radio_and_dish_have_the_expected_wire_format() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let radio: Radio = server.listener.radio("/radio").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let join = b"\x57\x03\x0E\xA3\x00\x66/radio\x01\x61*\x03\x00";
    raw::send_uni(&raw.connection, join).await;
    wait_until(|| radio.dish_count() == 1).await;
    for number in 0..2_u8 {
        let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
        assert_eq!(segment.write("k").unwrap(), 1);
        assert_eq!(
            segment.write_layer(1, "enh").unwrap(),
            0,
            "layer 1 is above the dish's maximum"
        );
        assert_eq!(segment.finish(), 1);
        let sent = [
            &b"\x57\x01\x0E\xA3\x00\x66/radio\x05\x61v\x0D"[..],
            &[number],
            b"k",
        ];
        assert_eq!(next_frame(&raw.connection).await, sent.concat());
    }
    let leave = b"\x57\x04\x0C\xA2\x00\x66/radio\x01\x61*";
    raw::send_uni(&raw.connection, leave).await;
    wait_until(|| radio.dish_count() == 0).await;
    // A join with both options.
    let raw_server = RawServer::start("/radio");
    let runtime = Runtime::new(test_config()).unwrap();
    let dish = runtime.dish(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(dish.connect(&raw_server.url)),
        raw_server.accept_with_hello()
    );
    connected.unwrap();
    let options = JoinTerms::default()
        .with_max_age(Duration::from_micros(4_500))
        .with_max_layer(0);
    with_timeout(dish.join("*", options)).await.unwrap();
    let join = b"\x57\x03\x10\xA4\x00\x66/radio\x01\x61*\x02\x05\x03\x00";
    assert_eq!(next_frame(&connection).await, join, "rounded up to 5 ms");
}

#[tokio::test]
async fn peer_segment_has_the_expected_wire_format() {
    let server = RawServer::start("/cam");
    let runtime = Runtime::new(test_config()).unwrap();
    let peer: Peer = runtime.peer(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let mut segment = with_timeout(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    segment.write("base").unwrap();
    segment.write_layer(1, "enh").unwrap();
    segment.finish();
    let mut streams = [next_frame(&connection).await, next_frame(&connection).await];
    streams.sort();
    assert_eq!(
        streams[0],
        b"\x57\x01\x0C\xA3\x00\x64/cam\x05\x61v\x0D\x00base"
    );
    assert_eq!(
        streams[1],
        b"\x57\x01\x0E\xA4\x00\x64/cam\x05\x61v\x0D\x00\x0E\x01enh"
    );
}

/// A segment is stale if a newer one, or the same number and layer, has already arrived. This
/// applies to any kind of endpoint, here a puller.
#[tokio::test]
async fn stale_segment_is_stopped() {
    let server = Server::start().await;
    let puller = server.listener.puller("/v").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    for (number, layer, fresh) in [
        (5, 0, true),
        (5, 0, false),
        (5, 2, true),
        (4, 1, false),
        (5, 2, false),
        (9, 1, true),
        (5, 3, false),
        (9, 0, true),
    ] {
        let bytes = segment_frame(number, layer);
        if !fresh {
            let code = stop_code_for(&raw.connection, &bytes).await;
            assert_eq!(code, Some(3), "{number} {layer}");
            continue;
        }
        raw::send_uni(&raw.connection, &bytes).await;
        let meta = with_timeout(puller.recv()).await.unwrap().meta().clone();
        let number_and_layer = (meta.segment, meta.layer);
        assert_eq!(number_and_layer, (Some(number.into()), Some(layer)));
    }
    assert!(stays_pending(puller.recv()).await);
    // Segment numbers are tracked per connection.
    let other = RawClient::handshake(server.binding.local_addr()).await;
    raw::send_uni(&other.connection, &segment_frame(0, 0)).await;
    assert_eq!(
        with_timeout(puller.recv()).await.unwrap().meta().segment,
        Some(0)
    );
}

#[tokio::test]
async fn dish_accepts_only_segments() {
    let fixture = DishFixture::start().await;
    fixture.send(&segment_frame(3, 0)).await;
    assert_eq!(fixture.next_segment_number().await, 3);
    assert_eq!(fixture.stop_code_for(&segment_frame(3, 0)).await, Some(3));
    assert_eq!(fixture.stop_code_for(&segment_frame(2, 0)).await, Some(3));
    assert_eq!((fixture.dish.stale(), fixture.dish.overflow()), (2, 0));
    for (case, bytes) in [
        ("plain", &b"\x57\x01\x05\xA1\x00\x62/vx"[..]),
        ("no topic", b"\x57\x01\x07\xA2\x00\x62/v\x0D\x05x"),
        ("no segment", b"\x57\x01\x08\xA2\x00\x62/v\x05\x61tx"),
    ] {
        assert_eq!(fixture.stop_code_for(bytes).await, Some(9), "{case}");
    }
    let (_send, mut reply) =
        raw::send_bi(&fixture.connection, b"\x57\x01\x05\xA1\x00\x62/vx").await;
    let response = with_timeout(reply.read_to_end(64)).await.unwrap();
    assert_eq!(response, b"\x57\x02\x03\xA1\x00\x03", "ERROR 3");
    // A flow without a topic is rejected.
    let flow = raw::open_uni(&fixture.connection, b"\x57\x07\x07\xA2\x00\x62/v\x01\x00").await;
    assert_eq!(raw::stop_code(&flow).await, Some(9));
    assert_eq!(fixture.dish.peer_count(), 1, "the connection stays open");
    assert!(stays_pending(fixture.dish.recv()).await);
}

#[tokio::test]
async fn dish_drops_stale_datagrams() {
    let fixture = DishFixture::start().await;
    let open = b"\x57\x07\x0A\xA3\x00\x62/v\x01\x07\x05\x61t";
    let flow = raw::open_uni(&fixture.connection, open).await;
    let datagram = |bytes: &'static [u8]| {
        let sent = fixture.connection.send_datagram(bytes.into());
        sent.unwrap();
    };
    for bytes in [
        &b"\x07\x02b"[..],
        b"\x07\x01a",
        b"\x07",
        b"\x07\x02b",
        b"\x07\x40\x40c",
    ] {
        datagram(bytes);
    }
    for (number, payload) in [(2, "b"), (64, "c")] {
        let received = with_timeout(fixture.dish.recv()).await.unwrap();
        let Received::Datagram {
            topic,
            segment,
            payload: received_payload,
            ..
        } = received
        else {
            panic!("{received:?}");
        };
        assert_eq!((&*topic, segment), ("t", number));
        assert_eq!(received_payload, payload);
    }
    assert_eq!(fixture.dish.stale(), 2);
    // The streams and datagrams of a topic share one sequence.
    assert_eq!(fixture.stop_code_for(&segment_frame(23, 0)).await, Some(3));
    drop(flow);
    assert!(stays_pending(fixture.dish.recv()).await);
    assert_eq!(fixture.dish.peer_count(), 1);
}

#[tokio::test]
async fn radio_retries_a_rejected_flow_with_backoff() {
    let _clock = SteppedClock::start();
    let server = Server::with_config(datagram_config(|_| {})).await;
    let radio = server.listener.radio("/v").unwrap();
    let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    raw::exchange_datagram_hello(&raw.connection).await;
    raw::send_uni(&raw.connection, b"\x57\x03\x08\xA2\x00\x62/v\x01\x61#").await;
    wait_until(|| radio.dish_count() == 1).await;
    let mut attempts = 0;
    let mut stopped_streams: Vec<RecvStream> = Vec::new();
    while attempts < 3 {
        radio.datagram("t", "x").unwrap();
        let timeout = Duration::from_millis(20);
        let opened = tokio::time::timeout(timeout, raw.connection.accept_uni());
        if let Ok(stream) = opened.await {
            let mut stream = stream.unwrap();
            stream.stop(raw::code(7)).unwrap();
            stopped_streams.push(stream);
            attempts += 1;
        }
    }
    let drops = radio.dropped_on("t").unwrap();
    assert!(drops.no_datagrams > 5, "{drops:?}");
    assert_eq!(radio.dish_drops()[0].no_datagrams, drops.no_datagrams);
    // Datagrams do not fall back to streams.
    assert_eq!(
        (drops.total() - drops.no_datagrams, radio.dish_count()),
        (0, 1)
    );
}

#[tokio::test]
async fn new_segment_resets_a_blocked_predecessor() {
    let server = Server::start().await;
    let radio = server.listener.radio("/v").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    raw::send_uni(&raw.connection, b"\x57\x03\x08\xA2\x00\x62/v\x01\x61#").await;
    wait_until(|| radio.dish_count() == 1).await;
    let mut large = radio.segment("t", SegmentTerms::default()).unwrap();
    assert_eq!(large.write(vec![7; 4 << 20]).unwrap(), 1);
    assert_eq!(large.finish(), 1);
    let mut stalled = with_timeout(raw.connection.accept_uni()).await.unwrap();
    let next_one = radio.segment("t", SegmentTerms::default()).unwrap();
    assert_eq!(next_one.finish(), 1);
    let reset = with_timeout(async {
        loop {
            if let Err(error) = stalled.read_chunk(64 << 10, true).await {
                return error;
            }
        }
    });
    let reset = reset.await;
    assert!(matches!(reset, quinn::ReadError::Reset(code) if code == raw::code(3)));
    wait_until(|| {
        radio
            .dropped_on("t")
            .is_some_and(|drops| drops.superseded == 1)
    })
    .await;
    assert_eq!(
        next_frame(&raw.connection).await.last(),
        Some(&1),
        "segment 1 has an empty payload"
    );
}

#[tokio::test]
async fn dish_above_max_subscriptions_gets_the_close_reason() {
    let mut config = test_config();
    config.limits.max_subscriptions = 2;
    let server = Server::with_config(config).await;
    let _radio = server.listener.radio("/v").unwrap();
    let runtime = Runtime::new(test_config()).unwrap();
    let dish = runtime.dish(Trust::by_address());
    with_timeout(dish.connect(&server.url("/v"))).await.unwrap();
    for filter in ["a", "b", "c"] {
        // The last join may succeed before the close arrives.
        drop(with_timeout(dish.join(filter, JoinTerms::default())).await);
    }
    let error = with_timeout(dish.recv()).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(Some(_))), "{error}");
}

#[tokio::test]
async fn unread_datagrams_of_ended_flows_are_bounded() {
    let fixture = DishFixture::start().await;
    for id in 0..200_u8 {
        let flow_frame = [
            b"\x57\x07\x0B\xA3\x00\x62/v\x01\x18",
            &[id][..],
            b"\x05\x61t",
        ];
        let mut flow = raw::open_uni(&fixture.connection, &flow_frame.concat()).await;
        // A two-byte varint, used as both flow ID and segment number.
        let number = (0x4000 | u16::from(id)).to_be_bytes();
        let datagram = [&number[..], &number, &[7; 1000]].concat();
        fixture.connection.send_datagram(datagram.into()).unwrap();
        flow.finish().unwrap();
        with_timeout(flow.stopped()).await.unwrap();
    }
    // At most `max_flows` flows are retained.
    let mut retained = 0;
    while !stays_pending(fixture.dish.recv()).await {
        retained += 1;
    }
    assert!((1..=64).contains(&retained), "{retained}");
    assert_eq!(fixture.dish.peer_count(), 1);
}
