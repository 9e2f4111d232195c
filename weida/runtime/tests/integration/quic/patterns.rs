//! Tests of PAIR, SURVEY and BUS against raw QUIC peers and at their limits, and of what the
//! patterns guarantee. Behaviour on all transports is tested in `tests/integration/transports/patterns.rs`.

mod bus;
mod guarantees;
mod pair;
mod survey;

use weida::{Limits, RuntimeConfig};
use weida_protocol::{DataHeader, FrameKind};

use crate::common::test_config;
use crate::quic::ordering::fixture::{DETECT, frame};

fn detect_config() -> RuntimeConfig {
    RuntimeConfig {
        guarantees: DETECT,
        ..test_config()
    }
}

fn config_with_limits(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = test_config();
    adjust(&mut config.limits);
    config
}

/// Encodes a message or request to `path`.
fn data_frame(path: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = frame(FrameKind::Data, &DataHeader::addressed(path));
    bytes.extend_from_slice(body);
    bytes
}
