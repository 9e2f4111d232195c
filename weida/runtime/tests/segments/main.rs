//! Segments against raw peers: frames byte for byte, and what is late or wrong.
//! What they promise on every transport is in `tests/transports/radio.rs`.
//! [wire 8.4, 15.3, 15.4, 17, 26.4]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

use std::time::Duration;

use quinn::{Connection, RecvStream};
use weida::{
    Dish, Error, JoinTerms, Peer, Radio, Received, Runtime, RuntimeConfig, SegmentTerms, Trust,
};

use common::raw::{self, RawClient, RawServer};
use common::{Server, eventually, soon, stays_pending};

/// HELLO of a side that takes datagrams (wire G3).
const HELLO: &[u8] = &[
    0x57, 0x00, 0x11, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x81, 0x01, 0x04, 0x80,
];

fn on() -> RuntimeConfig {
    let mut config = RuntimeConfig::default();
    config.limits.datagram_receive_bytes = weida::DEFAULT_DATAGRAM_RECEIVE_BYTES;
    config
}

async fn greet(connection: &Connection) {
    raw::send_uni(connection, HELLO).await;
    let mut theirs = soon(connection.accept_uni()).await.unwrap();
    assert_eq!(soon(theirs.read_to_end(1024)).await.unwrap(), HELLO);
}

/// DATA `/v` with topic `t`, `number` and `layer`, both below 24, and "x".
fn segment(number: u8, layer: u8) -> Vec<u8> {
    let (keys, length, end) = match layer {
        0 => (0xA3, 0x0A, vec![]),
        layer => (0xA4, 0x0C, vec![0x0E, layer]),
    };
    let head = [&[0x57, 0x01, length, keys][..], b"\x00\x62/v\x05\x61t\x0D"];
    [&head.concat()[..], &[number], &end, b"x"].concat()
}

/// A dish at a raw radio, joined on "#".
struct Tuned {
    dish: Dish,
    _runtime: Runtime,
    connection: Connection,
}

