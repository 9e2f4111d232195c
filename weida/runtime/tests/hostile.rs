//! Tests of malformed input from a raw peer, in both roles. See
//! `docs/wire-protocol.md#malformed-input`.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;

use common::raw::{
    HELLO, RawClient, RawServer, close_code, is_alive, open_uni, send_bi, send_uni, stop_code,
};
use common::{Server, client, stays_pending, with_timeout};
use quinn::Connection;
use weida::{Error, Limits, Puller, Replier, Runtime, RuntimeConfig, TransferMeta, Trust};

/// A server with a puller, and a replier for checking that a connection is still alive.
struct Fixture {
    server: Server,
    _echo: tokio::task::JoinSet<()>,
    puller: Puller,
}

async fn echo(replier: Replier) {
    while let Ok(request) = replier.accept().await {
        if let Ok(reply) = request.reply(TransferMeta::default()).await {
            drop(reply.finish());
        }
    }
}

impl Fixture {
    async fn start() -> Self {
        Self::with_limits(Limits::default()).await
    }

    async fn with_limits(limits: Limits) -> Self {
        let config = RuntimeConfig {
            limits,
            ..RuntimeConfig::default()
        };
        let server = Server::with_config(config).await;
        let replier = server.listener.replier("/e").unwrap();
        let puller = server.listener.puller("/p").unwrap();
        Self {
            server,
            _echo: tokio::task::JoinSet::from_iter([echo(replier)]),
            puller,
        }
    }

    async fn raw_client(&self) -> RawClient {
        RawClient::handshake(self.server.binding.local_addr()).await
    }
}

/// DATA {endpoint /p} and a payload.
const PUSH: &[u8] = &[0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'p', b'x'];

/// Asserts that `bytes`, sent after HELLO, makes both a server and a client close the connection
/// with `code`.
async fn assert_closes(bytes: &[u8], code: u64) {
    let fixture = Fixture::start().await;
    let raw = fixture.raw_client().await;
    send_uni(&raw.connection, PUSH).await;
    with_timeout(fixture.puller.recv()).await.unwrap();
    assert!(
        is_alive(&raw.connection, "/e").await,
        "valid input is accepted"
    );
    send_uni(&raw.connection, bytes).await;
    assert_eq!(
        close_code(&raw.connection).await,
        code,
        "as server: {bytes:02X?}"
    );

    let server = RawServer::start("/x");
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    send_uni(&connection, bytes).await;
    assert_eq!(
        close_code(&connection).await,
        code,
        "as client: {bytes:02X?}"
    );
}

/// Asserts that `bytes`, sent before HELLO, makes a server close the connection with `code`.
async fn assert_closes_before_hello(bytes: &[u8], code: u64) {
    let server = Server::start().await;
    let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    send_uni(&raw.connection, bytes).await;
    assert_eq!(close_code(&raw.connection).await, code, "{bytes:02X?}");
}

#[tokio::test]
async fn invalid_preamble_closes_the_connection() {
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0x57, 9, 1, 0xA0],
        &[0x57, 255, 1, 0xA0],
        // header_len 16385
        &[0x57, 1, 0x80, 0, 0x40, 1],
        // FIN inside the preamble, and an empty stream
        &[0x57],
        &[0x57, 1],
        &[],
    ] {
        assert_closes_before_hello(bytes, 2).await;
        assert_closes(bytes, 2).await;
    }
}

#[tokio::test]
async fn header_of_maximum_size_is_accepted() {
    let fixture = Fixture::start().await;
    let raw = fixture.raw_client().await;
    send_uni(&raw.connection, &largest_head()).await;
    let incoming = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout(incoming.collect(64)).await.unwrap(),
        b"payload"
    );
}

