//! Tests of push/pull and its flow control.

use std::time::Duration;

use weida::{Error, Limits, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{Server, client, stays_pending, test_config, with_timeout, write_until_error};

#[tokio::test]
async fn pushed_body_arrives_once_with_its_metadata() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    let meta = TransferMeta::default()
        .with_content_type("text/plain")
        .with_content_len(5)
        .with_topic("a.b")
        .with_extension(
            64,
            &weida::ExtensionValue::Item(weida::ExtensionItem::Uint(3)),
        )
        .unwrap();
    pusher.send_with(meta, b"job-1").await.unwrap();
    let transfer = with_timeout(puller.recv()).await.unwrap();
    let meta = transfer.meta();
    assert_eq!(meta.endpoint.as_deref(), Some("/jobs"));
    assert_eq!(meta.content_type.as_deref(), Some("text/plain"));
    assert_eq!(meta.content_len, Some(5));
    assert_eq!(meta.topic.as_deref(), Some("a.b"));
    assert_eq!(
        meta.extension(64).and_then(|value| value.as_uint()),
        Some(3)
    );
    assert_eq!(meta.extension(65), None);
    assert_eq!(meta.peer, None, "an anonymous client has no identity");
    assert_eq!(meta.trace, None, "no trace context is generated");
    assert_eq!(with_timeout(transfer.collect(64)).await.unwrap(), b"job-1");
    assert!(stays_pending(puller.recv()).await, "no duplicate arrives");
}

#[tokio::test]
async fn pushes_are_distributed_round_robin() {
    let one = Server::start().await;
    let two = Server::start().await;
    let a = one.listener.puller("/jobs").unwrap();
    let b = two.listener.puller("/jobs").unwrap();
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&one.url("/jobs")))
        .await
        .unwrap();
    with_timeout(pusher.connect(&two.url("/jobs")))
        .await
        .unwrap();
    assert_eq!(pusher.peer_count(), 2);
    for n in 0..8u8 {
        pusher.send(&[n]).await.unwrap();
    }
    for puller in [&a, &b] {
        for _ in 0..4 {
            with_timeout(puller.recv()).await.unwrap();
        }
        assert!(stays_pending(puller.recv()).await);
    }
}

fn config_with_stream_limit(uni: u32) -> RuntimeConfig {
    RuntimeConfig {
        limits: Limits {
            max_concurrent_uni_streams: uni,
            ..Limits::default()
        },
        endpoint_queue: 8,
        ..test_config()
    }
}

/// A queued transfer still occupies its stream. Only reading it to the end returns the credit.
#[tokio::test]
async fn stream_limit_bounds_unread_messages() {
    // The HELLO stream's credit is returned as soon as it has been read.
    let server = Server::with_config(config_with_stream_limit(2)).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    for n in 0..2u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    let mut third = Box::pin(pusher.open(TransferMeta::default()));
    assert!(
        stays_pending(&mut third).await,
        "the stream limit is reached"
    );
    let first = with_timeout(puller.recv()).await.unwrap();
    assert!(
        stays_pending(&mut third).await,
        "receiving without reading returns no credit"
    );
    with_timeout(first.collect(16)).await.unwrap();
    with_timeout(third).await.unwrap();
}

#[tokio::test]
async fn canceled_open_leaks_no_stream_credit() {
    let server = Server::with_config(config_with_stream_limit(2)).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    for n in 0..2u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    for _ in 0..5 {
        assert!(stays_pending(pusher.open(TransferMeta::default())).await);
    }
    for _ in 0..2 {
        with_timeout(with_timeout(puller.recv()).await.unwrap().collect(16))
            .await
            .unwrap();
    }
    for n in 0..2u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    for _ in 0..2 {
        with_timeout(puller.recv()).await.unwrap();
    }
}

/// Unread 32 KiB payloads stall once they fill the 256 KiB connection window. Reading unblocks the
/// sender.
#[tokio::test]
async fn unread_streams_share_the_connection_window() {
    let _clock = SteppedClock::start();
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            connection_receive_window: 256 << 10,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    let body = vec![7; 32 << 10];
    let push_one = async || {
        let mut transfer = pusher.open(TransferMeta::default()).await?;
        transfer.write_all(&body).await?;
        transfer.finish()?.delivered().await
    };
    let mut stalled = None;
    for n in 1..=12 {
        let mut sending = Box::pin(push_one());
        let limit = Duration::from_millis(500);
        match tokio::time::timeout(limit, &mut sending).await {
            Ok(receipt) => receipt.unwrap(),
            Err(_) => {
                stalled = Some((n, sending));
                break;
            }
        }
    }
    let (n, sending) = stalled.expect("the connection window blocks the sender");
    assert!((7..=9).contains(&n), "stalled at stream {n}");
    let read = async {
        for _ in 0..2 {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            assert_eq!(
                with_timeout(transfer.collect(64 << 10)).await.unwrap(),
                body
            );
        }
    };
    let (receipt, ()) = tokio::join!(with_timeout(sending), read);
    receipt.unwrap();
}

/// The header also counts against the stream window.
#[tokio::test]
async fn payload_of_window_size_waits_for_the_reader() {
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    let body = vec![1; 64 << 10];
    let send = async {
        transfer.write_all(&body).await?;
        transfer.finish()?.delivered().await
    };
    let mut send = Box::pin(send);
    assert!(
        stays_pending(&mut send).await,
        "the payload has not been read yet"
    );
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let (receipt, read) =
        tokio::join!(with_timeout(send), with_timeout(incoming.collect(64 << 10)));
    receipt.unwrap();
    assert_eq!(read.unwrap(), body);
}

