//! Tests of the exact bytes on a Unix socket. See
//! `docs/internals/wire-protocol.md#local-transports`.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weida::{Error, Limits, TransferMeta};
use weida_testkit::wait_until;

use super::{RESET_CANCELED, Server};
use crate::common::with_timeout;
use crate::transports::raw::{RawPeer, chunk, data, frame, hex, read_remaining};

/// The bytes were captured from alpha.11, except for the RESET responses, which alpha.11 does not
/// send.
#[tokio::test]
async fn raw_client_is_served() {
    let server = Server::start(Limits::default());
    let replier = server.listener.replier("/echo").unwrap();
    let puller = server.listener.puller("/pull").unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = RawPeer::connect(server.socket()).await;

    let request_bytes = data("/echo", b"ping");
    assert_eq!(
        request_bytes,
        hex("00 0F000000 57 01 08 A100652F6563686F 70696E67 01")
    );
    let (response, ()) = tokio::join!(peer.exchange(&request_bytes), async {
        let mut request = with_timeout(replier.accept()).await.unwrap();
        let body = request.body().read_capped(16).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    });
    assert_eq!(
        response,
        hex("00 04000000 57 01 01 A0 00 04000000 70696E67 01")
    );

    // An unknown path and a publisher's path yield ERROR codes 1 and 3.
    let unknown = peer.exchange(&data("/nope", b"x")).await;
    assert_eq!(unknown, hex("00 06000000 57 02 03 A1 00 01 01"));
    let unsupported = peer.exchange(&data("/md", b"x")).await;
    assert_eq!(unsupported, hex("00 06000000 57 02 03 A1 00 03 01"));
    // An accepted push gets a response too, so that a requester does not hang.
    let _open = peer.push("/pull", b"job").await;
    let job = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(job.collect(8)).await.unwrap(), b"job");

    // Open a reverse socket (type 3) for the server to send on, half-close it, then subscribe to
    // `/md`.
    let mut reverse = peer.open(3, b"").await;
    reverse.shutdown().await.unwrap();
    let subscribe = hex("00 0B000000 57 03 08 A200632F6D640160 01");
    assert_eq!(peer.exchange(&subscribe).await, hex(RESET_CANCELED));
    assert_eq!(publisher.filter_count(), 1);
    assert_eq!(publisher.publish("aa", "xyz").unwrap(), 1);
    let copy = read_remaining(&mut reverse).await;
    // DATA with path, length and topic. Header and body may share a chunk.
    assert_eq!(copy[..5], hex("00 12000000")[..], "{copy:02x?}");
    assert_eq!(
        copy[5..],
        hex("57 01 0C A3 00632F6D64 0103 0562 6161 78797A 01")
    );
}

/// The client's subscriptions are removed, however.
#[tokio::test]
async fn messages_of_a_disconnected_client_are_delivered() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    peer.exchange(&hex("00 0B000000 57 03 08 A200632F6D640160 01"))
        .await;
    assert_eq!(publisher.filter_count(), 1);
    let mut sent = Vec::new();
    for n in 0..100 {
        sent.push(peer.transfer(&data("/pull", &[n])).await);
    }
    drop((sent, peer));
    let mut received = Vec::new();
    for _ in 0..100 {
        let job = with_timeout(puller.recv()).await.unwrap();
        received.extend(with_timeout(job.collect(1)).await.unwrap());
    }
    received.sort_unstable();
    assert_eq!(received, (0..100).collect::<Vec<u8>>());
    wait_until(|| publisher.filter_count() == 0).await;
    server.assert_serves_others().await;
}

#[tokio::test]
async fn frames_may_be_split_into_any_chunks() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let complete = frame("/pull", b"in pieces");
    let mut transfer = peer.transfer(&[]).await;
    for byte in complete.chunks(1) {
        transfer.write_all(&chunk(byte)).await.unwrap();
        transfer.write_all(&chunk(b"")).await.unwrap();
    }
    transfer.write_all(&[1]).await.unwrap();
    let job = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(job.collect(64)).await.unwrap(), b"in pieces");
}

/// The sender then gets the response rather than a broken pipe.
#[tokio::test]
async fn rejected_payload_is_read_to_its_end() {
    let server = Server::start(Limits::default());
    let peer = RawPeer::connect(server.socket()).await;
    let mut chunks = chunk(&frame("/nope", b""));
    for _ in 0..100 {
        chunks.extend_from_slice(&chunk(b"x"));
    }
    // Truncate the last chunk, so that the next write starts in the middle of one.
    chunks.extend_from_slice(&[0, 4, 0, 0, 0, 9, 9]);
    let mut rejected = peer.transfer(&chunks).await;
    let expected = hex("00 06000000 57 02 03 A1 00 01 01");
    let mut response = vec![0; expected.len()];
    with_timeout(rejected.read_exact(&mut response))
        .await
        .unwrap();
    assert_eq!(response, expected);
    rejected.write_all(&[9, 9]).await.unwrap();
    for _ in 0..32 {
        let more = chunk(&[9; 32 << 10]);
        with_timeout(rejected.write_all(&more)).await.unwrap();
    }
    with_timeout(rejected.write_all(&[1])).await.unwrap();
    let result = with_timeout(rejected.read(&mut response)).await;
    assert_eq!(result.unwrap(), 0);
}

#[tokio::test]
async fn truncated_stream_fails_the_reader() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let first_chunk = chunk(&frame("/pull", b"part"));
    let mut incomplete = first_chunk.clone();
    incomplete.extend_from_slice(&[0, 100, 0, 0, 0, 1, 2, 3]);
    let mut unknown = first_chunk.clone();
    unknown.push(9);
    let mut reset = first_chunk.clone();
    reset.extend_from_slice(&hex("02 0700000000000000"));
    for truncated in [first_chunk, incomplete, unknown, reset] {
        let transfer = peer.transfer(&truncated).await;
        let mut incoming = with_timeout(puller.recv()).await.unwrap();
        drop(transfer);
        let error = with_timeout(async {
            loop {
                match incoming.read_chunk(64).await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("a truncated stream ended normally: {truncated:02x?}"),
                    Err(error) => break error,
                }
            }
        })
        .await;
        assert!(
            matches!(error, Error::ConnectionLost(_) | Error::Canceled),
            "{error}"
        );
    }
    // A declared chunk length of 4 GiB allocates nothing and keeps the client connected.
    let mut huge = chunk(&frame("/pull", b""));
    huge.extend_from_slice(&[0, 255, 255, 255, 255, 1]);
    let _open = peer.transfer(&huge).await;
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout(incoming.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        [1][..]
    );
    drop(peer.push("/pull", b"").await);
}
