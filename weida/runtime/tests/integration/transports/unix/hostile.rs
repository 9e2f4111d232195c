//! Tests of malformed input from a Unix socket client. See
//! `docs/internals/wire-protocol.md#malformed-input`.
//!
//! A group is the set of sockets that make up one weida connection; they share a token
//! (`docs/internals/wire-protocol.md#local-transports`). A Unix socket carries no close reason. The
//! tests therefore detect a closed group by its token being rejected, and an open one by getting a
//! response to the next request.

use tokio::io::AsyncWriteExt as _;
use weida::{
    Acceptor, Acknowledgement, CursorLevel, Error, Incoming, IncomingFlow, Limits, TransferMeta,
};
use weida_protocol::{DataHeader, Decoded, decode_head};
use weida_testkit::wait_until;

use super::{RESET_CANCELED, Server};
use crate::common::{stays_pending, test_config, with_timeout};
use crate::transports::raw::{
    DATAGRAM_HELLO, HELLO, RawPeer, cbor_text, chunk, chunk_with_fin, credit, data, frame,
    frame_with_header, hex, read_remaining, subscription,
};

/// ERROR with UNKNOWN_ENDPOINT, then FIN: the response to a request for an unknown path.
const UNKNOWN_ENDPOINT_RESPONSE: &str = "00 06000000 57 02 03 A1 00 01 01";

/// Asserts that the group of `peer` is open and that other clients are served.
async fn assert_group_open(server: &Server, peer: &RawPeer) {
    for _ in 0..3 {
        let response = peer.exchange(&data("/nope", b"")).await;
        assert_eq!(response, hex(UNKNOWN_ENDPOINT_RESPONSE));
    }
    server.assert_serves_others().await;
}

/// Asserts that the group of `peer` is closed and that other clients are served.
async fn assert_group_closed(server: &Server, peer: &RawPeer) {
    with_timeout(async {
        while !peer.exchange(&data("/nope", b"")).await.is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    server.assert_serves_others().await;
}

/// Asserts that each `good` frame keeps its group open and each `bad` frame closes it.
async fn assert_only_bad_frames_close(server: &Server, good: &[Vec<u8>], bad: &[Vec<u8>]) {
    for good in good {
        let (peer, _) = RawPeer::connect_with_hello(server.socket(), HELLO).await;
        peer.exchange(&chunk_with_fin(good)).await;
        assert_group_open(server, &peer).await;
    }
    for bad in bad {
        let (peer, _) = RawPeer::connect_with_hello(server.socket(), HELLO).await;
        assert_group_open(server, &peer).await;
        let _open = peer.transfer(&chunk_with_fin(bad)).await;
        assert_group_closed(server, &peer).await;
    }
}

#[tokio::test]
async fn fin_inside_the_header_discards_the_stream() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let complete = frame("/pull", b"");
    for cut in 3..complete.len() {
        let response = peer.exchange(&chunk_with_fin(&complete[..cut])).await;
        assert_eq!(response, hex(RESET_CANCELED), "cut at {cut}");
    }
    assert_group_open(&server, &peer).await;
    assert!(
        stays_pending(puller.recv()).await,
        "no message was delivered"
    );
    drop(peer.push("/pull", b"").await);
    with_timeout(puller.recv()).await.unwrap();
}

#[tokio::test]
async fn undecodable_header_closes_the_group() {
    let server = Server::start(Limits::default());
    let endpoint = |kind: u8, fields: u8, more: &[u8]| {
        let parts = [&[0xA0 | fields, 0x00][..], &cbor_text("/absent"), more];
        frame_with_header(kind, &parts.concat())
    };
    let good = [
        endpoint(1, 2, &[0x01, 0x05]),
        endpoint(3, 2, &[0x01, 0x60]),
        endpoint(4, 2, &[0x01, 0x60]),
        endpoint(5, 3, &[0x01, 0x60, 0x02, 0x01]),
        frame_with_header(6, &[0xA1, 0x00, 0x01]),
    ];
    let bad = [
        // A duplicate DATA key, filters as byte strings, and a limit as text.
        endpoint(1, 2, &[0x00, 0x60]),
        endpoint(3, 2, &[0x01, 0x40]),
        endpoint(4, 2, &[0x01, 0x40]),
        endpoint(5, 3, &[0x01, 0x60, 0x02, 0x60]),
        // CURSOR without an ID, and an empty header.
        frame_with_header(6, &[0xA0]),
        frame_with_header(1, &[]),
    ];
    assert_only_bad_frames_close(&server, &good, &bad).await;
}

/// Asserts whether `hello` is accepted. If it is not, a message sent before it must not be
/// delivered.
async fn assert_hello_outcome(hello: &[u8], is_accepted: bool) {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let mut peer = RawPeer::connect_without_hello(server.socket()).await;
    let _early = peer.transfer(&data("/pull", b"early")).await;
    peer.control.write_all(&chunk(hello)).await.unwrap();
    if is_accepted {
        with_timeout(puller.recv()).await.unwrap();
        assert_group_open(&server, &peer).await;
    } else {
        assert_group_closed(&server, &peer).await;
        assert!(stays_pending(puller.recv()).await, "{hello:02x?}");
    }
}

/// Encodes a HELLO from its variable parts.
fn hello(versions: &[u8], required: &[u8], extra_entries: u8, guarantees: &[u8]) -> Vec<u8> {
    let fixed = [0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x80, 0x04];
    let map_start = [0xA5 + extra_entries, 0x00];
    frame_with_header(
        0,
        &[&map_start[..], versions, &fixed, required, guarantees].concat(),
    )
}

#[tokio::test]
async fn incompatible_hello_closes_the_group() {
    let v0 = [0x81, 0x00];
    assert_hello_outcome(&hello(&[0x82, 0x00, 0x01], &[0x80], 0, &[]), true).await;
    assert_hello_outcome(&hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x04, 0x01]), true).await;
    let ordered = [0x05, 0xA1, 0x04, 0x01, 0x06, 0xA1, 0x04, 0x01];
    for bad in [
        // No common version, and an empty version list.
        hello(&[0x81, 0x01], &[0x80], 0, &[]),
        hello(&[0x80], &[0x80], 0, &[]),
        // A capability that Unix sockets never have, and one that is disabled.
        hello(&v0, &[0x81, 0x02], 0, &[]),
        hello(&v0, &[0x81, 0x01], 0, &[]),
        // An ordering guarantee that the server does not offer.
        hello(&v0, &[0x80], 2, &ordered),
    ] {
        assert_hello_outcome(&bad, false).await;
    }
}

