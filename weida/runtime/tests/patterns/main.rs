//! PAIR, SURVEY and BUS against raw peers over QUIC, and at their bounds. What
//! they promise on every transport is in `tests/transports/patterns.rs`.
//! [wire 10, 11, 13], [weida 12]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod bus;
mod pair;
mod survey;

use quinn::Connection;
use weida::{GuaranteeSet, Limits, OrderingMode, RuntimeConfig};
use weida_protocol::{DataHeader, FrameHeader, FrameKind, Hello, encode_frame};

use crate::common::{raw, soon};

const DETECT: GuaranteeSet = GuaranteeSet {
    ordering: OrderingMode::PerProducerDetect,
    ..GuaranteeSet::CORE
};

fn detecting() -> RuntimeConfig {
    RuntimeConfig {
        guarantees: DETECT,
        ..RuntimeConfig::default()
    }
}

fn limited(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = RuntimeConfig::default();
    adjust(&mut config.limits);
    config
}

fn frame(kind: FrameKind, header: &impl FrameHeader) -> Vec<u8> {
    let mut bytes = bytes::BytesMut::new();
    encode_frame(kind, header, &mut bytes).unwrap();
    bytes.to_vec()
}

/// One transfer, or request, to `path`.
fn data(path: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = frame(FrameKind::Data, &DataHeader::addressed(path));
    bytes.extend_from_slice(body);
    bytes
}

/// Exchanges HELLO under per-producer ordering.
async fn greet_detecting(connection: &Connection) {
    let hello = Hello {
        offered: DETECT,
        required: DETECT,
        ..Hello::v0(16_384, 2048)
    };
    raw::send_uni(connection, &frame(FrameKind::Hello, &hello)).await;
    let mut theirs = soon(connection.accept_uni()).await.unwrap();
    soon(theirs.read_to_end(1024)).await.unwrap();
}

/// The next one-way stream of the other side, whole.
async fn arrival(connection: &Connection) -> Vec<u8> {
    let mut stream = soon(connection.accept_uni()).await.unwrap();
    soon(stream.read_to_end(1 << 20)).await.unwrap()
}