/// Returns a message for `/p` with a header of 16384 bytes.
fn largest_head() -> Vec<u8> {
    // Pad the header with a byte string under key 64.
    let mut header = vec![0xA2, 0, 0x62, b'/', b'p', 0x18, 0x40, 0x59];
    let fill = 16_384 - header.len() - 2;
    header.extend_from_slice(&(fill as u16).to_be_bytes());
    header.resize(16_384, 0);
    let mut frame = vec![0x57, 1, 0x80, 0, 0x40, 0];
    frame.extend_from_slice(&header);
    frame.extend_from_slice(b"payload");
    frame
}

/// With a slow reader, only a few large headers are buffered. Flow control holds back the rest.
#[tokio::test]
async fn large_headers_are_subject_to_backpressure() {
    const SENT: usize = 64;
    let mut config = RuntimeConfig {
        endpoint_queue: 1,
        ..RuntimeConfig::default()
    };
    config.limits.max_header_streams = 4;
    config.limits.connection_receive_window = 256 << 10;
    let server = Server::with_config(config).await;
    let puller = server.listener.puller("/p").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let mut sending = Box::pin(async {
        for _ in 0..SENT {
            send_uni(&raw.connection, &largest_head()).await;
        }
    });
    assert!(
        stays_pending(&mut sending).await,
        "the sender was not blocked"
    );
    let reading = async {
        for _ in 0..SENT {
            let incoming = with_timeout(puller.recv()).await.unwrap();
            assert_eq!(
                with_timeout(incoming.collect(64)).await.unwrap(),
                b"payload"
            );
        }
    };
    tokio::join!(sending, reading);
}

#[tokio::test]
async fn undecodable_header_closes_the_connection() {
    for header in [
        // empty, not a map, indefinite, duplicate key, trailing byte
        &[][..],
        &[0x80],
        &[0xBF, 0xFF],
        &[0xA2, 0, 0x62, b'/', b'p', 0, 0x62, b'/', b'p'],
        &[0xA1, 0, 0x62, b'/', b'p', 0],
        // no endpoint
        &[0xA0],
        // producer of 31 bytes
        &[0xA2, 0, 0x62, b'/', b'p', 7, 0x41, 0],
    ] {
        let mut frame = vec![0x57, 1, header.len() as u8];
        frame.extend_from_slice(header);
        assert_closes(&frame, 2).await;
    }
}

#[tokio::test]
async fn misplaced_frame_closes_the_connection() {
    // ERROR on a unidirectional stream.
    assert_closes(&[0x57, 2, 3, 0xA1, 0, 5], 2).await;
    // Second HELLO.
    assert_closes(HELLO, 2).await;
    // FLOW and REPORT without their capability.
    assert_closes(&[0x57, 7, 7, 0xA2, 0, 0x62, b'/', b'v', 1, 7], 2).await;
    assert_closes(&[0x57, 8, 1, 0xA0], 2).await;
}

/// Checked even before HELLO.
#[tokio::test]
async fn bidirectional_stream_must_start_with_data() {
    let frames: [&[u8]; 3] = [
        HELLO,
        &[0x57, 3, 8, 0xA2, 0, 0x62, b'/', b'q', 1, 0x61, b'a'],
        &[0x57, 2, 3, 0xA1, 0, 5],
    ];
    for frame in frames {
        let server = Server::start().await;
        let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        drop(send_bi(&raw.connection, frame).await);
        assert_eq!(close_code(&raw.connection).await, 2, "{frame:02X?}");
    }
}