#[tokio::test]
async fn invalid_hello_closes_the_group() {
    let v0 = [0x81, 0x00];
    let window = [0x05, 0xA2, 0x05, 0x01, 0x06, 0x18, 0x64];
    assert_hello_outcome(&hello(&v0, &[0x80], 1, &window), true).await;
    for bad in [
        // Requires more than it offers; an undefined level.
        hello(&v0, &[0x80], 1, &[0x06, 0xA1, 0x04, 0x01]),
        hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x04, 0x09]),
        // A deduplication window without deduplication.
        hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x06, 0x01]),
        // A key is missing.
        frame_with_header(
            0,
            &[0xA4, 0x00, 0x81, 0x00, 0x01, 0x01, 0x02, 0x01, 0x03, 0x80],
        ),
    ] {
        assert_hello_outcome(&bad, false).await;
    }
}

#[tokio::test]
async fn invalid_filter_closes_the_group() {
    let server = Server::start(Limits::default());
    let longest = "a".repeat(256);
    let over = "a".repeat(257);
    let mut good = Vec::new();
    for filter in ["*", "#", "a.*.b", "", &longest] {
        good.extend([subscription(3, "/md", filter), credit("/md", filter)]);
    }
    let bad = [
        subscription(3, "/md", "a*b"),
        subscription(4, "/md", "a.#.b"),
        credit("/md", "**"),
        subscription(3, "/md", &over),
        subscription(4, "/md", &over),
        credit("/md", &over),
    ];
    assert_only_bad_frames_close(&server, &good, &bad).await;
}

#[tokio::test]
async fn exceeding_max_subscriptions_closes_the_group() {
    let server = Server::start(Limits {
        max_subscriptions: 4,
        ..Limits::default()
    });
    let publisher = server.listener.publisher("/md").unwrap();
    let modest = RawPeer::connect(server.socket()).await;
    modest
        .exchange(&chunk_with_fin(&subscription(3, "/md", "mine")))
        .await;
    let greedy = RawPeer::connect(server.socket()).await;
    for filter in ["a", "b", "c", "d"] {
        // A duplicate counts once.
        for _ in 0..2 {
            let subscribe = chunk_with_fin(&subscription(3, "/md", filter));
            assert_eq!(greedy.exchange(&subscribe).await, hex(RESET_CANCELED));
        }
    }
    assert_eq!(publisher.filter_count(), 5);
    assert_group_open(&server, &greedy).await;
    let _open = greedy
        .transfer(&chunk_with_fin(&subscription(3, "/md", "e")))
        .await;
    assert_group_closed(&server, &greedy).await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_group_open(&server, &modest).await;
}

/// Encodes a FLOW frame for `path`.
fn flow(path: &str, id: u8) -> Vec<u8> {
    frame_with_header(
        7,
        &[&[0xA2, 0x00][..], &cbor_text(path), &[0x01, id]].concat(),
    )
}

