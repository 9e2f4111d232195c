//! What crosses a socket, byte for byte. `[wire 20.3, 26.5]`

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weida::{Error, Limits, TransferMeta};

use super::{RESET_3, Server};
use crate::raw::{Peer, chunk, data, frame, hex, rest};
use crate::world::{eventually, soon};

/// The exchange of `[wire 26.5]`, byte for byte; where ours answers more, as
/// 20.4 asks, that is said.
#[tokio::test]
async fn wire_26_5_a_raw_client_is_served() {
    let server = Server::start(Limits::default());
    let replier = server.listener.replier("/echo").unwrap();
    let puller = server.listener.puller("/pull").unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = Peer::enter(server.socket()).await;

    let ask = data("/echo", b"ping");
    assert_eq!(
        ask,
        hex("00 0F000000 57 01 08 A100652F6563686F 70696E67 01")
    );
    let (answer, ()) = tokio::join!(peer.exchange(&ask), async {
        let mut request = soon(replier.accept()).await.unwrap();
        let body = request.body().read_capped(16).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    });
    assert_eq!(
        answer,
        hex("00 04000000 57 01 01 A0 00 04000000 70696E67 01")
    );

    // Unknown and publisher paths are answered, ERROR 1 and 3.
    let unknown = peer.exchange(&data("/nope", b"x")).await;
    assert_eq!(unknown, hex("00 06000000 57 02 03 A1 00 01 01"));
    let unsupported = peer.exchange(&data("/md", b"x")).await;
    assert_eq!(unsupported, hex("00 06000000 57 02 03 A1 00 03 01"));
    // An accepted push is answered too, and a requester must not hang on it.
    let _held = peer.push("/pull", b"job").await;
    let job = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(job.collect(8)).await.unwrap(), b"job");

    // Reverse, half-closed at once, then SUBSCRIBE /md "".
    let mut reverse = peer.open(3, b"").await;
    reverse.shutdown().await.unwrap();
    let subscribe = hex("00 0B000000 57 03 08 A200632F6D640160 01");
    assert_eq!(peer.exchange(&subscribe).await, hex(RESET_3));
    assert_eq!(publisher.filter_count(), 1);
    assert_eq!(publisher.publish("aa", "xyz").unwrap(), 1);
    let copy = rest(&mut reverse).await;
    // DATA with path, length and topic; head and body may share a chunk.
    assert_eq!(copy[..5], hex("00 12000000")[..], "{copy:02x?}");
    assert_eq!(
        copy[5..],
        hex("57 01 0C A3 00632F6D64 0103 0562 6161 78797A 01")
    );
}

/// What a client wrote before it left is served, and its subscriptions go.
#[tokio::test]
async fn wire_20_4_a_client_that_left_is_served_to_its_last_byte() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = Peer::enter(server.socket()).await;
    peer.exchange(&hex("00 0B000000 57 03 08 A200632F6D640160 01"))
        .await;
    assert_eq!(publisher.filter_count(), 1);
    let mut sent = Vec::new();
    for n in 0..100 {
        sent.push(peer.transfer(&data("/pull", &[n])).await);
    }
    drop((sent, peer));
    let mut seen = Vec::new();
    for _ in 0..100 {
        let job = soon(puller.recv()).await.unwrap();
        seen.extend(soon(job.collect(1)).await.unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..100).collect::<Vec<u8>>());
    eventually(|| publisher.filter_count() == 0).await;
    server.serves_others().await;
}

/// Chunk boundaries carry no meaning, not even in the middle of the head.
#[tokio::test]
async fn wire_20_3_chunks_may_be_cut_anywhere() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let whole = frame("/pull", b"in pieces");
    let mut transfer = peer.transfer(&[]).await;
    for piece in whole.chunks(1) {
        transfer.write_all(&chunk(piece)).await.unwrap();
        transfer.write_all(&chunk(b"")).await.unwrap();
    }
    transfer.write_all(&[1]).await.unwrap();
    let job = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(job.collect(64)).await.unwrap(), b"in pieces");
}

/// A refused payload is read to its end, whatever of it was here when it was
/// refused: its sender gets the answer and not a broken socket.
#[tokio::test]
async fn wire_20_3_a_refused_payload_of_many_pieces_is_read_to_its_end() {
    let server = Server::start(Limits::default());
    let peer = Peer::enter(server.socket()).await;
    let mut pieces = chunk(&frame("/nope", b""));
    for _ in 0..100 {
        pieces.extend_from_slice(&chunk(b"x"));
    }
    // The last one is cut, so that what comes next does not begin with a piece.
    pieces.extend_from_slice(&[0, 4, 0, 0, 0, 9, 9]);
    let mut refused = peer.transfer(&pieces).await;
    let expected = hex("00 06000000 57 02 03 A1 00 01 01");
    let mut answer = vec![0; expected.len()];
    soon(refused.read_exact(&mut answer)).await.unwrap();
    assert_eq!(answer, expected);
    refused.write_all(&[9, 9]).await.unwrap();
    for _ in 0..32 {
        let more = chunk(&[9; 32 << 10]);
        soon(refused.write_all(&more)).await.unwrap();
    }
    soon(refused.write_all(&[1])).await.unwrap();
    let ended = soon(refused.read(&mut answer)).await;
    assert_eq!(ended.unwrap(), 0);
}

#[tokio::test]
async fn tr_2_wire_20_3_a_torn_stream_is_never_whole() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let head = chunk(&frame("/pull", b"part"));
    let mut announced = head.clone();
    announced.extend_from_slice(&[0, 100, 0, 0, 0, 1, 2, 3]);
    let mut unknown = head.clone();
    unknown.push(9);
    let mut reset = head.clone();
    reset.extend_from_slice(&hex("02 0700000000000000"));
    for torn in [head, announced, unknown, reset] {
        let transfer = peer.transfer(&torn).await;
        let mut arrived = soon(puller.recv()).await.unwrap();
        drop(transfer);
        let error = soon(async {
            loop {
                match arrived.read_chunk(64).await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("a truncated stream ended normally: {torn:02x?}"),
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
    // A length of four gigabytes commits nothing, and the group lives.
    let mut huge = chunk(&frame("/pull", b""));
    huge.extend_from_slice(&[0, 255, 255, 255, 255, 1]);
    let _held = peer.transfer(&huge).await;
    let mut arrived = soon(puller.recv()).await.unwrap();
    assert_eq!(
        soon(arrived.read_chunk(64)).await.unwrap().unwrap(),
        [1][..]
    );
    drop(peer.push("/pull", b"").await);
}
