//! Tests of how a Unix socket client handles malformed input from the server, on parked connections
//! and in replies.
//!
//! A group is the set of sockets that make up one weida connection. A parked connection is an idle
//! socket (type 3) that the client opens for a stream from the server. See
//! `docs/internals/wire-protocol.md#local-transports`.
//!
//! On a violation, the client closes the group's control socket. A malformed reply fails only its
//! request.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use weida::{
    Acknowledgement, CursorLevel, Dish, Error, JoinTerms, Limits, Pusher, Received,
    ReconnectPolicy, Requester, Runtime, RuntimeConfig, Subscriber, TransferMeta,
};
use weida_protocol::{DataHeader, Decoded, decode_head};
use weida_testkit::SteppedClock;

use super::RESET_CANCELED;
use crate::common::{private_dir, test_config, with_timeout};
use crate::transports::fixture::{trust, unix_base};
use crate::transports::raw::{
    DATAGRAM_HELLO, HELLO, cbor_text, chunk, chunk_with_fin, credit, frame_with_header, hex,
    is_idle, read_remaining, subscription,
};

const TOKEN: [u8; 16] = [5; 16];

/// Encodes a published message for `/md`.
fn published_message(body: &[u8]) -> Vec<u8> {
    let header = [&[0xA1, 0x00][..], &cbor_text("/md")].concat();
    [frame_with_header(1, &header), body.to_vec()].concat()
}

/// A raw server with one connected client runtime.
struct RawServer {
    listener: UnixListener,
    control: UnixStream,
    _runtime: Runtime,
    _dir: tempfile::TempDir,
}

impl RawServer {
    /// Runs `connect` on a new client runtime and responds with `hello`.
    async fn start<T>(
        hello: &[u8],
        connect: impl AsyncFnOnce(&Runtime, String) -> (T, weida::Result<()>),
    ) -> (Self, T, weida::Result<()>) {
        Self::start_expecting(HELLO, hello, connect).await
    }

    /// Like [`Self::start`], but expects the client to send `expected`, and enables datagrams to
    /// match.
    async fn start_expecting<T>(
        expected: &str,
        hello: &[u8],
        connect: impl AsyncFnOnce(&Runtime, String) -> (T, weida::Result<()>),
    ) -> (Self, T, weida::Result<()>) {
        let dir = private_dir();
        let socket = dir.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let runtime = Runtime::new(RuntimeConfig {
            limits: Limits {
                header_timeout_ms: 400,
                max_parked_reverse: 2,
                datagram_receive_bytes: if expected == DATAGRAM_HELLO {
                    1 << 16
                } else {
                    0
                },
                ..Limits::default()
            },
            reconnect: ReconnectPolicy::never(),
            ..test_config()
        })
        .unwrap();
        let handshake = async {
            let (mut control, _) = listener.accept().await.unwrap();
            let mut preface = [0; 1];
            control.read_exact(&mut preface).await.unwrap();
            assert_eq!(preface, [1]);
            let response = [&TOKEN[..], hello].concat();
            control.write_all(&response).await.unwrap();
            let mut client_hello = vec![0; hex(expected).len()];
            control.read_exact(&mut client_hello).await.unwrap();
            assert_eq!(client_hello, hex(expected));
            control
        };
        let connecting = connect(&runtime, unix_base(&socket));
        let ((endpoint, connected), control) =
            with_timeout(async { tokio::join!(connecting, handshake) }).await;
        let server = Self {
            listener,
            control,
            _runtime: runtime,
            _dir: dir,
        };
        (server, endpoint, connected)
    }

    /// Accepts the next socket of the group and returns it with its type byte.
    async fn accept(&self) -> (u8, UnixStream) {
        with_timeout(async {
            loop {
                let (mut stream, _) = self.listener.accept().await.unwrap();
                let mut preface = [0; 17];
                if stream.read_exact(&mut preface).await.is_ok() {
                    assert_eq!(preface[1..], TOKEN);
                    return (preface[0], stream);
                }
            }
        })
        .await
    }

    /// Accepts sockets until one has the type byte `kind`.
    async fn accept_kind(&self, kind: u8) -> UnixStream {
        loop {
            if let (found, stream) = self.accept().await
                && found == kind
            {
                return stream;
            }
        }
    }