/// Each path has its own connection.
#[tokio::test]
async fn stalled_path_does_not_block_another() {
    let server = Server::start().await;
    let runtime = client();
    let (stalled, _never_read) = server.push_pull(&runtime, "/stalled").await;
    let (active, puller) = server.push_pull(&runtime, "/lively").await;
    // Fill the path's connection window with unread payload.
    let body = vec![0; 1 << 20];
    let fill = async || {
        let mut transfer = stalled.open(TransferMeta::default()).await.unwrap();
        transfer.write_all(&body).await.unwrap();
        std::future::pending::<()>().await;
    };
    let mut filling: Vec<_> = (0..18).map(|_| Box::pin(fill())).collect();
    for transfer in &mut filling {
        let limit = Duration::from_millis(50);
        assert!(tokio::time::timeout(limit, transfer).await.is_err());
    }
    for n in 0..100u8 {
        with_timeout(active.send(&[n])).await.unwrap();
        with_timeout(with_timeout(puller.recv()).await.unwrap().collect(1))
            .await
            .unwrap();
    }
}

/// A small push may succeed before the rejection arrives.
#[tokio::test]
async fn large_push_to_a_wrong_path_always_fails() {
    let server = Server::start().await;
    let _replier = server.listener.replier("/rep").unwrap();
    let _publisher = server.listener.publisher("/pub").unwrap();
    let runtime = client();
    for (path, expected) in [
        ("/nope", Error::UnknownEndpoint),
        ("/rep", Error::Unsupported),
        ("/pub", Error::Unsupported),
    ] {
        let pusher = runtime.pusher(Trust::by_address());
        with_timeout(pusher.connect(&server.url(path)))
            .await
            .unwrap();
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let body = vec![0; 2 << 20];
        let outcome = match with_timeout(transfer.write_all(&body)).await {
            Ok(()) => with_timeout(transfer.finish().unwrap().delivered()).await,
            Err(error) => Err(error),
        };
        assert_eq!(outcome.unwrap_err().to_string(), expected.to_string());
        pusher.send(b"small").await.unwrap();
        assert_eq!(
            pusher.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

#[tokio::test]
async fn path_is_matched_byte_for_byte() {
    let server = Server::start().await;
    let _a = server.listener.replier("/a").unwrap();
    let runtime = client();
    for path in ["/a/", "/a/b", "/A", "/a%20"] {
        let requester = runtime.requester(Trust::by_address());
        with_timeout(requester.connect(&server.url(path)))
            .await
            .unwrap();
        let error = with_timeout(requester.request(b"")).await.unwrap_err();
        assert!(matches!(error, Error::UnknownEndpoint), "{path}: {error}");
    }
}

#[tokio::test]
async fn shared_publisher_admits_one_receiver_beside_it() {
    let server = Server::start().await;
    let listener = &server.listener;
    let is_registered = |result: Result<(), Error>| matches!(result, Err(Error::AlreadyRegistered));
    let publisher = listener.shared_publisher("/x").unwrap();
    drop(listener.acceptor("/x").unwrap());
    assert!(is_registered(listener.publisher("/x").map(drop)));
    assert!(is_registered(listener.shared_publisher("/x").map(drop)));
    let puller = listener.puller("/x").unwrap();
    drop(publisher);
    assert!(is_registered(listener.puller("/x").map(drop)));
    let publisher = listener.shared_publisher("/x").unwrap();
    drop((puller, publisher));
    let _publisher = listener.publisher("/x").unwrap();
    assert!(is_registered(listener.shared_publisher("/x").map(drop)));
}

#[tokio::test]
async fn replaced_endpoint_leaves_the_path_to_its_successor() {
    let server = Server::start().await;
    let listener = &server.listener;
    let is_taken = || matches!(listener.replier("/x"), Err(Error::AlreadyRegistered));
    let replaced = listener.acceptor("/x").unwrap();
    listener.allow_replacement("/x");
    let successor = listener.puller("/x").unwrap();
    assert!(is_taken());
    drop(replaced);
    assert!(is_taken());
    drop(successor);
    assert!(!is_taken());
}

#[tokio::test]
async fn path_has_one_endpoint_at_a_time() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let is_registered = |result: Result<(), Error>| matches!(result, Err(Error::AlreadyRegistered));
    assert!(is_registered(server.listener.puller("/x").map(drop)));
    assert!(is_registered(server.listener.replier("/x").map(drop)));
    assert!(is_registered(server.listener.publisher("/x").map(drop)));
    assert!(is_registered(server.listener.acceptor("/x").map(drop)));
    drop(replier);
    assert!(server.listener.puller("/x").is_ok());
    for bad in ["", "x", "/a\u{1}"] {
        let result = server.listener.puller(bad).map(drop);
        assert!(matches!(result, Err(Error::InvalidEndpointPath)), "{bad:?}");
    }
}

#[tokio::test]
async fn dropped_puller_rejects_transfers_as_unknown_endpoint() {
    let config = RuntimeConfig {
        endpoint_queue: 1,
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut transfers = Vec::new();
    for _ in 0..3 {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        transfer.write_all(b"head").await.unwrap();
        transfers.push(transfer);
    }
    // One transfer is queued and the others wait for space.
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(puller);
    for mut transfer in transfers {
        let error = write_until_error(&mut transfer).await;
        assert!(matches!(error, Error::UnknownEndpoint), "{error}");
    }
    wait_until(|| pusher.peer_count() == 1).await;
}