#[tokio::test]
async fn flow_or_report_without_capability_closes_the_group() {
    let server = Server::start(Limits::default());
    let _acceptor = server.listener.acceptor("/cam").unwrap();
    let report = frame_with_header(8, &[0xA0]);
    assert_only_bad_frames_close(&server, &[], &[flow("/cam", 0), report.clone()]).await;
    // Here only the server supports flows. Path reports are never available on Unix sockets.
    let fixture = FlowFixture::start().await;
    let both = [flow("/cam", 0), report.clone()];
    assert_only_bad_frames_close(&fixture.server, &[], &both).await;
    let _open = fixture.peer.transfer(&chunk_with_fin(&report)).await;
    assert_group_closed(&fixture.server, &fixture.peer).await;
}

/// A server and a raw client that have negotiated datagrams.
struct FlowFixture {
    server: Server,
    acceptor: Acceptor,
    peer: RawPeer,
}

impl FlowFixture {
    async fn start() -> Self {
        let server = Server::start(Limits {
            datagram_receive_bytes: weida::DEFAULT_DATAGRAM_RECEIVE_BYTES,
            path_report: true,
            ..Limits::default()
        });
        let acceptor = server.listener.acceptor("/cam").unwrap();
        let (peer, server_hello) =
            RawPeer::connect_with_hello(server.socket(), DATAGRAM_HELLO).await;
        assert_eq!(
            server_hello[..server_hello.len() - 1],
            hex(DATAGRAM_HELLO),
            "capability 1 only"
        );
        Self {
            server,
            acceptor,
            peer,
        }
    }