    /// Asserts that the client closes the control connection.
    async fn assert_closed(mut self) {
        assert_eq!(read_remaining(&mut self.control).await, b"");
    }
}

fn valid_hello() -> Vec<u8> {
    [hex(HELLO), vec![1]].concat()
}

/// Connects a subscriber of all topics at `/md` to a raw server.
async fn connect_subscriber() -> (RawServer, Subscriber) {
    let (server, subscriber, connected) =
        RawServer::start(&valid_hello(), async |runtime, base| {
            let subscriber = runtime.subscriber(trust());
            subscriber.subscribe("").await.unwrap();
            let connected = subscriber.connect(&(base + "/md")).await;
            (subscriber, connected)
        })
        .await;
    connected.unwrap();
    (server, subscriber)
}

/// Asserts that further messages are delivered and that the group is open.
async fn assert_still_delivers(server: &mut RawServer, subscriber: &Subscriber) {
    for body in [&b"one"[..], b"two", b"three"] {
        let mut parked = server.accept_kind(3).await;
        parked
            .write_all(&chunk_with_fin(&published_message(body)))
            .await
            .unwrap();
        let incoming = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), body);
    }
    assert!(
        is_idle(&mut server.control).await,
        "the group is still open"
    );
}

#[tokio::test]
async fn invalid_preamble_closes_the_group() {
    for bad in [
        chunk(b"\x58\x01\x01\xA0"),
        chunk(&frame_with_header(9, &[0xA0])),
        chunk(&hex("57 01 C0 00 00 00 00 10 00 00")),
        vec![1],
        chunk_with_fin(&[0x57]),
        chunk_with_fin(&[0x57, 0x01, 0x80]),
    ] {
        assert_closes_group(&bad).await;
    }
}

/// Asserts that `bad` on a parked connection closes the group.
async fn assert_closes_group(bad: &[u8]) {
    let (mut server, subscriber) = connect_subscriber().await;
    assert_still_delivers(&mut server, &subscriber).await;
    let mut parked = server.accept_kind(3).await;
    parked.write_all(bad).await.unwrap();
    server.assert_closed().await;
    assert!(with_timeout(subscriber.recv()).await.is_err(), "{bad:02x?}");
}

#[tokio::test]
async fn malformed_or_misplaced_frame_closes_the_group() {
    for bad in [
        // A duplicate key, a missing path and an empty header.
        frame_with_header(
            1,
            &[&[0xA2, 0x00][..], &cbor_text("/md"), &[0x00, 0x60]].concat(),
        ),
        frame_with_header(1, &[0xA0]),
        frame_with_header(1, &[]),
        // ERROR, and a second HELLO.
        frame_with_header(2, &[0xA1, 0x00, 0x01]),
        hex(HELLO)[5..].to_vec(),
    ] {
        assert_closes_group(&chunk_with_fin(&bad)).await;
    }
}

#[tokio::test]
async fn invalid_filter_flow_or_report_closes_the_group() {
    for bad in [
        subscription(3, "/md", "a*b"),
        subscription(4, "/md", "a.#.b"),
        credit("/md", "**"),
        frame_with_header(
            7,
            &[&[0xA2, 0x00][..], &cbor_text("/md"), &[0x01, 0]].concat(),
        ),
        frame_with_header(8, &[0xA0]),
    ] {
        assert_closes_group(&chunk_with_fin(&bad)).await;
    }
}

#[tokio::test]
async fn ignored_frames_keep_the_group_open() {
    let (mut server, subscriber) = connect_subscriber().await;
    let cursor = frame_with_header(6, &[0xA1, 0x00, 0x01]);
    let subscribe = subscription(3, "/md", "a");
    for ignored in [
        [&cursor[..], &[6, 0]].concat(),
        cursor,
        credit("/md", ""),
        subscription(4, "/md", "a"),
        [&subscribe[..], &[0xFF; 4096]].concat(),
        subscribe,
        frame_with_header(1, &[&[0xA1, 0x00][..], &cbor_text("/absent")].concat()),
    ] {
        let mut parked = server.accept_kind(3).await;
        parked.write_all(&chunk_with_fin(&ignored)).await.unwrap();
        assert_still_delivers(&mut server, &subscriber).await;
    }
}

/// Encodes a FLOW frame for topic `t` at `/r`.
fn flow(id: u8) -> Vec<u8> {
    let parts = [
        &[0xA3, 0x00][..],
        &cbor_text("/r"),
        &[0x01, id, 0x05],
        &cbor_text("t"),
    ];
    frame_with_header(7, &parts.concat())
}

