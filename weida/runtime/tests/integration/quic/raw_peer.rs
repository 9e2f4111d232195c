//! Tests against a raw peer: oversized input, stream-level errors and abrupt closes. Input that
//! closes the connection is tested in `compat-tests/tests/first_tier/hostile`.

use std::time::Duration;

use weida::{Error, Limits, Puller, Replier, Runtime, RuntimeConfig, TransferMeta, Trust};

use crate::common::raw::{HELLO, RawClient, RawServer, is_alive, open_uni, send_uni, stop_code};
use crate::common::{Server, client, stays_pending, test_config, with_timeout};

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
            ..test_config()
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

/// Returns a message for `/p` with a header of 16384 bytes.
fn message_with_largest_header() -> Vec<u8> {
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
        ..test_config()
    };
    config.limits.max_header_streams = 4;
    config.limits.connection_receive_window = 256 << 10;
    let server = Server::with_config(config).await;
    let puller = server.listener.puller("/p").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let mut sending = Box::pin(async {
        for _ in 0..SENT {
            send_uni(&raw.connection, &message_with_largest_header()).await;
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
async fn push_before_an_immediate_close_is_delivered() {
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
            ..test_config()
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

/// The connection window applies across all streams.
#[tokio::test]
async fn unread_payload_is_bounded_by_the_windows() {
    const WINDOW_BYTES: usize = 256 << 10;
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            connection_receive_window: WINDOW_BYTES as u64,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let _puller = server.listener.puller("/x").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let header = [0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'x'];
    let mut streams = Vec::new();
    for _ in 0..16 {
        streams.push(open_uni(&raw.connection, &header).await);
    }
    let mut total = 0;
    for stream in &mut streams {
        let timeout = Duration::from_millis(50);
        // Writes succeed until the flow control credit is exhausted.
        while let Ok(written) = tokio::time::timeout(timeout, stream.write(&[7; 8192])).await {
            total += written.unwrap();
            assert!(total <= WINDOW_BYTES, "{total}");
        }
    }
    assert!(total > WINDOW_BYTES / 2, "{total}");
    // Other connections are not affected.
    let runtime = client();
    let other = runtime.pusher(Trust::by_address());
    with_timeout(other.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(other.send(b"alive")).await.unwrap();
}
