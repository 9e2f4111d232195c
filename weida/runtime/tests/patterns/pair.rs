//! The rows of a pair in the dispatch table, and what it writes. `[wire 10, 13, 26.4]`

use weida::{Incoming, Paired, TransferMeta, Trust};

use crate::common::raw::{self, RawClient, RawServer};
use crate::common::{Server, client, eventually, soon, stays_pending};
use crate::{arrival, data, detecting, greet_detecting};

/// ERROR 3 on the reply half.
const UNSUPPORTED: &[u8] = &[0x57, 0x02, 0x03, 0xA1, 0x00, 0x03];

async fn body(pair: &Paired) -> Vec<u8> {
    let transfer = soon(pair.recv()).await.unwrap();
    soon(transfer.collect(1 << 20)).await.unwrap()
}

async fn refuses_an_exchange(connection: &quinn::Connection) {
    let (send, mut recv) = raw::send_bi(connection, &data("/pair", b"?")).await;
    assert_eq!(soon(recv.read_to_end(64)).await.unwrap(), UNSUPPORTED);
    // A request received whole before the refusal is not stopped any more.
    let stopped = raw::stop_code(&send).await;
    assert!(matches!(stopped, None | Some(9)), "{stopped:?}");
}

#[tokio::test]
async fn wire_10_pair_takes_one_way_transfers_and_refuses_exchanges() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    refuses_an_exchange(&raw.connection).await;
    let stream = raw::send_uni(&raw.connection, &data("/pair", b"mine")).await;
    assert_eq!(body(&bound).await, b"mine");
    assert_eq!(raw::stop_code(&stream).await, None);
    // Held by this connection it is the same.
    refuses_an_exchange(&raw.connection).await;
    let (mut open, _reply) = soon(raw.connection.open_bi()).await.unwrap();
    soon(open.write_all(&data("/pair", b"more to come")))
        .await
        .unwrap();
    assert_eq!(raw::stop_code(&open).await, Some(9));
    raw::send_uni(&raw.connection, &data("/pair", b"again")).await;
    assert_eq!(body(&bound).await, b"again");
}

#[tokio::test]
async fn wire_10_pair_taken_refuses_others_until_its_holder_is_gone() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let addr = server.binding.local_addr();
    let (first, second) = (
        RawClient::greeted(addr).await,
        RawClient::greeted(addr).await,
    );
    raw::send_uni(&first.connection, &data("/pair", b"1")).await;
    assert_eq!(body(&bound).await, b"1");
    assert_eq!(bound.peer_count(), 1);
    for _ in 0..3 {
        let refused = raw::open_uni(&second.connection, &data("/pair", b"2")).await;
        assert_eq!(raw::stop_code(&refused).await, Some(5));
    }
    refuses_an_exchange(&second.connection).await;
    raw::send_uni(&first.connection, &data("/pair", b"3")).await;
    assert_eq!(body(&bound).await, b"3", "the first peer is not affected");
    assert!(stays_pending(bound.recv()).await);
    // What the bound end sends is the holder's alone.
    soon(bound.send(b"4")).await.unwrap();
    assert_eq!(arrival(&first.connection).await, data("/pair", b"4"));
    assert!(stays_pending(second.connection.accept_uni()).await);

    first.connection.close(raw::code(0), b"done");
    eventually(|| bound.peer_count() == 0).await;
    {
        let waiting = bound.send(b"no peer");
        assert!(
            stays_pending(waiting).await,
            "blocks until the next peer sends"
        );
    }
    raw::send_uni(&second.connection, &data("/pair", b"5")).await;
    assert_eq!(body(&bound).await, b"5");
    soon(bound.send(b"6")).await.unwrap();
    assert_eq!(arrival(&second.connection).await, data("/pair", b"6"));
}

/// A second one that never speaks takes nothing: connecting is not speaking.
#[tokio::test]
async fn wire_11_pair_belongs_to_whom_speaks_first_not_to_whom_connects_first() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let addr = server.binding.local_addr();
    let silent = RawClient::greeted(addr).await;
    let speaking = RawClient::greeted(addr).await;
    raw::send_uni(&speaking.connection, &data("/pair", b"hi")).await;
    assert_eq!(body(&bound).await, b"hi");
    let late = raw::open_uni(&silent.connection, &data("/pair", b"me")).await;
    assert_eq!(raw::stop_code(&late).await, Some(5));
}