/// Connects a dish with datagrams enabled to a raw server.
async fn connect_dish() -> (RawServer, Dish) {
    let hello = [hex(DATAGRAM_HELLO), vec![1]].concat();
    let connect = async |runtime: &Runtime, base: String| {
        let dish = runtime.dish(trust());
        dish.join("t", JoinTerms::default()).await.unwrap();
        let connected = dish.connect(&(base + "/r")).await;
        (dish, connected)
    };
    let handshake = RawServer::start_expecting(DATAGRAM_HELLO, &hello, connect).await;
    let (server, dish, connected) = handshake;
    connected.unwrap();
    (server, dish)
}

/// Sends datagram `number` on `flow` and asserts that the dish receives it.
async fn assert_delivers(dish: &Dish, flow: &mut UnixStream, number: u8) {
    let record = [2, number, b'x'];
    flow.write_all(&chunk(&record)).await.unwrap();
    let Received::Datagram {
        segment, payload, ..
    } = with_timeout(dish.recv()).await.unwrap()
    else {
        panic!("expected a datagram");
    };
    assert_eq!((segment, &payload[..]), (u64::from(number), &b"x"[..]));
}

#[tokio::test]
async fn duplicate_flow_id_or_invalid_record_closes_the_group() {
    let (mut server, dish) = connect_dish().await;
    let mut first = server.accept_kind(3).await;
    first.write_all(&chunk(&flow(0))).await.unwrap();
    assert_delivers(&dish, &mut first, 1).await;
    // The ID can be reused after the flow has ended.
    first.write_all(&[1]).await.unwrap();
    assert_eq!(read_remaining(&mut first).await, b"");
    let mut reused = server.accept_kind(3).await;
    reused.write_all(&chunk(&flow(0))).await.unwrap();
    assert_delivers(&dish, &mut reused, 2).await;
    assert!(
        is_idle(&mut server.control).await,
        "the group is still open"
    );
    let mut repeated = server.accept_kind(3).await;
    repeated.write_all(&chunk(&flow(0))).await.unwrap();
    server.assert_closed().await;

    // An oversized and a truncated record.
    for bad in [&[0x44, 0xB1][..], &[0x02, 0x03]] {
        let (server, dish) = connect_dish().await;
        let mut broken = server.accept_kind(3).await;
        broken.write_all(&chunk(&flow(0))).await.unwrap();
        assert_delivers(&dish, &mut broken, 1).await;
        broken.write_all(&chunk_with_fin(bad)).await.unwrap();
        server.assert_closed().await;
    }
}

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// Sends `records` as the report for a push, and asserts whether they are accepted.
async fn assert_report_outcome(records: &[u8], is_valid: bool) {
    let (mut server, pusher, connected) =
        RawServer::start(&valid_hello(), async |runtime, base| {
            let pusher: Pusher = runtime.pusher(trust());
            let connected = pusher.connect(&(base + "/jobs")).await;
            (pusher, connected)
        })
        .await;
    connected.unwrap();
    let pushing = async {
        let meta = TransferMeta::default().with_report([ACCEPTED]);
        let mut transfer = pusher.open(meta).await.unwrap();
        let cursors = transfer.cursors().unwrap();
        transfer.write_all(b"ping").await.unwrap();
        drop(transfer.finish().unwrap());
        cursors
    };
    let accepting = async {
        let mut pushed = None;
        let mut parked = None;
        loop {
            match server.accept().await {
                (2, stream) => pushed = Some(stream),
                (3, stream) => parked = parked.or(Some(stream)),
                (kind, _) => panic!("{kind}"),
            }
            if let Some(parked) = parked.take_if(|_| pushed.is_some()) {
                return (pushed.unwrap(), parked);
            }
        }
    };
    let (mut cursors, (mut pushed, mut parked)) =
        with_timeout(async { tokio::join!(pushing, accepting) }).await;
    // The frame follows the five-byte chunk header.
    let mut bytes = [0; 64];
    let read = with_timeout(pushed.read(&mut bytes)).await.unwrap();
    let Ok(Decoded::Value { value: head, .. }) = decode_head(&bytes[5..read], 1 << 14) else {
        panic!("the push is not a valid frame: {bytes:02x?}");
    };
    let id = DataHeader::decode(head.header).unwrap().report_id.unwrap();
    let head = frame_with_header(6, &[0xA1, 0x00, u8::try_from(id).unwrap()]);
    let report = chunk_with_fin(&[&head[..], records].concat());
    parked.write_all(&report).await.unwrap();
    if is_valid {
        let progress = with_timeout(cursors.changed()).await.unwrap();
        assert_eq!(progress.offset(ACCEPTED), Some(4));
        assert_eq!(with_timeout(cursors.changed()).await, None);
        assert!(
            is_idle(&mut server.control).await,
            "the group is still open"
        );
    } else {
        server.assert_closed().await;
    }
}