#[tokio::test]
async fn malformed_filter_closes_the_connection() {
    let subscribe = |kind: u8, filter: &str| {
        let mut header = vec![0xA2, 0, 0x62, b'/', b't', 1];
        if filter.len() < 24 {
            header.push(0x60 | filter.len() as u8);
        } else {
            header.extend_from_slice(&[0x79]);
            header.extend_from_slice(&(filter.len() as u16).to_be_bytes());
        }
        header.extend_from_slice(filter.as_bytes());
        let mut frame = vec![0x57, kind];
        if header.len() < 64 {
            frame.push(header.len() as u8);
        } else {
            frame.extend_from_slice(&(0x4000 | header.len() as u16).to_be_bytes());
        }
        frame.extend_from_slice(&header);
        frame
    };
    let fixture = Fixture::start().await;
    let raw = fixture.raw_client().await;
    for (kind, filter) in [(3, ""), (3, "#"), (3, "a.*.b"), (4, "never.held")] {
        send_uni(&raw.connection, &subscribe(kind, filter)).await;
    }
    assert!(is_alive(&raw.connection, "/e").await);
    let long = "a".repeat(257);
    for filter in ["a*b", "a#", "#.b", &long] {
        assert_closes(&subscribe(3, filter), 2).await;
        assert_closes(&subscribe(4, filter), 2).await;
    }
}

#[tokio::test]
async fn exceeding_max_subscriptions_closes_with_a_reason() {
    let limits = Limits {
        max_subscriptions: 3,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let raw = fixture.raw_client().await;
    let subscribe = |path: u8, filter: u8| [0x57, 3, 8, 0xA2, 0, 0x62, b'/', path, 1, 0x61, filter];
    for (path, filter) in [(b'a', b'1'), (b'a', b'2'), (b'b', b'1'), (b'a', b'1')] {
        send_uni(&raw.connection, &subscribe(path, filter)).await;
    }
    assert!(
        is_alive(&raw.connection, "/e").await,
        "a duplicate subscription is counted once"
    );
    send_uni(&raw.connection, &subscribe(b'c', b'9')).await;
    let reason = with_timeout(raw.connection.closed()).await;
    let quinn::ConnectionError::ApplicationClosed(close) = reason else {
        panic!("{reason}");
    };
    assert_eq!(close.error_code, 5u32.into());
    assert!(!close.reason.is_empty());
}

#[tokio::test]
async fn stream_level_errors_keep_the_connection_open() {
    let fixture = Fixture::start().await;
    let raw = fixture.raw_client().await;
    // CURSOR for an unknown report ID: STOP_SENDING with CANCELED.
    let cursor = open_uni(&raw.connection, &[0x57, 6, 3, 0xA1, 0, 1, 6, 0]).await;
    assert_eq!(stop_code(&cursor).await, Some(3));
    // CREDIT for a path without a queue, and UNSUBSCRIBE for an unknown subscription.
    let credit = [0x57, 5, 10, 0xA3, 0, 0x62, b'/', b'p', 1, 0x61, b'a', 2, 5];
    send_uni(&raw.connection, &credit).await;
    send_uni(
        &raw.connection,
        &[0x57, 4, 8, 0xA2, 0, 0x62, b'/', b'q', 1, 0x61, b'a'],
    )
    .await;
    // Bytes after a header-only frame.
    let mut extra = vec![0x57, 3, 8, 0xA2, 0, 0x62, b'/', b'q', 1, 0x61, b'a'];
    extra.extend_from_slice(&[0xFF; 100]);
    send_uni(&raw.connection, &extra).await;
    // The stream of a control frame is not stopped, whenever its FIN arrives.
    let frame = [0x57, 3, 8, 0xA2, 0, 0x62, b'/', b'q', 1, 0x61, b'b'];
    let mut late = open_uni(&raw.connection, &frame).await;
    assert!(
        is_alive(&raw.connection, "/e").await,
        "it was read without its FIN"
    );
    late.finish().unwrap();
    assert_eq!(stop_code(&late).await, None);
    let immediate = send_uni(&raw.connection, &frame).await;
    assert_eq!(stop_code(&immediate).await, None);
    // FIN inside a header: the stream is discarded.
    send_uni(&raw.connection, &[0x57, 1, 9, 0xA1, 0]).await;
    // Misrouted DATA.
    let unknown = open_uni(&raw.connection, &[0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'z']).await;
    assert_eq!(stop_code(&unknown).await, Some(8));
    let wrong = open_uni(&raw.connection, &[0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'e']).await;
    assert_eq!(stop_code(&wrong).await, Some(9));
    // An invalid path is treated as unknown, not as malformed.
    let odd = open_uni(&raw.connection, &[0x57, 1, 4, 0xA1, 0, 0x61, b'j']).await;
    assert_eq!(stop_code(&odd).await, Some(8));
    // Misrouted requests: ERROR and FIN on the reply stream, STOP_SENDING on the request stream.
    for (path, error, stop) in [(b'z', 1, 8), (b'p', 3, 9)] {
        let (mut send, mut recv) = with_timeout(raw.connection.open_bi()).await.unwrap();
        send.write_all(&[0x57, 1, 5, 0xA1, 0, 0x62, b'/', path])
            .await
            .unwrap();
        let response = with_timeout(recv.read_to_end(64)).await.unwrap();
        assert_eq!(response, [0x57, 2, 3, 0xA1, 0, error]);
        assert_eq!(stop_code(&send).await, Some(stop));
    }
    // A wrong `content_len`, an invalid `traceparent` and an unknown key.
    let odd = [
        0x57, 1, 15, 0xA4, 0, 0x62, b'/', b'p', 1, 0x19, 0xFF, 0xFF, 3, 0x61, b'?', 0x18, 0x63,
        0xF6, 0,
    ];
    send_uni(&raw.connection, &odd).await;
    let incoming = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(incoming.meta().content_len, Some(65_535));
    assert_eq!(incoming.meta().trace, None);
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), [0]);
    // An empty payload.
    send_uni(&raw.connection, &PUSH[..8]).await;
    let incoming = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"");
    assert!(is_alive(&raw.connection, "/e").await);
}

