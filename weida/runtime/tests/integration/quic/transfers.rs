//! Tests of the guarantees and outcomes of a single transfer.

use std::time::Duration;

use weida::{Error, Limits, LossCause, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::{RawServer, stop_code};
use crate::common::{Server, client, stays_pending, test_config, with_timeout, write_until_error};

#[tokio::test]
async fn finished_transfer_outlives_its_handles() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    let body = vec![9; 300_000];
    transfer.write_all(&body).await.unwrap();
    drop(transfer.finish().unwrap());
    drop(pusher);
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(1 << 20)).await.unwrap(), body);
}

/// A payload within the window is acknowledged before it is read; a larger one only once the reader
/// has made room.
#[tokio::test]
async fn receipt_comes_from_the_transport() {
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut small = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    small.write_all(&[1; 1000]).await.unwrap();
    with_timeout(small.finish().unwrap().delivered())
        .await
        .unwrap();

    let mut large = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    let body = vec![2; 160 << 10];
    let send = async {
        large.write_all(&body).await.unwrap();
        large.finish().unwrap().delivered().await
    };
    let mut send = Box::pin(send);
    assert!(stays_pending(&mut send).await);
    drop(with_timeout(puller.recv()).await.unwrap());
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let (receipt, read) = tokio::join!(with_timeout(send), with_timeout(incoming.collect(1 << 20)));
    receipt.unwrap();
    assert_eq!(read.unwrap(), body);
}

#[tokio::test]
async fn canceled_transfer_fails_the_reader() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    for by_drop in [false, true] {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        transfer.write_all(&[5; 8192]).await.unwrap();
        let mut incoming = with_timeout(puller.recv()).await.unwrap();
        let mut half = [0; 4096];
        with_timeout(tokio::io::AsyncReadExt::read_exact(
            &mut incoming,
            &mut half,
        ))
        .await
        .unwrap();
        if by_drop {
            drop(transfer);
        } else {
            transfer.cancel();
        }
        let mut rest = Vec::new();
        let error = with_timeout(tokio::io::AsyncReadExt::read_to_end(
            &mut incoming,
            &mut rest,
        ))
        .await
        .unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        assert!(
            matches!(Error::from(error), Error::Canceled),
            "the error survives `io::Error`"
        );
        let later_error = with_timeout(incoming.read_chunk(1)).await.unwrap_err();
        assert!(
            matches!(later_error, Error::Canceled),
            "later reads fail as well"
        );
    }
}

#[tokio::test]
async fn dropped_send_resets_the_stream() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut send = Box::pin(pusher.send(&[0; 3 << 20]));
    assert!(stays_pending(&mut send).await, "beyond the window");
    let incoming = with_timeout(puller.recv()).await.unwrap();
    drop(send);
    let error = with_timeout(incoming.collect(4 << 20)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
}

#[tokio::test]
async fn dropping_an_unread_transfer_rejects_it() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_all(b"start").await.unwrap();
    drop(with_timeout(puller.recv()).await.unwrap());
    let error = write_until_error(&mut transfer).await;
    assert!(matches!(error, Error::Rejected), "{error}");
    assert!(error.is_definite_failure());
    // A transfer that is read to its end is not rejected.
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_all(b"whole").await.unwrap();
    let receipt = transfer.finish().unwrap();
    with_timeout(with_timeout(puller.recv()).await.unwrap().collect(16))
        .await
        .unwrap();
    with_timeout(receipt.delivered()).await.unwrap();
}

#[tokio::test]
async fn read_limit_ignores_the_declared_length() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let meta = TransferMeta::default().with_content_len(u64::MAX);
    pusher.send_with(meta, b"tiny").await.unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(4)).await.unwrap(), b"tiny");

    let meta = TransferMeta::default().with_content_len(1);
    let mut transfer = with_timeout(pusher.open(meta)).await.unwrap();
    transfer.write_all(&[0; 5000]).await.unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut incoming = incoming;
    let error = with_timeout(incoming.read_capped(4999)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    let later_error = with_timeout(incoming.read_chunk(1)).await.unwrap_err();
    assert!(
        matches!(later_error, Error::Canceled),
        "later reads fail as well: {later_error}"
    );
    let error = write_until_error(&mut transfer).await;
    assert!(matches!(error, Error::Rejected), "{error}");
}