#[tokio::test]
async fn invalid_cursor_record_closes_the_group() {
    assert_report_outcome(&[2, 4], true).await;
    for bad in [&[2, 1, 6, 1][..], &[15, 1], &[2], &[2, 0x40], &[2, 1, 0x80]] {
        assert_report_outcome(bad, false).await;
    }
}

#[tokio::test]
async fn truncated_messages_keep_the_group_open() {
    let _clock = SteppedClock::start();
    let (mut server, subscriber) = connect_subscriber().await;
    let complete = published_message(b"");
    for cut in 3..complete.len() {
        let mut parked = server.accept_kind(3).await;
        parked
            .write_all(&chunk_with_fin(&complete[..cut]))
            .await
            .unwrap();
    }
    // A header that times out closes only its own stream.
    let mut slow = server.accept_kind(3).await;
    slow.write_all(&chunk(&complete[..4])).await.unwrap();
    assert_eq!(read_remaining(&mut slow).await, b"");
    assert_still_delivers(&mut server, &subscriber).await;
    // A reset inside the header is invisible. A reset or disconnect inside the payload fails the
    // reader.
    let mut parked = server.accept_kind(3).await;
    let cut = [chunk(&complete[..4]), hex(RESET_CANCELED)].concat();
    parked.write_all(&cut).await.unwrap();
    for end in [hex(RESET_CANCELED), vec![], vec![9]] {
        let mut parked = server.accept_kind(3).await;
        let cut = [chunk(&published_message(b"half")), end].concat();
        parked.write_all(&cut).await.unwrap();
        let incoming = with_timeout(subscriber.recv()).await.unwrap();
        drop(parked);
        let error = with_timeout(incoming.collect(8)).await.unwrap_err();
        let failed = matches!(error, Error::Canceled | Error::ConnectionLost(_));
        assert!(failed, "{error}");
    }
    assert_still_delivers(&mut server, &subscriber).await;
}

#[tokio::test]
async fn wrong_content_length_and_invalid_trace_are_tolerated() {
    let (mut server, subscriber) = connect_subscriber().await;
    for field in [vec![0x01, 0x00], [vec![0x03], cbor_text("zzz")].concat()] {
        let header = [&[0xA2, 0x00][..], &cbor_text("/md"), &field].concat();
        let complete = [frame_with_header(1, &header), b"four".to_vec()].concat();
        let mut parked = server.accept_kind(3).await;
        parked.write_all(&chunk_with_fin(&complete)).await.unwrap();
        let incoming = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"four");
    }
    assert_still_delivers(&mut server, &subscriber).await;
}

#[tokio::test]
async fn incompatible_or_invalid_hello_fails_the_connect() {
    let fixed = [0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x80, 0x04];
    let hello = |fields: u8, versions: &[u8], more: &[u8]| {
        let map_start = [0xA0 | fields, 0x00];
        let header = [&map_start[..], versions, &fixed, more].concat();
        [chunk(&frame_with_header(0, &header)), vec![1]].concat()
    };
    for (bad, is_violation) in [
        (hello(5, &[0x81, 0x01], &[0x80]), false),
        (hello(5, &[0x81, 0x00], &[0x81, 0x02]), false),
        (
            hello(6, &[0x81, 0x00], &[0x80, 0x06, 0xA1, 0x04, 0x01]),
            true,
        ),
        (
            hello(6, &[0x81, 0x00], &[0x80, 0x05, 0xA1, 0x04, 0x09]),
            true,
        ),
    ] {
        let (server, (), connected) = RawServer::start(&bad, async |runtime, base| {
            let pusher = runtime.pusher(trust());
            ((), pusher.connect(&(base + "/x")).await)
        })
        .await;
        let error = connected.unwrap_err();
        let expected = if is_violation {
            matches!(error, Error::Protocol(_))
        } else {
            matches!(error, Error::Negotiation(_))
        };
        assert!(expected, "{bad:02x?}: {error}");
        server.assert_closed().await;
    }
}