#[tokio::test]
async fn stalled_headers_time_out_without_closing_the_connection() {
    let limits = Limits {
        header_timeout_ms: 300,
        max_header_streams: 2,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let raw = fixture.raw_client().await;
    let mut stalled = Vec::new();
    for head in [
        &[0x57][..],
        &[0x57, 1],
        &[0x57, 1, 9, 0xA1],
        &[0x57, 1, 9, 0xA1],
    ] {
        stalled.push(open_uni(&raw.connection, head).await);
    }
    for stream in &stalled {
        assert_eq!(stop_code(stream).await, Some(3));
    }
    let (mut send, mut recv) = with_timeout(raw.connection.open_bi()).await.unwrap();
    send.write_all(&[0x57, 1]).await.unwrap();
    assert_eq!(stop_code(&send).await, Some(3));
    let reset = with_timeout(recv.read_to_end(8)).await.unwrap_err();
    let quinn::ReadToEndError::Read(quinn::ReadError::Reset(code)) = reset else {
        panic!("{reset}");
    };
    assert_eq!(code, 3u32.into());
    assert!(is_alive(&raw.connection, "/e").await);
}

/// This also holds if there are more early streams than header slots.
#[tokio::test]
async fn streams_before_hello_are_deferred() {
    let limits = Limits {
        max_header_streams: 2,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let raw = with_timeout(RawClient::dial(fixture.server.binding.local_addr()))
        .await
        .unwrap();
    for _ in 0..10 {
        send_uni(&raw.connection, PUSH).await;
    }
    assert!(
        stays_pending(fixture.puller.recv()).await,
        "not interpreted yet"
    );
    send_uni(&raw.connection, HELLO).await;
    for _ in 0..10 {
        let incoming = with_timeout(fixture.puller.recv()).await.unwrap();
        assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"x");
    }
}

#[tokio::test]
async fn a_push_before_an_immediate_close_is_delivered() {
    let fixture = Fixture::start().await;
    let raw = with_timeout(RawClient::dial(fixture.server.binding.local_addr()))
        .await
        .unwrap();
    send_uni(&raw.connection, HELLO).await;
    let push = send_uni(&raw.connection, PUSH).await;
    assert_eq!(
        stop_code(&push).await,
        None,
        "the server's transport received it"
    );
    raw.connection.close(0u32.into(), b"bye");
    let incoming = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"x");
}