    async fn accept_flow(&self) -> IncomingFlow {
        match with_timeout(self.acceptor.accept()).await.unwrap() {
            Incoming::Flow(flow) => flow,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn duplicate_flow_id_closes_the_group() {
    let fixture = FlowFixture::start().await;
    let mut first = fixture.peer.transfer(&chunk(&flow("/cam", 0))).await;
    let incoming = fixture.accept_flow().await;
    // The ID can be reused after the flow has ended.
    first.write_all(&[1]).await.unwrap();
    assert_eq!(with_timeout(incoming.recv()).await, None);
    let _reused = fixture.peer.transfer(&chunk(&flow("/cam", 0))).await;
    let _incoming = fixture.accept_flow().await;
    assert_group_open(&fixture.server, &fixture.peer).await;
    let _repeated = fixture.peer.transfer(&chunk(&flow("/cam", 0))).await;
    assert_group_closed(&fixture.server, &fixture.peer).await;
}

#[tokio::test]
async fn oversized_or_truncated_record_closes_the_group() {
    let flow_frame = flow("/cam", 0);
    let record = |length: u16| {
        let mut record = (0x4000 | length).to_be_bytes().to_vec();
        record.resize(2 + usize::from(length), 7);
        record
    };
    let good = [&flow_frame[..], &[0x00], &record(1200), &[0x02, 1, 2]].concat();
    let fixture = FlowFixture::start().await;
    let _stream = fixture.peer.transfer(&chunk_with_fin(&good)).await;
    let incoming = fixture.accept_flow().await;
    for length in [0, 1200, 2] {
        assert_eq!(with_timeout(incoming.recv()).await.unwrap().len(), length);
    }
    assert_eq!(with_timeout(incoming.recv()).await, None);
    assert_group_open(&fixture.server, &fixture.peer).await;
    for bad in [
        record(1201),
        // An oversized declared length suffices.
        vec![0x80, 0x10, 0x00, 0x00],
        vec![0xFF; 8],
        // Truncated in the payload, before it, and in the length.
        record(1200)[..1000].to_vec(),
        vec![0x01],
        vec![0x40],
    ] {
        let fixture = FlowFixture::start().await;
        let bytes = chunk_with_fin(&[&flow_frame[..], &[0x01, 9], &bad].concat());
        let _stream = fixture.peer.transfer(&bytes).await;
        assert_group_closed(&fixture.server, &fixture.peer).await;
    }
}

#[tokio::test]
async fn cursor_for_an_unknown_id_is_ignored() {
    let server = Server::start(Limits::default());
    let peer = RawPeer::connect(server.socket()).await;
    for (id, records) in [
        (0x00, &[][..]),
        (0x01, &[0x02, 0x03]),
        // Even with a reserved level or a truncated record.
        (0x01, &[0x06, 0x00]),
        (0x17, &[0x02]),
    ] {
        let cursor = [&frame_with_header(6, &[0xA1, 0x00, id])[..], records].concat();
        assert_eq!(
            peer.exchange(&chunk_with_fin(&cursor)).await,
            hex(RESET_CANCELED)
        );
    }
    assert_group_open(&server, &peer).await;
}

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// Sends `records` as the report for a reply, and asserts whether they are accepted.
async fn assert_report_outcome(records: &[u8], is_valid: bool) {
    let server = Server::start(Limits::default());
    let replier = server.listener.replier("/echo").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let request_bytes = data("/echo", b"?");
    let (response, cursors) = tokio::join!(peer.exchange(&request_bytes), async {
        let request = with_timeout(replier.accept()).await.unwrap();
        let meta = TransferMeta::default().with_report([ACCEPTED]);
        let mut reply = request.reply(meta).await.unwrap();
        let cursors = reply.cursors().unwrap();
        reply.finish().unwrap();
        cursors
    });
    let mut cursors = cursors;
    let Ok(Decoded::Value { value: head, .. }) = decode_head(&response[5..], 1 << 14) else {
        panic!("the reply is not a valid frame: {response:02x?}");
    };
    let id = DataHeader::decode(head.header).unwrap().report_id.unwrap();
    let head = frame_with_header(6, &[0xA1, 0x00, u8::try_from(id).unwrap()]);
    let bytes = chunk_with_fin(&[&head[..], records].concat());
    let _cursor = peer.transfer(&bytes).await;
    if is_valid {
        let report = with_timeout(cursors.changed()).await.unwrap();
        assert_eq!(report.offset(ACCEPTED), Some(4));
        assert_eq!(with_timeout(cursors.changed()).await, None);
        assert_group_open(&server, &peer).await;
    } else {
        assert_group_closed(&server, &peer).await;
    }
}

#[tokio::test]
async fn invalid_cursor_record_closes_the_group() {
    assert_report_outcome(&[2, 4], true).await;
    for bad in [&[2, 1, 6, 1][..], &[15, 1], &[2], &[2, 0x40], &[2, 1, 0x80]] {
        assert_report_outcome(bad, false).await;
    }
}

/// Asserts that `frames` get the usual response and have no effect.
async fn assert_ignored(frames: &[Vec<u8>]) {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let _puller = server.listener.puller("/jobs").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    peer.exchange(&chunk_with_fin(&subscription(3, "/md", "a")))
        .await;
    for frame in frames {
        assert_eq!(
            peer.exchange(&chunk_with_fin(frame)).await,
            hex(RESET_CANCELED)
        );
    }
    assert_group_open(&server, &peer).await;
    assert_eq!(publisher.filter_count(), 1, "the subscription is kept");
}

#[tokio::test]
async fn credit_without_a_queue_is_ignored() {
    assert_ignored(&["/md", "/jobs", "/absent"].map(|path| credit(path, ""))).await;
}

#[tokio::test]
async fn unknown_unsubscribe_is_ignored() {
    let unknown = [("/md", "b"), ("/absent", "a"), ("/jobs", ""), ("/md", "")];
    assert_ignored(&unknown.map(|(path, filter)| subscription(4, path, filter))).await;
}

#[tokio::test]
async fn bytes_after_a_header_only_frame_are_ignored() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    for (kind, expected_count) in [(3, 1), (4, 0)] {
        let complete = subscription(kind, "/md", "a");
        for more in [1, 4096, 256 << 10] {
            let long = [&complete[..], &vec![0xFF; more]].concat();
            read_remaining(&mut peer.transfer(&chunk_with_fin(&long)).await).await;
        }
        assert_group_open(&server, &peer).await;
        assert_eq!(publisher.filter_count(), expected_count);
    }
}

#[tokio::test]
async fn wrong_content_length_and_invalid_trace_are_tolerated() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let huge = [0x01, 0x1B, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF];
    for field in [
        vec![0x01, 0x00],
        huge.to_vec(),
        [vec![0x03], cbor_text("")].concat(),
        [vec![0x03], cbor_text("zzz")].concat(),
    ] {
        let header = [&[0xA2, 0x00][..], &cbor_text("/pull"), &field].concat();
        let complete = [frame_with_header(1, &header), b"four".to_vec()].concat();
        let _open = peer.transfer(&chunk_with_fin(&complete)).await;
        let job = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(
            with_timeout(job.collect(8)).await.unwrap(),
            b"four",
            "{field:02x?}"
        );
    }
    assert_group_open(&server, &peer).await;
}

#[tokio::test]
async fn reset_before_fin_cancels_the_transfer() {
    let server = Server::with_config(test_config());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    // A reset inside the header is invisible to the application.
    let cut = [chunk(&frame("/pull", b"")[..4]), hex(RESET_CANCELED)].concat();
    read_remaining(&mut peer.transfer(&cut).await).await;
    let half = [chunk(&frame("/pull", b"half")), hex(RESET_CANCELED)].concat();
    let _open = peer.transfer(&half).await;
    let job = with_timeout(puller.recv()).await.unwrap();
    let error = with_timeout(job.collect(8)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    assert_group_open(&server, &peer).await;
}