// === replies ===

async fn connect_requester() -> (RawServer, Requester) {
    let (server, requester, connected) = RawServer::start(&valid_hello(), async |runtime, base| {
        let requester = runtime.requester(trust());
        let connected = requester.connect(&(base + "/echo")).await;
        (requester, connected)
    })
    .await;
    connected.unwrap();
    (server, requester)
}

/// Sends a request, responds with `chunks` and a disconnect, and returns the requester's result.
async fn request_with_response(
    server: &RawServer,
    requester: &Requester,
    chunks: &[u8],
) -> weida::Result<Vec<u8>> {
    let sending = async { requester.request(b"ping").await?.collect(64).await };
    let responding = async {
        let mut request = server.accept_kind(2).await;
        // Read the request's frame and FIN first, as a real server does.
        let mut request_bytes = [0; 5 + 11 + 4 + 1];
        request.read_exact(&mut request_bytes).await.unwrap();
        assert_eq!(request_bytes.last(), Some(&1), "{request_bytes:02x?}");
        drop(request.write_all(chunks).await);
        request
    };
    with_timeout(async { tokio::join!(sending, responding).0 }).await
}

async fn assert_requests_work(server: &RawServer, requester: &Requester) {
    let good = [frame_with_header(1, &[0xA0]), b"pong".to_vec()].concat();
    for _ in 0..2 {
        let reply = request_with_response(server, requester, &chunk_with_fin(&good)).await;
        assert_eq!(reply.unwrap(), b"pong");
    }
    assert_eq!(requester.peer_count(), 1);
}

#[tokio::test]
async fn malformed_reply_fails_only_its_request() {
    let (server, requester) = connect_requester().await;
    assert_requests_work(&server, &requester).await;
    for bad in [
        subscription(3, "/echo", ""),
        hex(HELLO)[5..].to_vec(),
        frame_with_header(6, &[0xA1, 0x00, 0x01]),
        frame_with_header(8, &[0xA0]),
        frame_with_header(9, &[0xA0]),
        vec![0x58, 0x01, 0x01, 0xA0],
        frame_with_header(1, &[0x80]),
        frame_with_header(1, &[]),
        frame_with_header(2, &[0xA0]),
        vec![0x57, 0x01, 0x80, 0x00, 0x40, 0x01],
        // Truncated by the FIN, in the preamble and in the header.
        vec![],
        vec![0x57, 0x01],
        vec![0x57, 0x01, 0x01],
    ] {
        let outcome = request_with_response(&server, &requester, &chunk_with_fin(&bad)).await;
        let broken = matches!(outcome, Err(Error::Protocol(_)));
        assert!(broken, "{bad:02x?}: {outcome:?}");
        assert_requests_work(&server, &requester).await;
    }
}

#[tokio::test]
async fn unknown_error_code_is_a_transport_error() {
    let (server, requester) = connect_requester().await;
    let error = |code: u8| chunk_with_fin(&frame_with_header(2, &[0xA1, 0x00, code]));
    let known = request_with_response(&server, &requester, &error(2)).await;
    assert!(matches!(known, Err(Error::Rejected)), "{known:?}");
    for code in [0, 6, 23] {
        let outcome = request_with_response(&server, &requester, &error(code)).await;
        assert!(matches!(outcome, Err(Error::Transport(_))), "{outcome:?}");
    }
    assert_requests_work(&server, &requester).await;
}

#[tokio::test]
async fn reset_reply_cancels_the_request() {
    let (server, requester) = connect_requester().await;
    let reply_frame = frame_with_header(1, &[0xA0]);
    for before in [
        vec![],
        chunk(&reply_frame),
        chunk(&[&reply_frame[..], b"half"].concat()),
    ] {
        let bytes = [before, hex(RESET_CANCELED)].concat();
        let outcome = request_with_response(&server, &requester, &bytes).await;
        assert!(matches!(outcome, Err(Error::Canceled)), "{outcome:?}");
    }
    assert_requests_work(&server, &requester).await;
}