/// Failed negotiation closes with code 4, and a malformed HELLO with code 2.
#[tokio::test]
async fn invalid_hello_closes_with_the_matching_code() {
    let rejected: [(&[u8], u64); 7] = [
        // Test vectors N1, N2 and N3.
        (
            &[
                0x57, 0, 0x0E, 0xA5, 0, 0x81, 1, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x80,
            ],
            4,
        ),
        (
            &[
                0x57, 0, 0x0F, 0xA5, 0, 0x81, 0, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x81, 7,
            ],
            4,
        ),
        (
            &[
                0x57, 0, 0x16, 0xA7, 0, 0x81, 0, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x80, 5, 0xA1,
                4, 1, 6, 0xA1, 4, 1,
            ],
            4,
        ),
        // An empty version list is well-formed but fails negotiation.
        (
            &[
                0x57, 0, 0x0D, 0xA5, 0, 0x80, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x80,
            ],
            4,
        ),
        // Key 4 missing; requires more than it offers; ordering level 9.
        (
            &[
                0x57, 0, 0x0C, 0xA4, 0, 0x81, 0, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80,
            ],
            2,
        ),
        (
            &[
                0x57, 0, 0x12, 0xA6, 0, 0x81, 0, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x80, 6, 0xA1,
                4, 1,
            ],
            2,
        ),
        (
            &[
                0x57, 0, 0x12, 0xA6, 0, 0x81, 0, 1, 0x19, 0x40, 0, 2, 1, 3, 0x80, 4, 0x80, 5, 0xA1,
                4, 9,
            ],
            2,
        ),
    ];
    for (hello, code) in rejected {
        let server = Server::start().await;
        let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        send_uni(&raw.connection, hello).await;
        assert_eq!(
            close_code(&raw.connection).await,
            code,
            "as server {hello:02X?}"
        );

        let server = RawServer::start("/x");
        let runtime = client();
        let peer = runtime.peer(Trust::by_address());
        let send_hello = async {
            let connection = server.accept().await;
            send_uni(&connection, hello).await;
            close_code(&connection).await
        };
        let (connected, closed) = tokio::join!(with_timeout(peer.connect(&server.url)), send_hello);
        assert_eq!(closed, code, "as client {hello:02X?}");
        let error = connected.unwrap_err();
        match code {
            4 => assert!(matches!(error, Error::Negotiation(_)), "{error}"),
            _ => assert!(matches!(error, Error::Protocol(_)), "{error}"),
        }
    }
}

#[tokio::test]
async fn peer_close_maps_to_an_error_with_its_reason() {
    type Check = fn(&Error) -> bool;
    let checks: [(u32, Check); 4] = [
        (2, |error| matches!(error, Error::Protocol(_))),
        (4, |error| matches!(error, Error::Negotiation(_))),
        (5, |error| matches!(error, Error::LimitExceeded(Some(_)))),
        (7, |error| matches!(error, Error::ConnectionLost(_))),
    ];
    for (code, expected) in checks {
        let server = RawServer::start("/x");
        let config = RuntimeConfig {
            reconnect: weida::ReconnectPolicy::never(),
            ..RuntimeConfig::default()
        };
        let runtime = Runtime::new(config).unwrap();
        let peer = runtime.peer(Trust::by_address());
        let (connected, connection) = tokio::join!(
            with_timeout(peer.connect(&server.url)),
            server.accept_with_hello()
        );
        connected.unwrap();
        let mut transfer = with_timeout(peer.open(TransferMeta::default()))
            .await
            .unwrap();
        connection.close(code.into(), b"because\nof this");
        let error = with_timeout(async {
            loop {
                if let Err(error) = transfer.write_all(b"x").await {
                    break error;
                }
                tokio::task::yield_now().await;
            }
        })
        .await;
        assert!(expected(&error), "{code}: {error:?}");
        assert_eq!(error.close_reason(), Some("because\nof this"), "{code}");
        assert!(
            !error.to_string().contains('\n') || code == 2 || code == 4,
            "{code}"
        );
    }
}

