//! Tests of PAIR, SURVEY and BUS against raw QUIC peers and at their limits. Behaviour on all
//! transports is tested in `tests/transports/patterns.rs`.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod bus;
mod pair;
mod survey;

use quinn::Connection;
use weida::{GuaranteeSet, Limits, OrderingMode, RuntimeConfig};
use weida_protocol::{DataHeader, FrameHeader, FrameKind, Hello, encode_frame};

use crate::common::{raw, with_timeout};

const DETECT: GuaranteeSet = GuaranteeSet {
    ordering: OrderingMode::PerProducerDetect,
    ..GuaranteeSet::CORE
};

fn detect_config() -> RuntimeConfig {
    RuntimeConfig {
        guarantees: DETECT,
        ..RuntimeConfig::default()
    }
}

fn config_with_limits(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = RuntimeConfig::default();
    adjust(&mut config.limits);
    config
}

fn frame(kind: FrameKind, header: &impl FrameHeader) -> Vec<u8> {
    let mut bytes = bytes::BytesMut::new();
    encode_frame(kind, header, &mut bytes).unwrap();
    bytes.to_vec()
}

/// Encodes a message or request to `path`.
fn data(path: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = frame(FrameKind::Data, &DataHeader::addressed(path));
    bytes.extend_from_slice(body);
    bytes
}

/// Exchanges HELLOs that negotiate per-producer ordering.
async fn exchange_detect_hello(connection: &Connection) {
    let hello = Hello {
        offered: DETECT,
        required: DETECT,
        ..Hello::v0(16_384, 2048)
    };
    raw::send_uni(connection, &frame(FrameKind::Hello, &hello)).await;
    let mut theirs = with_timeout(connection.accept_uni()).await.unwrap();
    with_timeout(theirs.read_to_end(1024)).await.unwrap();
}

/// Reads the next unidirectional stream to its end.
async fn next_frame(connection: &Connection) -> Vec<u8> {
    let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
    with_timeout(stream.read_to_end(1 << 20)).await.unwrap()
}