/// The deadline applies both while writing and after the FIN.
#[tokio::test]
async fn expired_transfer_is_reset_and_counted() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let runtime = client();
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let puller = server.listener.puller("/x").unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url_via(relay.addr(), "/x")))
        .await
        .unwrap();
    let deadline = || (tokio::time::Instant::now() + Duration::from_millis(150)).into_std();
    let mut writing = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    writing.expire_at(deadline());
    let error = with_timeout(writing.write_all(&vec![0; 8 << 20]))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Expired), "{error}");
    assert!(!error.is_definite_failure());

    // After the FIN, with and without a task waiting for the receipt.
    relay.partition();
    let mut finished = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    finished.expire_at(deadline());
    finished.write_all(b"whole").await.unwrap();
    let error = with_timeout(finished.finish().unwrap().delivered())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Expired), "{error}");
    let mut unawaited = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    unawaited.expire_at(deadline());
    unawaited.write_all(b"whole").await.unwrap();
    drop(unawaited.finish().unwrap());
    wait_until(|| runtime.expired_transfers() == 3).await;
    relay.heal();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let error = with_timeout(incoming.collect(16 << 20)).await.unwrap_err();
    assert!(
        matches!(error, Error::Canceled),
        "the reader gets an error: {error}"
    );
}

#[tokio::test]
async fn write_chunk_and_set_priority_work() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.set_priority(7);
    transfer
        .write_chunk(bytes::Bytes::from_static(b"chunk"))
        .await
        .unwrap();
    transfer.finish().unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(16)).await.unwrap(), b"chunk");
}

/// No stream is opened for a header that exceeds the peer's limit or a field limit.
#[tokio::test]
async fn oversized_header_fails_locally() {
    let server = RawServer::start("/x");
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let accept = async {
        let connection = server.accept().await;
        // A HELLO with `max_header_bytes` = 16.
        let hello = [
            0x57, 0x00, 0x0C, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x10, 0x02, 0x01, 0x03, 0x80, 0x04,
            0x80,
        ];
        crate::common::raw::send_uni(&connection, &hello).await;
        connection
    };
    let (connected, connection) = tokio::join!(with_timeout(pusher.connect(&server.url)), accept);
    connected.unwrap();
    let long = TransferMeta::default().with_topic("a.topic.that.is.long");
    for error in [
        pusher.send_with(long.clone(), b"").await.unwrap_err(),
        pusher.open(long).await.map(drop).unwrap_err(),
        pusher
            .send_with(TransferMeta::default().with_topic("x".repeat(257)), b"")
            .await
            .unwrap_err(),
    ] {
        assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    }
    pusher.send(b"plain").await.unwrap();
    let _hello = with_timeout(connection.accept_uni()).await.unwrap();
    let mut data = with_timeout(connection.accept_uni()).await.unwrap();
    let bytes = with_timeout(data.read_to_end(64)).await.unwrap();
    assert_eq!(
        bytes,
        [&[0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'x'][..], b"plain"].concat()
    );
}

#[tokio::test]
async fn stop_codes_map_to_typed_errors() {
    let server = RawServer::start("/x");
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(pusher.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    for (code, expected) in [
        (3u32, Error::Canceled),
        (5, Error::Full),
        (6, Error::Rejected),
        (7, Error::Rejected),
        (8, Error::UnknownEndpoint),
        (9, Error::Unsupported),
    ] {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
        stream.stop(code.into()).unwrap();
        let error = write_until_error(&mut transfer).await;
        assert_eq!(error.to_string(), expected.to_string(), "code {code}");
    }
}

/// A loss before the FIN is a definite failure; a loss while waiting for a reply is indeterminate.
#[tokio::test]
async fn connection_loss_outcome_depends_on_the_transfer_state() {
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
    let mut writing = with_timeout(peer.open(TransferMeta::default()))
        .await
        .unwrap();
    let mut finished = with_timeout(peer.open(TransferMeta::default()))
        .await
        .unwrap();
    // Exceeds the raw peer's window, so that the write blocks.
    let body = vec![0; 4 << 20];
    let blocked = tokio::time::timeout(Duration::from_millis(200), finished.write_all(&body));
    assert!(blocked.await.is_err());
    let (mut request, reply) = with_timeout(peer.open_bi(TransferMeta::default()))
        .await
        .unwrap();
    request.write_all(b"?").await.unwrap();
    request.finish().unwrap();
    let reply = reply.recv();
    tokio::pin!(reply);
    assert!(stays_pending(&mut reply).await);
    connection.close(0u32.into(), b"gone");
    let error = with_timeout(reply).await.unwrap_err();
    assert!(matches!(error, Error::Indeterminate), "{error}");
    let error = with_timeout(writing.write_all(b"more")).await.unwrap_err();
    let lost = matches!(&error, Error::ConnectionLost(LossCause::PeerClosed(Some(reason)))
        if reason.text() == "gone");
    assert!(lost, "the reason phrase is kept: {error:?}");
    assert!(error.is_definite_failure());
    let error = finished.finish().map(drop).unwrap_err();
    assert!(matches!(error, Error::ConnectionLost(_)), "{error}");
}

#[tokio::test]
async fn loss_after_the_fin_is_indeterminate() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let limits = Limits {
        idle_timeout: Duration::from_millis(700),
        keep_alive: Duration::from_millis(200),
        ..Limits::default()
    };
    let config = RuntimeConfig {
        limits,
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let _puller = server.listener.puller("/x").unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url_via(relay.addr(), "/x")))
        .await
        .unwrap();
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_all(b"body").await.unwrap();
    relay.partition();
    transfer.write_all(b" and more").await.unwrap();
    let error = with_timeout(transfer.finish().unwrap().delivered())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Indeterminate), "{error}");
    assert!(!error.is_definite_failure());
}

