//! Tests of one-way transfers and their limits.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::time::Duration;

use weida::{Error, Incoming, Limits, OutgoingTransfer, Runtime, RuntimeConfig, TransferMeta};

use super::{connect_pusher, connect_requester};
use crate::common::{client, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport, trust};

on_every_transport! {
    pushes_arrive_once_with_their_metadata,
    large_push_arrives_intact,
    canceled_write_writes_nothing,
    writing_continues_after_a_canceled_chunk,
    canceled_transfer_fails_the_reader,
    rejected_transfer_does_not_affect_the_next,
    open_waits_at_the_stream_limit,
    full_queue_applies_backpressure,
    unread_subscription_events_apply_backpressure,
}

async fn pushes_arrive_once_with_their_metadata(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let meta = TransferMeta::default()
        .with_content_type("text/plain")
        .with_topic("a.b");
    pusher.send_with(meta, b"job-1").await.unwrap();
    let transfer = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().endpoint.as_deref(), Some("/jobs"));
    assert_eq!(transfer.meta().content_type.as_deref(), Some("text/plain"));
    assert_eq!(transfer.meta().topic.as_deref(), Some("a.b"));
    assert_eq!(with_timeout(transfer.collect(64)).await.unwrap(), b"job-1");

    const MESSAGES: u32 = 2000;
    let send = async {
        for n in 0..MESSAGES {
            with_timeout(pusher.send(&n.to_be_bytes())).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = vec![false; MESSAGES as usize];
        for _ in 0..MESSAGES {
            let body = with_timeout(puller.recv())
                .await
                .unwrap()
                .collect(4)
                .await
                .unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap()) as usize;
            assert!(!std::mem::replace(&mut seen[n], true), "{n} arrived twice");
        }
    };
    tokio::join!(send, receive);
    assert!(stays_pending(puller.recv()).await, "no duplicate arrives");
}

async fn large_push_arrives_intact(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let body: Vec<u8> = (0..5_000_000u32).map(|n| (n % 251) as u8).collect();
    let send = async {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let (first, rest) = body.split_at(1_000_001);
        with_timeout(transfer.write_chunk(first.to_vec()))
            .await
            .unwrap();
        with_timeout(transfer.write_all(rest)).await.unwrap();
        with_timeout(transfer.finish().unwrap().delivered())
            .await
            .unwrap();
    };
    let receive = async {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        let received = with_timeout(transfer.collect(10_000_000)).await.unwrap();
        assert!(received == body, "the payload is the one that was sent");
    };
    tokio::join!(send, receive);
}

/// Writes `body` once and returns the number of bytes written, or 0 if the write blocks.
async fn try_write(transfer: &mut OutgoingTransfer, body: &[u8]) -> usize {
    let write = tokio::io::AsyncWriteExt::write(transfer, body);
    let written = tokio::time::timeout(Duration::from_millis(50), write);
    written.await.map_or(0, Result::unwrap)
}

async fn canceled_write_writes_nothing(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    let mut expected = Vec::new();
    for n in 0..u8::MAX {
        let body = vec![n; 300_000];
        let written_len = try_write(&mut transfer, &body).await;
        expected.extend_from_slice(&body[..written_len]);
        if written_len == 0 {
            break;
        }
    }
    for body in [&b"another"[..], b"one more"] {
        let written_len = try_write(&mut transfer, body).await;
        expected.extend_from_slice(&body[..written_len]);
    }
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let send = async {
        with_timeout(transfer.write_all(b"the last")).await.unwrap();
        with_timeout(transfer.finish().unwrap().delivered())
            .await
            .unwrap();
    };
    let receive = async { with_timeout(incoming.collect(100_000_000)).await.unwrap() };
    let ((), received) = tokio::join!(send, receive);
    expected.extend_from_slice(b"the last");
    assert!(
        received == expected,
        "received {} bytes, sent {}",
        received.len(),
        expected.len()
    );
}