/// The captured frame, byte for byte: the first number of the path, nothing else.
#[tokio::test]
async fn wire_26_4_pair_numbers_the_bound_path() {
    let server = Server::with(detecting()).await;
    let bound = server.listener.pair("/pair").unwrap();
    let raw = soon(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    greet_detecting(&raw.connection).await;
    raw::send_uni(&raw.connection, &data("/pair", b"hello")).await;
    assert_eq!(body(&bound).await, b"hello");
    let meta = TransferMeta::default().with_topic("t");
    soon(bound.send(b"back")).await.unwrap();
    assert_eq!(
        arrival(&raw.connection).await,
        b"\x57\x01\x0A\xA2\x00\x65\x2Fpair\x06\x00back"
    );
    // The path numbers them all, whatever else they say.
    soon(bound.send_with(meta, b"x")).await.unwrap();
    assert_eq!(
        arrival(&raw.connection).await,
        b"\x57\x01\x0D\xA3\x00\x65\x2Fpair\x05\x61t\x06\x01x"
    );
    let mut opened = soon(bound.open(TransferMeta::default())).await.unwrap();
    opened.write_all(b"y").await.unwrap();
    drop(opened.finish().unwrap());
    assert_eq!(
        arrival(&raw.connection).await,
        b"\x57\x01\x0A\xA2\x00\x65\x2Fpair\x06\x02y"
    );
}

/// Each side counts from 0, and a refused peer opens no scope.
#[tokio::test]
async fn wire_13_pair_counts_on_either_side() {
    let server = Server::with(detecting()).await;
    let bound = server.listener.pair("/pair").unwrap();
    let runtime = weida::Runtime::new(detecting()).unwrap();
    let dialling = runtime.pair(Trust::by_address());
    soon(dialling.connect(&server.url("/pair"))).await.unwrap();
    for number in 0..10 {
        soon(dialling.send(b"x")).await.unwrap();
        let there = soon(bound.recv()).await.unwrap();
        assert_eq!(
            (there.meta().sequence, there.meta().gap),
            (Some(number), None)
        );
        soon(there.collect(8)).await.unwrap();
        soon(bound.send(b"y")).await.unwrap();
        let back = soon(dialling.recv()).await.unwrap();
        assert_eq!(
            (back.meta().sequence, back.meta().gap),
            (Some(number), None)
        );
        soon(back.collect(8)).await.unwrap();
    }
    let other = weida::Runtime::new(detecting()).unwrap();
    let refused = other.pair(Trust::by_address());
    soon(refused.connect(&server.url("/pair"))).await.unwrap();
    soon(refused.send(b"no")).await.unwrap();
    assert!(stays_pending(bound.recv()).await);
}

/// A dialled connection has a namespace of its own with this one path in it.
#[tokio::test]
async fn wire_10_pair_dialling_serves_its_path_and_no_other() {
    let server = RawServer::start("/pair");
    let runtime = client();
    let pair = runtime.pair(Trust::by_address());
    let (connected, connection) = tokio::join!(soon(pair.connect(&server.url)), server.greeted());
    connected.unwrap();
    soon(pair.send(b"hello")).await.unwrap();
    assert_eq!(arrival(&connection).await, data("/pair", b"hello"));
    raw::send_uni(&connection, &data("/pair", b"back")).await;
    assert_eq!(body(&pair).await, b"back");
    let stray = raw::open_uni(&connection, &data("/other", b"?")).await;
    assert_eq!(raw::stop_code(&stray).await, Some(8));
    refuses_an_exchange(&connection).await;
    // Dropped, it serves nothing, and what it had not read is refused.
    let unread = raw::open_uni(&connection, &data("/pair", b"unread")).await;
    assert!(stays_pending(unread.stopped()).await);
    drop(pair);
    assert_eq!(raw::stop_code(&unread).await, Some(8));
    let late = raw::open_uni(&connection, &data("/pair", b"late")).await;
    assert_eq!(raw::stop_code(&late).await, Some(8));
}

/// The pattern is API and nothing else: either half talks to bare streams.
#[tokio::test]
async fn wire_11_pair_talks_to_bare_streams() {
    let server = Server::start().await;
    let (bound, acceptor) = (
        server.listener.pair("/pair").unwrap(),
        server.listener.acceptor("/raw").unwrap(),
    );
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    soon(peer.connect(&server.url("/pair"))).await.unwrap();
    soon(peer.send(TransferMeta::default(), b"from a peer"))
        .await
        .unwrap();
    assert_eq!(body(&bound).await, b"from a peer");
    let pair = runtime.pair(Trust::by_address());
    soon(pair.connect(&server.url("/raw"))).await.unwrap();
    soon(pair.send(b"to an acceptor")).await.unwrap();
    let Incoming::Stream(transfer) = soon(acceptor.accept()).await.unwrap() else {
        panic!("not a one-way stream");
    };
    assert_eq!(soon(transfer.collect(64)).await.unwrap(), b"to an acceptor");
}

/// The waiting end is woken by the end of its runtime, and a dial that failed
/// may be repeated.
#[tokio::test]
async fn weida_12_pair_waits_end_with_the_runtime() {
    let server = Server::start().await;
    let bound = server.listener.pair("/pair").unwrap();
    let (sent, received, ()) = tokio::join!(
        soon(bound.send(b"x")),
        soon(bound.recv()),
        soon(server.runtime.clone().shutdown())
    );
    for error in [sent.unwrap_err(), received.unwrap_err()] {
        assert!(matches!(error, weida::Error::ConnectionLost(_)), "{error}");
    }
    let runtime = client();
    let pair = runtime.pair(Trust::by_address());
    for _ in 0..2 {
        let error = soon(pair.connect("weida://127.0.0.1:1/pair")).await;
        assert!(!matches!(
            error.unwrap_err(),
            weida::Error::LimitExceeded(_)
        ));
    }
    assert!(matches!(
        soon(pair.send(b"x")).await.unwrap_err(),
        weida::Error::NotConnected
    ));
    // Its path is one taker's, as a subscriber's is.
    let server = Server::start().await;
    let _bound = server.listener.pair("/pair").unwrap();
    let url = server.url("/pair");
    soon(pair.connect(&url)).await.unwrap();
    let twin = runtime.pair(Trust::by_address());
    let error = soon(twin.connect(&url)).await.unwrap_err();
    assert!(matches!(error, weida::Error::AlreadyRegistered), "{error}");
    drop(pair);
    soon(twin.connect(&url)).await.unwrap();
}