/// Complete transfers are still delivered, and an incomplete one fails.
#[tokio::test]
async fn complete_transfers_survive_a_connection_loss() {
    let _clock = SteppedClock::start();
    let config = RuntimeConfig {
        endpoint_queue: 4,
        limits: Limits {
            idle_timeout: Duration::from_millis(600),
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let puller = server.listener.puller("/x").unwrap();
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url_via(relay.addr(), "/x")))
        .await
        .unwrap();
    let mut receipts = Vec::new();
    for n in 0..12u8 {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        transfer.write_all(&vec![n; 10_000]).await.unwrap();
        receipts.push(transfer.finish().unwrap());
    }
    for receipt in receipts {
        with_timeout(receipt.delivered()).await.unwrap();
    }
    let mut partial = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    partial.write_all(&[99; 2000]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    relay.partition();
    // The server's side of the connection times out.
    wait_until(|| server.binding.connection_count() == 0).await;
    let mut complete = 0;
    let mut failed = 0;
    for _ in 0..13 {
        let incoming = with_timeout(puller.recv()).await.unwrap();
        match with_timeout(incoming.collect(1 << 20)).await {
            Ok(body) => {
                assert_eq!(body.len(), 10_000);
                complete += 1;
            }
            Err(error) => {
                assert!(matches!(error, Error::ConnectionLost(_)), "{error}");
                failed += 1;
            }
        }
    }
    assert_eq!((complete, failed), (12, 1));
}

#[tokio::test]
async fn dropped_transfer_is_stopped_with_rejected() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let raw = crate::common::raw::RawClient::handshake(server.binding.local_addr()).await;
    let header = [0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'x'];
    let stream = crate::common::raw::open_uni(&raw.connection, &header).await;
    drop(with_timeout(puller.recv()).await.unwrap());
    assert_eq!(stop_code(&stream).await, Some(7));
}

#[tokio::test]
async fn higher_priority_is_sent_first() {
    let server = Server::start().await;
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let puller = server.listener.puller("/x").unwrap();
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url_via(relay.addr(), "/x")))
        .await
        .unwrap();
    // Queue more than a congestion window while packets are dropped, so that the sender chooses the
    // order.
    relay.partition();
    let body = vec![0; 400 << 10];
    for (priority, topic) in [(0, "low"), (9, "high")] {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default().with_topic(topic)))
            .await
            .unwrap();
        transfer.set_priority(priority);
        with_timeout(transfer.write_all(&body)).await.unwrap();
        transfer.finish().unwrap();
    }
    relay.heal();
    let one = with_timeout(puller.recv()).await.unwrap();
    let two = with_timeout(puller.recv()).await.unwrap();
    let completion_time = async |transfer: weida::IncomingTransfer| {
        let topic = transfer.meta().topic.clone().unwrap();
        transfer.collect(1 << 20).await.unwrap();
        (topic, tokio::time::Instant::now())
    };
    let (one, two) = tokio::join!(
        with_timeout(completion_time(one)),
        with_timeout(completion_time(two))
    );
    let first = if one.1 <= two.1 { one.0 } else { two.0 };
    assert_eq!(first, "high");
}

#[tokio::test]
async fn lost_request_is_not_retried() {
    let server = RawServer::start("/x");
    let config = RuntimeConfig {
        reconnect: weida::ReconnectPolicy {
            initial: Duration::from_millis(10),
            ..weida::ReconnectPolicy::default()
        },
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(requester.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let lose = async {
        drop(with_timeout(connection.accept_bi()).await.unwrap());
        connection.close(0u32.into(), b"lost");
    };
    let (lost, ()) = tokio::join!(with_timeout(requester.request(b"once")), lose);
    assert!(matches!(
        lost.map(drop).unwrap_err(),
        Error::Indeterminate | Error::Canceled
    ));
    let reconnected = server.accept_with_hello().await;
    assert!(
        stays_pending(reconnected.accept_bi()).await,
        "not retried after the reconnect"
    );
}
