//! Fixtures: configurations with ordering guarantees, and raw peers that send arbitrary sequence
//! numbers.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::{Connection, SendStream};
use weida::{Deduplication, GuaranteeSet, Limits, OrderingMode, Puller, RuntimeConfig};
use weida_protocol::{DataHeader, FrameHeader, FrameKind, Hello, encode_frame};

use crate::common::raw::{RawClient, RawServer};
use crate::common::{Server, raw, test_config, with_timeout};

pub(crate) const DETECT: GuaranteeSet = GuaranteeSet {
    ordering: OrderingMode::PerProducerDetect,
    ..GuaranteeSet::CORE
};

pub(crate) const REASSEMBLE: GuaranteeSet = GuaranteeSet {
    ordering: OrderingMode::PerProducerReassemble,
    ..GuaranteeSet::CORE
};

/// Returns `set` with bounded deduplication.
pub(crate) fn deduplicated(set: GuaranteeSet, window: Duration) -> GuaranteeSet {
    GuaranteeSet {
        deduplication: Deduplication::Bounded,
        dedup_window_ms: Some(u64::try_from(window.as_millis()).unwrap()),
        ..set
    }
}

pub(crate) fn config(guarantees: GuaranteeSet) -> RuntimeConfig {
    config_with_limits(guarantees, |_| {})
}

pub(crate) fn config_with_limits(
    guarantees: GuaranteeSet,
    adjust: impl FnOnce(&mut Limits),
) -> RuntimeConfig {
    let mut config = RuntimeConfig {
        guarantees,
        ..test_config()
    };
    config.reconnect.initial = Duration::from_millis(20);
    adjust(&mut config.limits);
    config
}

pub(crate) fn frame(kind: FrameKind, header: &impl FrameHeader) -> Vec<u8> {
    let mut bytes = bytes::BytesMut::new();
    encode_frame(kind, header, &mut bytes).unwrap();
    bytes.to_vec()
}

/// Encodes a HELLO that offers and requires `set`.
pub(crate) fn hello(set: GuaranteeSet) -> Vec<u8> {
    hello_with(set, set)
}

pub(crate) fn hello_with(offered: GuaranteeSet, required: GuaranteeSet) -> Vec<u8> {
    let hello = Hello {
        offered,
        required,
        ..Hello::v0(16_384, 2048)
    };
    frame(FrameKind::Hello, &hello)
}

/// Encodes a message whose body is its sequence number.
pub(crate) fn message(path: &str, topic: Option<&str>, number: impl Into<Option<u64>>) -> Vec<u8> {
    let sequence = number.into();
    let header = DataHeader {
        topic,
        sequence,
        ..DataHeader::addressed(path)
    };
    let mut bytes = frame(FrameKind::Data, &header);
    bytes.extend_from_slice(
        sequence
            .map_or_else(|| "-".into(), |n| n.to_string())
            .as_bytes(),
    );
    bytes
}

/// Connects a raw client and negotiates `set`.
pub(crate) async fn raw_client(addr: SocketAddr, set: GuaranteeSet) -> RawClient {
    let raw = with_timeout(RawClient::dial(addr)).await.unwrap();
    exchange_hello(&raw.connection, set).await;
    raw
}

pub(crate) async fn exchange_hello(connection: &Connection, set: GuaranteeSet) {
    raw::send_uni(connection, &hello(set)).await;
    raw::next_frame(connection).await;
}

/// Accepts the next connection of `server` and negotiates `set`.
pub(crate) async fn accept(server: &RawServer, set: GuaranteeSet) -> Connection {
    let connection = server.accept().await;
    exchange_hello(&connection, set).await;
    connection
}

/// A puller at `/in` and a raw client connected to it.
pub(crate) struct PullFixture {
    pub(crate) server: Server,
    pub(crate) puller: Puller,
    pub(crate) raw: RawClient,
}

/// A received message: its body, its sequence number and the gap before it.
pub(crate) type ReceivedMessage = (String, Option<u64>, Option<(u64, u64)>);

impl PullFixture {
    pub(crate) async fn start(config: RuntimeConfig) -> Self {
        let set = config.guarantees;
        let server = Server::with_config(config).await;
        let puller = server.listener.puller("/in").unwrap();
        let raw = raw_client(server.binding.local_addr(), set).await;
        Self {
            server,
            puller,
            raw,
        }
    }

    pub(crate) async fn send(&self, topic: Option<&str>, numbers: &[u64]) {
        for number in numbers {
            self.write(&message("/in", topic, *number)).await;
        }
    }

    pub(crate) async fn write(&self, bytes: &[u8]) -> SendStream {
        raw::send_uni(&self.raw.connection, bytes).await
    }

    /// Receives the next message.
    pub(crate) async fn receive_message(&self) -> ReceivedMessage {
        let mut transfer = with_timeout(self.puller.recv()).await.unwrap();
        let body = with_timeout(transfer.read_capped(1 << 16)).await.unwrap();
        let meta = transfer.meta();
        let gap = meta.gap.map(|gap| (gap.expected, gap.seen));
        (String::from_utf8(body).unwrap(), meta.sequence, gap)
    }

    /// Receives `count` messages and returns their sequence numbers and gaps.
    pub(crate) async fn receive_numbers(&self, count: usize) -> Vec<(u64, Option<(u64, u64)>)> {
        let mut received = Vec::new();
        for _ in 0..count {
            let (body, number, gap) = self.receive_message().await;
            assert_eq!(Some(body), number.map(|number| number.to_string()));
            received.push((number.unwrap(), gap));
        }
        received
    }
}

/// Returns the expected result of `receive_numbers` for `numbers` without gaps.
pub(crate) fn without_gaps(
    numbers: impl IntoIterator<Item = u64>,
) -> Vec<(u64, Option<(u64, u64)>)> {
    numbers.into_iter().map(|number| (number, None)).collect()
}