impl Tuned {
    async fn start() -> Self {
        let server = RawServer::start("/v");
        let runtime = Runtime::new(on()).unwrap();
        let dish = runtime.dish(Trust::by_address());
        soon(dish.join("#", JoinTerms::default())).await.unwrap();
        let greeted = async {
            let connection = server.accept().await;
            greet(&connection).await;
            connection
        };
        let (connected, connection) = tokio::join!(soon(dish.connect(&server.url)), greeted);
        connected.unwrap();
        let join = next(&connection).await;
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

    async fn stopped(&self, bytes: &[u8]) -> Option<u64> {
        stopped(&self.connection, bytes).await
    }

    async fn number(&self) -> u64 {
        match soon(self.dish.recv()).await.unwrap() {
            Received::Segment(transfer) => transfer.meta().segment.unwrap(),
            Received::Datagram { segment, .. } => segment,
            other => panic!("{other:?}"),
        }
    }
}

/// What a stream that begins with `bytes` is stopped with. It has no end: a
/// finished one is past stopping.
async fn stopped(connection: &Connection, bytes: &[u8]) -> Option<u64> {
    raw::stop_code(&raw::open_uni(connection, bytes).await).await
}

/// The whole next stream of a peer.
async fn next(connection: &Connection) -> Vec<u8> {
    let mut stream = soon(connection.accept_uni()).await.unwrap();
    soon(stream.read_to_end(4096)).await.unwrap()
}

/// The captured exchanges, byte for byte.
#[tokio::test]
async fn wire_26_4_radio_and_dish_say_what_was_captured() {
    let server = Server::start().await;
    let radio: Radio = server.listener.radio("/radio").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    let join = b"\x57\x03\x0E\xA3\x00\x66/radio\x01\x61*\x03\x00";
    raw::send_uni(&raw.connection, join).await;
    eventually(|| radio.dish_count() == 1).await;
    for number in 0..2_u8 {
        let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
        assert_eq!(segment.write("k").unwrap(), 1);
        assert_eq!(segment.write_layer(1, "enh").unwrap(), 0, "capped");
        assert_eq!(segment.finish(), 1);
        let sent = [
            &b"\x57\x01\x0E\xA3\x00\x66/radio\x05\x61v\x0D"[..],
            &[number],
            b"k",
        ];
        assert_eq!(next(&raw.connection).await, sent.concat());
    }
    let leave = b"\x57\x04\x0C\xA2\x00\x66/radio\x01\x61*";
    raw::send_uni(&raw.connection, leave).await;
    eventually(|| radio.dish_count() == 0).await;
    // A dish's terms, both of them.
    let there = RawServer::start("/radio");
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let dish = runtime.dish(Trust::by_address());
    let (connected, connection) = tokio::join!(soon(dish.connect(&there.url)), there.greeted());
    connected.unwrap();
    let terms = JoinTerms::default()
        .with_max_age(Duration::from_micros(4_500))
        .with_max_layer(0);
    soon(dish.join("*", terms)).await.unwrap();
    let join = b"\x57\x03\x10\xA4\x00\x66/radio\x01\x61*\x02\x05\x03\x00";
    assert_eq!(next(&connection).await, join, "rounded up to 5 ms");
}

#[tokio::test]
async fn wire_26_4_segment_of_a_peer_is_what_was_captured() {
    let server = RawServer::start("/cam");
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let peer: Peer = runtime.peer(Trust::by_address());
    let (connected, connection) = tokio::join!(soon(peer.connect(&server.url)), server.greeted());
    connected.unwrap();
    let mut segment = soon(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    segment.write("base").unwrap();
    segment.write_layer(1, "enh").unwrap();
    segment.finish();
    let mut streams = [next(&connection).await, next(&connection).await];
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

/// Late is lost, whatever serves the path.
#[tokio::test]
async fn wire_15_4_segment_that_is_not_newer_is_stopped() {
    let server = Server::start().await;
    let puller = server.listener.puller("/v").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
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
        let bytes = segment(number, layer);
        if !fresh {
            let code = stopped(&raw.connection, &bytes).await;
            assert_eq!(code, Some(3), "{number} {layer}");
            continue;
        }
        raw::send_uni(&raw.connection, &bytes).await;
        let meta = soon(puller.recv()).await.unwrap().meta().clone();
        let head = (meta.segment, meta.layer);
        assert_eq!(head, (Some(number.into()), Some(layer)));
    }
    assert!(stays_pending(puller.recv()).await);
    // Another connection begins for itself.
    let other = RawClient::greeted(server.binding.local_addr()).await;
    raw::send_uni(&other.connection, &segment(0, 0)).await;
    assert_eq!(soon(puller.recv()).await.unwrap().meta().segment, Some(0));
}

#[tokio::test]
async fn wire_10_dish_takes_segments_and_nothing_else() {
    let tuned = Tuned::start().await;
    tuned.send(&segment(3, 0)).await;
    assert_eq!(tuned.number().await, 3);
    assert_eq!(tuned.stopped(&segment(3, 0)).await, Some(3));
    assert_eq!(tuned.stopped(&segment(2, 0)).await, Some(3));
    assert_eq!((tuned.dish.stale(), tuned.dish.overflow()), (2, 0));
    for (what, bytes) in [
        ("plain", &b"\x57\x01\x05\xA1\x00\x62/vx"[..]),
        ("no topic", b"\x57\x01\x07\xA2\x00\x62/v\x0D\x05x"),
        ("no segment", b"\x57\x01\x08\xA2\x00\x62/v\x05\x61tx"),
    ] {
        assert_eq!(tuned.stopped(bytes).await, Some(9), "{what}");
    }
    let (_send, mut reply) = raw::send_bi(&tuned.connection, b"\x57\x01\x05\xA1\x00\x62/vx").await;
    let answer = soon(reply.read_to_end(64)).await.unwrap();
    assert_eq!(answer, b"\x57\x02\x03\xA1\x00\x03", "ERROR 3");
    // A flow without a topic has no segments.
    let flow = raw::open_uni(&tuned.connection, b"\x57\x07\x07\xA2\x00\x62/v\x01\x00").await;
    assert_eq!(raw::stop_code(&flow).await, Some(9));
    assert_eq!(tuned.dish.peer_count(), 1, "the connection stays open");
    assert!(stays_pending(tuned.dish.recv()).await);
}

#[tokio::test]
async fn wire_15_3_dish_takes_datagrams_that_are_newer() {
    let tuned = Tuned::start().await;
    let open = b"\x57\x07\x0A\xA3\x00\x62/v\x01\x07\x05\x61t";
    let flow = raw::open_uni(&tuned.connection, open).await;
    let datagram = |bytes: &'static [u8]| {
        let sent = tuned.connection.send_datagram(bytes.into());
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
        let received = soon(tuned.dish.recv()).await.unwrap();
        let Received::Datagram {
            topic,
            segment,
            payload: got,
            ..
        } = received
        else {
            panic!("{received:?}");
        };
        assert_eq!((&*topic, segment), ("t", number));
        assert_eq!(got, payload);
    }
    assert_eq!(tuned.dish.stale(), 2);
    // Streams and datagrams of a topic are one sequence.
    assert_eq!(tuned.stopped(&segment(23, 0)).await, Some(3));
    drop(flow);
    assert!(stays_pending(tuned.dish.recv()).await);
    assert_eq!(tuned.dish.peer_count(), 1);
}

/// A radio asks again a dish that refuses its flow, ever later.
#[tokio::test]
async fn wire_15_3_radio_flow_that_is_refused_is_tried_again() {
    let server = Server::with(on()).await;
    let radio = server.listener.radio("/v").unwrap();
    let raw = soon(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    greet(&raw.connection).await;
    raw::send_uni(&raw.connection, b"\x57\x03\x08\xA2\x00\x62/v\x01\x61#").await;
    eventually(|| radio.dish_count() == 1).await;
    let mut tried = 0;
    let mut refused: Vec<RecvStream> = Vec::new();
    while tried < 3 {
        radio.datagram("t", "x").unwrap();
        let moment = Duration::from_millis(20);
        let opened = tokio::time::timeout(moment, raw.connection.accept_uni());
        if let Ok(stream) = opened.await {
            let mut stream = stream.unwrap();
            stream.stop(raw::code(7)).unwrap();
            refused.push(stream);
            tried += 1;
        }
    }
    let lost = radio.dropped_on("t").unwrap();
    assert!(lost.no_datagrams > 5, "{lost:?}");
    assert_eq!(radio.dish_drops()[0].no_datagrams, lost.no_datagrams);
    // Nobody takes it for a stream meanwhile.
    assert_eq!(
        (lost.total() - lost.no_datagrams, radio.dish_count()),
        (0, 1)
    );
}

/// A copy that waits for the dish's window is cut by its successor; one that is
/// all there, and only not acknowledged, gets its time.
#[tokio::test]
async fn wire_15_4_radio_cuts_what_the_path_does_not_take() {
    let server = Server::start().await;
    let radio = server.listener.radio("/v").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    raw::send_uni(&raw.connection, b"\x57\x03\x08\xA2\x00\x62/v\x01\x61#").await;
    eventually(|| radio.dish_count() == 1).await;
    let mut large = radio.segment("t", SegmentTerms::default()).unwrap();
    assert_eq!(large.write(vec![7; 4 << 20]).unwrap(), 1);
    assert_eq!(large.finish(), 1);
    let mut stalled = soon(raw.connection.accept_uni()).await.unwrap();
    let next_one = radio.segment("t", SegmentTerms::default()).unwrap();
    assert_eq!(next_one.finish(), 1);
    let reset = soon(async {
        loop {
            if let Err(error) = stalled.read_chunk(64 << 10, true).await {
                return error;
            }
        }
    });
    let reset = reset.await;
    assert!(matches!(reset, quinn::ReadError::Reset(code) if code == raw::code(3)));
    eventually(|| {
        radio
            .dropped_on("t")
            .is_some_and(|lost| lost.superseded == 1)
    })
    .await;
    assert_eq!(
        next(&raw.connection).await.last(),
        Some(&1),
        "number 1, empty"
    );
}

/// The 257th filter of a dish ends its slot, as a subscriber's does.
#[tokio::test]
async fn rd_8_dish_over_the_filter_limit_hears_why() {
    let mut config = RuntimeConfig::default();
    config.limits.max_subscriptions = 2;
    let server = Server::with(config).await;
    let _radio = server.listener.radio("/v").unwrap();
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let dish = runtime.dish(Trust::by_address());
    soon(dish.connect(&server.url("/v"))).await.unwrap();
    for filter in ["a", "b", "c"] {
        // The last one may be written before the close is here.
        drop(soon(dish.join(filter, JoinTerms::default())).await);
    }
    let error = soon(dish.recv()).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(Some(_))), "{error}");
}

/// What flows carried and nobody read does not pile up with flows that end.
#[tokio::test]
async fn inv_14_dish_keeps_little_of_flows_that_ended() {
    let tuned = Tuned::start().await;
    for id in 0..200_u8 {
        let head = [
            b"\x57\x07\x0B\xA3\x00\x62/v\x01\x18",
            &[id][..],
            b"\x05\x61t",
        ];
        let mut flow = raw::open_uni(&tuned.connection, &head.concat()).await;
        // Two bytes, as id and as number.
        let number = (0x4000 | u16::from(id)).to_be_bytes();
        let datagram = [&number[..], &number, &[7; 1000]].concat();
        tuned.connection.send_datagram(datagram.into()).unwrap();
        flow.finish().unwrap();
        soon(flow.stopped()).await.unwrap();
    }
    // As many as may be live are kept, `max_flows`.
    let mut kept = 0;
    while !stays_pending(tuned.dish.recv()).await {
        kept += 1;
    }
    assert!((1..=64).contains(&kept), "{kept}");
    assert_eq!(tuned.dish.peer_count(), 1);
}
