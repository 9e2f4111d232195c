use std::collections::HashMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::prelude::*;
use tokio::time::Instant;
use weida_engine::{Envelope, Level, Topic};

use super::block::{BlockDecoder, BlockEncoder, MAX_BLOCK_BYTES};
use super::fields::Malformed;
use super::frame::{ArrivalStep, CHUNK_BYTES, Frame, Purpose, TimeLimit};
use super::fuzzing::link_stream;
use super::inbox::{Arrived, Inbox};
use super::message::{self, Encoded};
use super::outbox::Outbox;

const MAX_PAYLOAD: usize = 1 << 20;

/// An outbox and an inbox, with the codecs between them.
struct Line {
    outbox: Outbox<()>,
    encoder: BlockEncoder,
    wire: BytesMut,
    decoder: BlockDecoder,
    inbox: Inbox,
    now: Instant,
}

impl Line {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            outbox: Outbox::new(now),
            encoder: BlockEncoder::default(),
            wire: BytesMut::new(),
            decoder: BlockDecoder::default(),
            inbox: Inbox::new(now, Duration::ZERO),
            now,
        }
    }

    fn send_block(&mut self, may_compress: bool) {
        let mut block = Vec::new();
        self.outbox.fill(&mut block, self.now, drop);
        self.encoder.encode(&block, may_compress, &mut self.wire);
    }

    fn send_all(&mut self) {
        while !self.outbox.is_empty() {
            self.send_block(true);
        }
    }

    fn receive(&mut self) -> Vec<Arrived> {
        let mut arrived = Vec::new();
        while let Some(mut block) = self.decoder.decode(&mut self.wire).unwrap() {
            while !block.is_empty() {
                let frame = Frame::decode(&mut block).unwrap();
                arrived.extend(self.inbox.receive(frame, MAX_PAYLOAD, self.now).unwrap());
            }
        }
        arrived
    }
}

/// Returns a message whose topic is its key.
fn message(key: u64, payload: impl Into<Bytes>) -> Encoded {
    let envelope = Envelope::new(Topic::default(), payload.into(), Instant::now());
    message::encode(&envelope, &key.to_string(), key, &mut BytesMut::new())
}

fn vector(name: &str) -> Bytes {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/internals/wire-protocol.md"
    );
    let page = std::fs::read_to_string(page).unwrap();
    let (_, vectors) = page.split_once("### Link test vectors").unwrap();
    let line = vectors
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .unwrap();
    line.split_whitespace()
        .map(|byte| u8::from_str_radix(byte, 16).unwrap())
        .collect()
}

#[test]
fn documented_vectors_match_the_codec() {
    let outcome = |first, count, verdict| Frame::Outcome {
        first,
        count,
        verdict,
    };
    let bytes = Bytes::from_static(b"\0\x03a.b42");
    let envelope = message::decode(&bytes, None, Instant::now()).unwrap();
    assert_eq!(envelope.topic.as_str(), "a.b");
    assert_eq!(envelope.payload, "42");
    for (name, frame) in [
        (
            "open",
            Frame::Open {
                path: "/up".into(),
                purpose: Purpose::Push { on_receipt: false },
            },
        ),
        ("delivered", outcome(300, 2, Ok(Level::Accepted))),
        ("refused", outcome(7, 1, Err(68))),
        (
            "window",
            Frame::Window {
                read: 8 << 10,
                size: 32 << 10,
            },
        ),
        (
            "expiry",
            Frame::Expiry(TimeLimit {
                sent: 5,
                left: 1000,
            }),
        ),
        (
            "message",
            Frame::Message {
                arrival: ArrivalStep {
                    millis: 1,
                    nanos: -1,
                },
                remaining: 0,
                bytes,
            },
        ),
    ] {
        let mut encoded = Vec::new();
        frame.encode(&mut encoded);
        assert_eq!(encoded, vector(name), "{name}");
        assert_eq!(Frame::decode(&mut vector(name)), Ok(frame));
    }
    for name in ["plain", "deflated"] {
        let block = BlockDecoder::default().decode(&mut vector(name).into());
        assert_eq!(
            Frame::decode(&mut block.unwrap().unwrap()),
            Ok(Frame::Accept)
        );
    }
}

#[test]
fn optional_frames_and_fields_of_a_later_version_are_skipped() {
    let mut block = vector("later");
    assert_eq!(Frame::decode(&mut block), Ok(Frame::Unknown(0x7f)));
    let Ok(Frame::Health(health)) = Frame::decode(&mut block) else {
        panic!("the second frame is not a report");
    };
    assert_eq!(health.dead_letters, 3);
    assert_eq!(health.alarms[0].code, "a");
    assert_eq!(Frame::decode(&mut vec![63, 0].into()), Err(Malformed));
}

