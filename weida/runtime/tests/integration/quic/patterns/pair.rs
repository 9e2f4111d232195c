//! Tests of the pair pattern: dispatch and wire format.

use weida::{Incoming, Paired, TransferMeta, Trust};
use weida_testkit::wait_until;

use super::{data_frame, detect_config};
use crate::common::raw::{RawClient, RawServer, next_frame};
use crate::common::{Server, client, raw, stays_pending, with_timeout};
use crate::quic::ordering::fixture::{DETECT, exchange_hello};

/// An ERROR frame with the code UNSUPPORTED.
const UNSUPPORTED: &[u8] = &[0x57, 0x02, 0x03, 0xA1, 0x00, 0x03];

async fn receive_body(pair: &Paired) -> Vec<u8> {
    let transfer = with_timeout(pair.recv()).await.unwrap();
    with_timeout(transfer.collect(1 << 20)).await.unwrap()
}

async fn assert_request_rejected(connection: &quinn::Connection) {
    let (send, mut recv) = raw::send_bi(connection, &data_frame("/pair", b"?")).await;
    assert_eq!(
        with_timeout(recv.read_to_end(64)).await.unwrap(),
        UNSUPPORTED
    );
    // No STOP_SENDING is sent if the request had already been received completely.
    let stopped = raw::stop_code(&send).await;
    assert!(matches!(stopped, None | Some(9)), "{stopped:?}");
}

#[tokio::test]
async fn pair_accepts_one_way_transfers_and_rejects_requests() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    assert_request_rejected(&raw.connection).await;
    let stream = raw::send_uni(&raw.connection, &data_frame("/pair", b"mine")).await;
    assert_eq!(receive_body(&bound).await, b"mine");
    assert_eq!(raw::stop_code(&stream).await, None);
    // Requests are also rejected from the pair's own peer.
    assert_request_rejected(&raw.connection).await;
    let (mut open, _reply) = with_timeout(raw.connection.open_bi()).await.unwrap();
    with_timeout(open.write_all(&data_frame("/pair", b"more to come")))
        .await
        .unwrap();
    assert_eq!(raw::stop_code(&open).await, Some(9));
    raw::send_uni(&raw.connection, &data_frame("/pair", b"again")).await;
    assert_eq!(receive_body(&bound).await, b"again");
}

#[tokio::test]
async fn second_peer_is_rejected_until_the_first_disconnects() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let addr = server.binding.local_addr();
    let first = RawClient::handshake(addr).await;
    let second = RawClient::handshake(addr).await;
    raw::send_uni(&first.connection, &data_frame("/pair", b"1")).await;
    assert_eq!(receive_body(&bound).await, b"1");
    assert_eq!(bound.peer_count(), 1);
    for _ in 0..3 {
        let rejected = raw::open_uni(&second.connection, &data_frame("/pair", b"2")).await;
        assert_eq!(raw::stop_code(&rejected).await, Some(5));
    }
    assert_request_rejected(&second.connection).await;
    raw::send_uni(&first.connection, &data_frame("/pair", b"3")).await;
    assert_eq!(
        receive_body(&bound).await,
        b"3",
        "the first peer is not affected"
    );
    assert!(stays_pending(bound.recv()).await);
    // The bound side sends only to its current peer.
    with_timeout(bound.send(b"4")).await.unwrap();
    assert_eq!(
        next_frame(&first.connection).await,
        data_frame("/pair", b"4")
    );
    assert!(stays_pending(second.connection.accept_uni()).await);

    first.connection.close(raw::code(0), b"done");
    wait_until(|| bound.peer_count() == 0).await;
    {
        let waiting = bound.send(b"no peer");
        assert!(
            stays_pending(waiting).await,
            "blocks until the next peer sends"
        );
    }
    raw::send_uni(&second.connection, &data_frame("/pair", b"5")).await;
    assert_eq!(receive_body(&bound).await, b"5");
    with_timeout(bound.send(b"6")).await.unwrap();
    assert_eq!(
        next_frame(&second.connection).await,
        data_frame("/pair", b"6")
    );
}

#[tokio::test]
async fn first_sender_becomes_the_peer() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let addr = server.binding.local_addr();
    let idle = RawClient::handshake(addr).await;
    let sender = RawClient::handshake(addr).await;
    raw::send_uni(&sender.connection, &data_frame("/pair", b"hi")).await;
    assert_eq!(receive_body(&bound).await, b"hi");
    let late = raw::open_uni(&idle.connection, &data_frame("/pair", b"me")).await;
    assert_eq!(raw::stop_code(&late).await, Some(5));
}

#[tokio::test]
async fn bound_side_numbers_its_messages() {
    let server = Server::with_config(detect_config()).await;
    let bound = server.listener.pair("/pair").unwrap();
    let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    exchange_hello(&raw.connection, DETECT).await;
    raw::send_uni(&raw.connection, &data_frame("/pair", b"hello")).await;
    assert_eq!(receive_body(&bound).await, b"hello");
    let meta = TransferMeta::default().with_topic("t");
    with_timeout(bound.send(b"back")).await.unwrap();
    assert_eq!(
        next_frame(&raw.connection).await,
        b"\x57\x01\x0A\xA2\x00\x65\x2Fpair\x06\x00back"
    );
    // All messages share the path's sequence, regardless of their topic.
    with_timeout(bound.send_with(meta, b"x")).await.unwrap();
    assert_eq!(
        next_frame(&raw.connection).await,
        b"\x57\x01\x0D\xA3\x00\x65\x2Fpair\x05\x61t\x06\x01x"
    );
    let mut opened = with_timeout(bound.open(TransferMeta::default()))
        .await
        .unwrap();
    opened.write_all(b"y").await.unwrap();
    drop(opened.finish().unwrap());
    assert_eq!(
        next_frame(&raw.connection).await,
        b"\x57\x01\x0A\xA2\x00\x65\x2Fpair\x06\x02y"
    );
}