/// A canceled `write_chunk` may have been written in part. Later writes must not corrupt the
/// framing.
async fn writing_continues_after_a_canceled_chunk(transport: Transport) {
    const CHUNK: usize = 30_000_000;
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    assert!(stays_pending(transfer.write_chunk(vec![0; CHUNK])).await);
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    // A misplaced 0x01 would be read as FIN on a Unix socket.
    let send = async {
        transfer.write_all(&vec![1; CHUNK + 1_000_000]).await?;
        transfer.finish()?.delivered().await
    };
    let receive = async {
        let mut received = Vec::new();
        loop {
            match with_timeout(incoming.read_chunk(usize::MAX)).await {
                Ok(Some(bytes)) => received.extend_from_slice(&bytes),
                Ok(None) => return received,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let (sent, received) = tokio::join!(send, receive);
    sent.unwrap();
    let zeros = received.iter().take_while(|byte| **byte == 0).count();
    assert!(zeros < CHUNK, "the first write was canceled");
    assert!(received[zeros..].iter().all(|byte| *byte == 1));
    assert_eq!(received.len() - zeros, CHUNK + 1_000_000);
}

async fn canceled_transfer_fails_the_reader(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    for body in [0, 1, 4096, 200_000] {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        transfer.write_all(&vec![7; body]).await.unwrap();
        let mut incoming = with_timeout(puller.recv()).await.unwrap();
        transfer.cancel();
        let error = with_timeout(async {
            loop {
                match incoming.read_chunk(1 << 20).await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("a canceled payload of {body} bytes ended normally"),
                    Err(error) => break error,
                }
            }
        })
        .await;
        assert!(matches!(error, Error::Canceled), "{body}: {error}");
        // Later reads fail as well.
        assert!(incoming.read_chunk(1).await.is_err());
    }
    assert_eq!(pusher.peer_count(), 1);
}

async fn rejected_transfer_does_not_affect_the_next(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let big = vec![1; 600_000];
    let (sent, ()) = tokio::join!(with_timeout(pusher.send(&big)), async {
        let mut transfer = with_timeout(puller.recv()).await.unwrap();
        let error = with_timeout(transfer.read_capped(10)).await.unwrap_err();
        assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    });
    drop(sent);
    let (sent, ()) = tokio::join!(with_timeout(pusher.send(&big)), async {
        drop(with_timeout(puller.recv()).await.unwrap());
    });
    drop(sent);
    with_timeout(pusher.send(b"next")).await.unwrap();
    let next = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(next.collect(8)).await.unwrap(), b"next");
}

/// A canceled `open` leaks no credit, and a completed stream frees one.
async fn open_waits_at_the_stream_limit(transport: Transport) {
    let limits = Limits {
        max_local_streams: 2,
        max_concurrent_uni_streams: 2,
        ..Limits::default()
    };
    let config = RuntimeConfig {
        limits,
        ..test_config()
    };
    let fixture = Fixture::with_config(transport, config.clone()).await;
    let runtime = Runtime::new(config).unwrap();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    for round in 0..3 {
        let mut open = Vec::new();
        for _ in 0..2 {
            let transfer = with_timeout(pusher.open(TransferMeta::default()))
                .await
                .unwrap();
            open.push(transfer);
        }
        assert!(stays_pending(pusher.open(TransferMeta::default())).await);
        let first = open.remove(0);
        with_timeout(first.finish().unwrap().delivered())
            .await
            .unwrap();
        let incoming = with_timeout(puller.recv()).await.unwrap();
        assert!(with_timeout(incoming.collect(1)).await.unwrap().is_empty());
        let third = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        open.push(third);
        for transfer in open {
            transfer.finish().unwrap();
            with_timeout(puller.recv())
                .await
                .unwrap()
                .collect(1)
                .await
                .unwrap();
        }
        assert_eq!(pusher.peer_count(), 1, "round {round}");
    }
}

async fn full_queue_applies_backpressure(transport: Transport) {
    let config = RuntimeConfig {
        endpoint_queue: 2,
        ..test_config()
    };
    let fixture = Fixture::with_config(transport, config).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let mut requests: Vec<_> = (0..8).map(|_| Box::pin(requester.request(b"?"))).collect();
    let any_reply = futures_util::future::select_all(&mut requests);
    assert!(
        stays_pending(any_reply).await,
        "no request has been accepted yet"
    );
    let serve = async {
        for _ in 0..8 {
            let incoming = with_timeout(replier.accept()).await.unwrap();
            let reply = incoming.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        }
    };
    let (replies, ()) = tokio::join!(
        with_timeout(futures_util::future::join_all(requests)),
        serve
    );
    assert!(replies.iter().all(Result::is_ok));
}

/// The stream limit bounds the memory used by subscription churn while the acceptor is not read.
async fn unread_subscription_events_apply_backpressure(transport: Transport) {
    const STREAM_LIMIT: usize = 4;
    let config = RuntimeConfig {
        endpoint_queue: 1,
        limits: Limits {
            max_local_streams: STREAM_LIMIT,
            max_concurrent_uni_streams: STREAM_LIMIT as u32,
            max_parked_reverse: 1,
            ..Limits::default()
        },
        ..test_config()
    };
    let fixture = Fixture::with_config(transport, config.clone()).await;
    let acceptor = fixture.listener.acceptor("/x").unwrap();
    let runtime = Runtime::new(config).unwrap();
    let subscriber = runtime.subscriber(trust());
    with_timeout(subscriber.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let toggle_subscription = async |is_subscribed: bool| {
        if is_subscribed {
            subscriber.unsubscribe("a").await.unwrap()
        } else {
            subscriber.subscribe("a").await.unwrap()
        }
    };
    let mut written = 0;
    while written < 50 && !stays_pending(toggle_subscription(written % 2 == 1)).await {
        written += 1;
    }
    // One event is queued, and the others keep their streams open.
    assert!(
        written <= 1 + STREAM_LIMIT,
        "{written} changes were sent without blocking"
    );
    let mut subscribed = 0;
    for _ in 0..written {
        match with_timeout(acceptor.accept()).await.unwrap() {
            Incoming::Subscribed(_) => subscribed += 1,
            Incoming::Unsubscribed { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(subscribed >= written / 2, "{subscribed} of {written}");
    assert_eq!(subscriber.peer_count(), 1);
    // Reading unblocks the subscriber.
    let more = async {
        for n in written + 1..written + 21 {
            toggle_subscription(n % 2 == 1).await;
        }
    };
    let read = async {
        loop {
            acceptor.accept().await.unwrap();
        }
    };
    with_timeout(async {
        tokio::select! {
            () = more => {}
            () = read => {}
        }
    })
    .await;
}