#[test]
fn messages_of_any_size_arrive_whole_and_in_the_order_of_their_key() {
    for seed in 0..8 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut line = Line::new();
        let mut sent = HashMap::<_, Vec<_>>::new();
        for _ in 0..100 {
            let key = rng.random_range(0..6);
            let max = 1 << rng.random_range(0..19);
            let mut payload = vec![rng.random(); rng.random_range(0..max)];
            if rng.random_bool(0.2) {
                rng.fill_bytes(&mut payload);
            }
            let mut message = message(key, payload);
            message.arrival = rng.random();
            sent.entry(key.to_string())
                .or_default()
                .push((message.arrival, message.payload.clone()));
            line.outbox.push(message, ());
            if rng.random() {
                line.send_block(rng.random());
            }
        }
        line.send_all();
        let mut received = HashMap::<_, Vec<_>>::new();
        for arrived in line.receive() {
            let envelope = message::decode(&arrived.bytes.into(), None, line.now).unwrap();
            received
                .entry(envelope.topic.as_str().to_owned())
                .or_default()
                .push((arrived.arrival, envelope.payload));
        }
        assert!(sent == received, "seed {seed}");
    }
}

#[test]
fn large_message_holds_up_only_its_own_key() {
    let mut line = Line::new();
    line.outbox.push(message(1, vec![0; 10 * CHUNK_BYTES]), ());
    line.send_block(true);
    line.outbox.push(message(1, "successor"), ());
    line.outbox.push(message(2, "alarm"), ());
    line.send_block(true);
    let arrived = line.receive();
    assert_eq!(arrived.len(), 1);
    assert!(arrived[0].bytes.ends_with(b"alarm"));
}

#[test]
fn oversized_message_is_skipped_without_being_stored() {
    let mut line = Line::new();
    line.outbox.push(message(1, vec![0; 2 * MAX_PAYLOAD]), ());
    line.outbox.push(message(1, "next"), ());
    line.send_all();
    let arrived = line.receive();
    assert!(arrived[0].is_too_large);
    assert!(arrived[0].bytes.capacity() <= CHUNK_BYTES);
    assert!(arrived[1].bytes.ends_with(b"next"));
}

#[test]
fn time_on_the_line_counts_against_an_expiry() {
    let mut line = Line::new();
    let expires_at = Some(line.now + Duration::from_secs(10));
    line.outbox.push(
        Encoded {
            expires_at,
            ..message(1, "open")
        },
        (),
    );
    line.send_all();
    line.now += Duration::from_secs(7);
    assert_eq!(line.receive()[0].expires_at, expires_at);
}

#[test]
fn inflation_is_bounded_and_needs_a_permission() {
    let inflate = |size, is_restricted| {
        let mut wire = BytesMut::new();
        BlockEncoder::default().encode(&vec![0; size], true, &mut wire);
        let mut decoder = BlockDecoder::default();
        decoder.is_restricted = is_restricted;
        decoder.decode(&mut wire).map(|block| block.unwrap().len())
    };
    assert_eq!(inflate(MAX_BLOCK_BYTES, false), Ok(MAX_BLOCK_BYTES));
    assert_eq!(inflate(MAX_BLOCK_BYTES + 1, false), Err(Malformed));
    assert_eq!(inflate(1000, true), Err(Malformed));
}

#[test]
fn peer_cannot_pile_up_incomplete_messages() {
    let Line { mut inbox, now, .. } = Line::new();
    let start = Frame::Message {
        arrival: ArrivalStep::default(),
        remaining: 500_000,
        bytes: Bytes::new(),
    };
    assert!(inbox.receive(start.clone(), MAX_PAYLOAD, now).is_ok());
    assert!(inbox.receive(start, MAX_PAYLOAD, now).is_err());
}

#[test]
fn damaged_streams_never_panic() {
    let mut line = Line::new();
    for key in 0..6 {
        line.outbox.push(
            Encoded {
                expires_at: Some(line.now),
                ..message(key, "a payload")
            },
            (),
        );
        line.send_block(key % 2 == 1);
    }
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..10_000 {
        let mut data = line.wire.to_vec();
        let start = rng.random_range(0..data.len());
        let length = rng.random_range(1..12);
        let high_bit = if rng.random() { 0x80 } else { 0 };
        for byte in data.iter_mut().skip(start).take(length) {
            *byte = rng.random::<u8>() | high_bit;
        }
        link_stream(&data);
    }
}
