//! Tests of datagram flows against raw QUIC peers: wire format and malformed input. Behaviour on
//! all transports is tested in `tests/integration/transports/flows.rs`. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::time::Duration;

use quinn::SendStream;
use weida::{
    Acceptor, Flow, FlowMeta, Incoming, IncomingFlow, Limits, Runtime, RuntimeConfig, Trust,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::{RawClient, RawServer};
use crate::common::{Server, raw, stays_pending, test_config, with_timeout};

pub(crate) fn datagram_config(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = test_config();
    config.limits.datagram_receive_bytes = weida::DEFAULT_DATAGRAM_RECEIVE_BYTES;
    adjust(&mut config.limits);
    config
}

/// Encodes a FLOW frame for `/v`. `id` must be below 24.
fn flow_frame(id: u8) -> Vec<u8> {
    [b"\x57\x07\x07\xA2\x00\x62\x2Fv\x01", &[id][..]].concat()
}

struct Fixture {
    server: Server,
    acceptor: Acceptor,
    raw: RawClient,
}

impl Fixture {
    async fn start(config: RuntimeConfig) -> Self {
        let server = Server::with_config(config).await;
        let acceptor = server.listener.acceptor("/v").unwrap();
        let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        raw::exchange_datagram_hello(&raw.connection).await;
        Self {
            server,
            acceptor,
            raw,
        }
    }

    async fn open(&self, bytes: &[u8]) -> SendStream {
        raw::open_uni(&self.raw.connection, bytes).await
    }

    fn send_datagram(&self, bytes: &[u8]) {
        let sent = self.raw.connection.send_datagram(bytes.to_vec().into());
        sent.unwrap();
    }

    async fn accept_flow(&self) -> IncomingFlow {
        match with_timeout(self.acceptor.accept()).await.unwrap() {
            Incoming::Flow(flow) => flow,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn flow_has_the_expected_wire_format() {
    let server = RawServer::start("/cam");
    let runtime = Runtime::new(datagram_config(|_| {})).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let accepting = async {
        let connection = server.accept().await;
        raw::exchange_datagram_hello(&connection).await;
        connection
    };
    let (connected, connection) = tokio::join!(with_timeout(peer.connect(&server.url)), accepting);
    connected.unwrap();
    let open_flow = async |id: u8| -> (Flow, quinn::RecvStream) {
        let meta = FlowMeta::default().with_topic("t");
        let flow = with_timeout(peer.open_flow(meta)).await.unwrap();
        let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
        let mut header = [0; 15];
        with_timeout(stream.read_exact(&mut header)).await.unwrap();
        let expected = [
            b"\x57\x07\x0C\xA3\x00\x64\x2Fcam\x01",
            &[id][..],
            b"\x05\x61t",
        ]
        .concat();
        assert_eq!(header[..], expected);
        (flow, stream)
    };
    let (first, mut first_stream) = open_flow(0).await;
    first.send("hi").unwrap();
    assert_eq!(
        with_timeout(connection.read_datagram()).await.unwrap(),
        "\x00hi"
    );
    let (second, mut second_stream) = open_flow(1).await;
    second.send("").unwrap();
    assert_eq!(
        with_timeout(connection.read_datagram()).await.unwrap(),
        "\x01"
    );
    // The stream stays open until the flow is dropped or aborted.
    let mut rest = [0; 1];
    assert!(stays_pending(first_stream.read(&mut rest)).await);
    drop(first);
    assert_eq!(
        with_timeout(first_stream.read(&mut rest)).await.unwrap(),
        None
    );
    second.abort();
    let reset = with_timeout(second_stream.read(&mut rest))
        .await
        .unwrap_err();
    assert!(matches!(reset, quinn::ReadError::Reset(code) if code == raw::code(3)));
    // A rejection surfaces on a later `send`.
    let (third, mut stream) = open_flow(2).await;
    stream.stop(raw::code(7)).unwrap();
    let error = with_timeout(async {
        loop {
            if let Err(error) = third.send("x") {
                return error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(matches!(error, weida::Error::Rejected), "{error}");
}

#[tokio::test]
async fn datagrams_that_overtake_their_header_are_delivered() {
    let _clock = SteppedClock::start();
    let fixture = Fixture::start(datagram_config(|_| {})).await;
    for datagram in [&b"\x05first"[..], b"\x05second", b"\x06other"] {
        fixture.send_datagram(datagram);
    }
    wait_until(|| fixture.raw.connection.stats().frame_tx.datagram == 3).await;
    let mut stream = fixture.open(&flow_frame(5)).await;
    let incoming = fixture.accept_flow().await;
    assert_eq!(incoming.info().endpoint, "/v");
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "first");
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "second");
    assert!(stays_pending(incoming.recv()).await);
    // Datagrams received before the FIN can still be read.
    for _ in 0..20 {
        fixture.send_datagram(b"\x05late");
    }
    wait_until(|| incoming.stats().received == 22).await;
    stream.finish().unwrap();
    for _ in 0..20 {
        assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "late");
    }
    assert_eq!(with_timeout(incoming.recv()).await, None);
    assert_eq!(
        fixture.server.runtime.stray_datagrams(),
        0,
        "the datagram of flow 6 is still buffered"
    );
}

#[tokio::test]
async fn datagrams_without_a_flow_are_counted_and_dropped() {
    let fixture = Fixture::start(datagram_config(|limits| {
        limits.flow_early_bytes = 0;
    }))
    .await;
    for datagram in [&b"\x3Fabsent"[..], b"", b"\x40", b"\xC0\x00"] {
        fixture.send_datagram(datagram);
    }
    wait_until(|| fixture.server.runtime.stray_datagrams() == 4).await;
    let _stream = fixture.open(&flow_frame(0)).await;
    let incoming = fixture.accept_flow().await;
    fixture.send_datagram(b"\x00here");
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "here");
    fixture.raw.connection.close(raw::code(0), b"");
    assert_eq!(with_timeout(incoming.recv()).await, None);
    assert_eq!(fixture.server.runtime.stray_datagrams(), 4);
}

#[tokio::test]
async fn flood_of_unknown_flow_ids_does_not_block_other_flows() {
    let fixture = Fixture::start(datagram_config(|_| {})).await;
    let _stream = fixture.open(&flow_frame(0)).await;
    let incoming = fixture.accept_flow().await;
    for round in 0..50_u64 {
        for _ in 0..100 {
            fixture.send_datagram(b"\x0F");
            fixture.send_datagram(b"\x00");
        }
        fixture.send_datagram(b"\x00mark");
        wait_until(|| {
            while let Some(datagram) = incoming.try_recv() {
                if datagram == "mark" {
                    return true;
                }
            }
            false
        })
        .await;
        // The buffer for datagrams that arrive before their FLOW header holds 4096 bytes, and each
        // datagram counts as 64.
        let strays = fixture.server.runtime.stray_datagrams();
        assert!(strays <= (round + 1) * 100);
    }
    wait_until(|| fixture.server.runtime.stray_datagrams() > 1000).await;
}

/// A flow that ends before it is accepted keeps its datagrams and counts against `max_flows`.
#[tokio::test]
async fn unaccepted_flows_count_against_the_limit() {
    let mut config = datagram_config(|limits| limits.max_flows = 3);
    config.endpoint_queue = 1;
    let fixture = Fixture::start(config).await;
    for id in 0..3 {
        let mut stream = fixture.open(&flow_frame(id)).await;
        fixture.send_datagram(&[&[id][..], b"last words"].concat());
        stream.finish().unwrap();
    }
    // Further flows are rejected.
    for id in 3..20 {
        let stream = fixture.open(&flow_frame(id)).await;
        assert_eq!(raw::stop_code(&stream).await, Some(5), "{id}");
    }
    for _ in 0..3 {
        let incoming = fixture.accept_flow().await;
        assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "last words");
        assert_eq!(with_timeout(incoming.recv()).await, None);
    }
    let _stream = fixture.open(&flow_frame(20)).await;
    fixture.send_datagram(b"\x14here");
    assert_eq!(
        with_timeout(fixture.accept_flow().await.recv())
            .await
            .unwrap(),
        "here"
    );
}

#[tokio::test]
async fn flows_are_rejected_by_path_and_limit() {
    let _clock = SteppedClock::start();
    let fixture = Fixture::start(datagram_config(|limits| limits.max_flows = 1)).await;
    let listener = &fixture.server.listener;
    let _replier = listener.replier("/r").unwrap();
    let _respondent = listener.respondent("/s").unwrap();
    let _puller = listener.puller("/p").unwrap();
    let _pair = listener.pair("/q").unwrap();
    let _publisher = listener.publisher("/d").unwrap();
    let _bus = listener.bus("/b", Trust::by_address()).unwrap();
    for (path, code) in [
        (b"r", 9),
        (b"s", 9),
        (b"p", 9),
        (b"q", 9),
        (b"d", 9),
        (b"b", 9),
        (b"n", 8),
    ] {
        let header = [b"\x57\x07\x07\xA2\x00\x62\x2F", &path[..], b"\x01\x09"].concat();
        let stream = fixture.open(&header).await;
        assert_eq!(raw::stop_code(&stream).await, Some(code), "{path:?}");
    }
    let first = fixture.open(&flow_frame(1)).await;
    let incoming = fixture.accept_flow().await;
    let second = fixture.open(&flow_frame(2)).await;
    assert_eq!(raw::stop_code(&second).await, Some(5));
    drop(incoming);
    assert_eq!(raw::stop_code(&first).await, Some(3));
    // The slot is released asynchronously.
    let third = with_timeout(async {
        for id in 3..20 {
            let stream = fixture.open(&flow_frame(id)).await;
            let stopped = tokio::time::timeout(Duration::from_millis(200), stream.stopped());
            if stopped.await.is_err() {
                return stream;
            }
        }
        panic!("the flow limit is still reached");
    })
    .await;
    fixture.accept_flow().await.refuse();
    assert_eq!(raw::stop_code(&third).await, Some(7));
    // Dropping the acceptor rejects its queued flows as UNKNOWN_ENDPOINT.
    let unread = with_timeout(async {
        loop {
            let stream = fixture.open(&flow_frame(0)).await;
            let stopped = tokio::time::timeout(Duration::from_millis(200), stream.stopped());
            if stopped.await.is_err() {
                return stream;
            }
        }
    })
    .await;
    drop(fixture.acceptor);
    assert_eq!(raw::stop_code(&unread).await, Some(8));
}

/// Streams can be reordered, so a flow's FIN may be read after the header of the next flow with the
/// same ID.
#[tokio::test]
async fn flow_id_can_be_reused_after_the_flow_ends() {
    let _clock = SteppedClock::start();
    let fixture = Fixture::start(datagram_config(|_| {})).await;
    let mut first = fixture.open(&flow_frame(0)).await;
    let incoming = fixture.accept_flow().await;
    let _reused = fixture.open(&flow_frame(0)).await;
    first.finish().unwrap();
    assert_eq!(with_timeout(incoming.recv()).await, None);
    let _incoming = fixture.accept_flow().await;
    assert!(fixture.raw.connection.close_reason().is_none());
}

/// The violations are reusing the ID of an open flow and sending bytes after the header.
#[tokio::test]
async fn flow_violations_close_the_connection() {
    let fixture = Fixture::start(datagram_config(|_| {})).await;
    let mut first = fixture.open(&flow_frame(0)).await;
    let incoming = fixture.accept_flow().await;
    first.finish().unwrap();
    assert_eq!(with_timeout(incoming.recv()).await, None);
    let _reused = fixture.open(&flow_frame(0)).await;
    let _incoming = fixture.accept_flow().await;
    let _repeated = fixture.open(&flow_frame(0)).await;
    assert_eq!(raw::close_code(&fixture.raw.connection).await, 2);

    let fixture = Fixture::start(datagram_config(|_| {})).await;
    let mut stream = fixture.open(&flow_frame(0)).await;
    let _incoming = fixture.accept_flow().await;
    with_timeout(stream.write_all(b"x")).await.unwrap();
    assert_eq!(raw::close_code(&fixture.raw.connection).await, 2);

    let fixture = Fixture::start(datagram_config(|_| {})).await;
    let _stream = fixture.open(&[flow_frame(0), b"x".to_vec()].concat()).await;
    assert_eq!(raw::close_code(&fixture.raw.connection).await, 2);
}