#[tokio::test]
async fn malformed_reply_fails_only_its_request() {
    let server = RawServer::start("/x");
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(requester.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    async fn reply_with(connection: &Connection, bytes: &[u8]) {
        let (mut send, _recv) = with_timeout(connection.accept_bi()).await.unwrap();
        send.write_all(bytes).await.unwrap();
        drop(send.finish());
        drop(with_timeout(send.stopped()).await);
    }
    let bad: [&[u8]; 7] = [
        b"HTTP",
        &[],
        &[0x57],
        &[0x57, 1, 9, 0xA0],
        &[0x57, 1, 2, 0xA1, 0],
        &[0x57, 0, 1, 0xA0],
        &[0x57, 3, 1, 0xA0],
    ];
    for bytes in bad {
        let (reply, ()) = tokio::join!(
            with_timeout(requester.request(b"?")),
            reply_with(&connection, bytes)
        );
        let error = reply.map(drop).unwrap_err();
        assert!(matches!(error, Error::Protocol(_)), "{bytes:02X?}: {error}");
    }
    // An undefined error code becomes a generic transport error.
    let (reply, ()) = tokio::join!(
        with_timeout(requester.request(b"?")),
        reply_with(&connection, &[0x57, 2, 4, 0xA1, 0, 0x18, 99])
    );
    assert!(matches!(reply.map(drop).unwrap_err(), Error::Transport(_)));
    // A reset before the head.
    let reset = async {
        let (mut send, _recv) = with_timeout(connection.accept_bi()).await.unwrap();
        send.reset(3u32.into()).unwrap();
    };
    let (reply, ()) = tokio::join!(with_timeout(requester.request(b"?")), reset);
    assert!(matches!(reply.map(drop).unwrap_err(), Error::Canceled));
    // The connection is still usable.
    let (reply, ()) = tokio::join!(
        with_timeout(requester.request(b"?")),
        reply_with(&connection, &[0x57, 1, 1, 0xA0, b'o', b'k'])
    );
    assert_eq!(
        with_timeout(reply.unwrap().collect(8)).await.unwrap(),
        b"ok"
    );
    // The endpoint key is ignored in a reply.
    let (reply, ()) = tokio::join!(
        with_timeout(requester.request(b"?")),
        reply_with(&connection, &[0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'q'])
    );
    assert_eq!(reply.unwrap().meta().endpoint, None);
}

#[tokio::test]
async fn wrong_alpn_fails_the_handshake() {
    let server = Server::start().await;
    let addr = server.binding.local_addr();
    for alpn in [&b"h3"[..], b"weida-raft/0"] {
        let error = with_timeout(RawClient::dial_with_alpn(addr, alpn))
            .await
            .map(drop)
            .unwrap_err();
        let code = match error {
            quinn::ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
            quinn::ConnectionError::TransportError(error) => u64::from(error.code),
            other => panic!("{other}"),
        };
        assert_eq!(code, 0x178, "no_application_protocol");
    }
    with_timeout(RawClient::dial(addr)).await.unwrap();
}

#[tokio::test]
async fn garbage_on_other_connections_does_not_affect_a_client() {
    let fixture = Fixture::start().await;
    let other_client = fixture.raw_client().await;
    for n in 0..20u8 {
        let raw = fixture.raw_client().await;
        for _ in 0..5 {
            drop(open_uni(&raw.connection, &[0x57, 1, 0x40]).await);
        }
        send_uni(&raw.connection, &[n; 64]).await;
        assert_eq!(close_code(&raw.connection).await, 2);
        assert!(is_alive(&other_client.connection, "/e").await);
    }
}