/// Also checks that a rejected peer's message is not delivered.
#[tokio::test]
async fn each_direction_has_its_own_sequence() {
    let server = Server::with_config(detect_config()).await;
    let bound = server.listener.pair("/pair").unwrap();
    let runtime = weida::Runtime::new(detect_config()).unwrap();
    let client = runtime.pair(Trust::by_address());
    with_timeout(client.connect(&server.url("/pair")))
        .await
        .unwrap();
    for number in 0..10 {
        with_timeout(client.send(b"x")).await.unwrap();
        let request = with_timeout(bound.recv()).await.unwrap();
        assert_eq!(
            (request.meta().sequence, request.meta().gap),
            (Some(number), None)
        );
        with_timeout(request.collect(8)).await.unwrap();
        with_timeout(bound.send(b"y")).await.unwrap();
        let response = with_timeout(client.recv()).await.unwrap();
        assert_eq!(
            (response.meta().sequence, response.meta().gap),
            (Some(number), None)
        );
        with_timeout(response.collect(8)).await.unwrap();
    }
    let other = weida::Runtime::new(detect_config()).unwrap();
    let rejected = other.pair(Trust::by_address());
    with_timeout(rejected.connect(&server.url("/pair")))
        .await
        .unwrap();
    with_timeout(rejected.send(b"no")).await.unwrap();
    assert!(stays_pending(bound.recv()).await);
}

#[tokio::test]
async fn client_side_serves_only_its_own_path() {
    let server = RawServer::start("/pair");
    let runtime = client();
    let pair = runtime.pair(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(pair.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    with_timeout(pair.send(b"hello")).await.unwrap();
    assert_eq!(next_frame(&connection).await, data_frame("/pair", b"hello"));
    raw::send_uni(&connection, &data_frame("/pair", b"back")).await;
    assert_eq!(receive_body(&pair).await, b"back");
    let stray = raw::open_uni(&connection, &data_frame("/other", b"?")).await;
    assert_eq!(raw::stop_code(&stray).await, Some(8));
    assert_request_rejected(&connection).await;
    // After the pair is dropped, unread and new transfers are rejected.
    let unread = raw::open_uni(&connection, &data_frame("/pair", b"unread")).await;
    assert!(stays_pending(unread.stopped()).await);
    drop(pair);
    assert_eq!(raw::stop_code(&unread).await, Some(8));
    let late = raw::open_uni(&connection, &data_frame("/pair", b"late")).await;
    assert_eq!(raw::stop_code(&late).await, Some(8));
}

/// The pattern has no wire format of its own.
#[tokio::test]
async fn pair_interoperates_with_raw_streams() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let acceptor = server.listener.acceptor("/raw").unwrap();
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/pair")))
        .await
        .unwrap();
    with_timeout(peer.send(TransferMeta::default(), b"from a peer"))
        .await
        .unwrap();
    assert_eq!(receive_body(&bound).await, b"from a peer");
    let pair = runtime.pair(Trust::by_address());
    with_timeout(pair.connect(&server.url("/raw")))
        .await
        .unwrap();
    with_timeout(pair.send(b"to an acceptor")).await.unwrap();
    let Incoming::Stream(transfer) = with_timeout(acceptor.accept()).await.unwrap() else {
        panic!("not a one-way stream");
    };
    assert_eq!(
        with_timeout(transfer.collect(64)).await.unwrap(),
        b"to an acceptor"
    );
}

/// Also checks that a failed connect can be retried.
#[tokio::test]
async fn shutdown_wakes_pending_operations() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let (sent, received, ()) = tokio::join!(
        with_timeout(bound.send(b"x")),
        with_timeout(bound.recv()),
        with_timeout(server.runtime.clone().close_now())
    );
    for error in [sent.unwrap_err(), received.unwrap_err()] {
        assert!(matches!(error, weida::Error::ConnectionLost(_)), "{error}");
    }
    let runtime = client();
    let pair = runtime.pair(Trust::by_address());
    for _ in 0..2 {
        let error = with_timeout(pair.connect("weida://127.0.0.1:1/pair")).await;
        assert!(!matches!(
            error.unwrap_err(),
            weida::Error::LimitExceeded(_)
        ));
    }
    assert!(matches!(
        with_timeout(pair.send(b"x")).await.unwrap_err(),
        weida::Error::NotConnected
    ));
    // Only one endpoint per connection can own a path.
    let server = Server::start().await;
    let _bound = server.listener.pair("/pair").unwrap();
    let url = server.url("/pair");
    with_timeout(pair.connect(&url)).await.unwrap();
    let second = runtime.pair(Trust::by_address());
    let error = with_timeout(second.connect(&url)).await.unwrap_err();
    assert!(matches!(error, weida::Error::AlreadyRegistered), "{error}");
    drop(pair);
    with_timeout(second.connect(&url)).await.unwrap();
}
