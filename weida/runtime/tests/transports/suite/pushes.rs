//! One-way transfers, and what bounds them.

use std::time::Duration;

use weida::{Error, Incoming, Limits, OutgoingTransfer, Runtime, RuntimeConfig, TransferMeta};

use super::{pusher, requester};
use crate::world::{Via, World, client, on_every_transport, soon, stays_pending, terms};

on_every_transport! {
    tr_1_pushes_arrive_once_with_their_metadata,
    tr_1_a_large_push_is_whole,
    tx_2_a_write_that_was_given_up_took_nothing,
    tx_2_a_chunk_that_was_given_up_is_gone_on_with,
    tr_2_tx_4_a_reset_is_never_an_end,
    tx_11_tx_12_a_refused_rest_hurts_nobody,
    fc_6_an_open_waits_at_the_budget,
    fc_4_a_full_queue_makes_senders_wait,
    fc_4_inv_14_events_nobody_reads_make_their_sender_wait,
}

async fn tr_1_pushes_arrive_once_with_their_metadata(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    let meta = TransferMeta::default()
        .with_content_type("text/plain")
        .with_topic("a.b");
    pusher.send_with(meta, b"job-1").await.unwrap();
    let transfer = soon(puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().endpoint.as_deref(), Some("/jobs"));
    assert_eq!(transfer.meta().content_type.as_deref(), Some("text/plain"));
    assert_eq!(transfer.meta().topic.as_deref(), Some("a.b"));
    assert_eq!(soon(transfer.collect(64)).await.unwrap(), b"job-1");

    const MESSAGES: u32 = 2000;
    let send = async {
        for n in 0..MESSAGES {
            soon(pusher.send(&n.to_be_bytes())).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = vec![false; MESSAGES as usize];
        for _ in 0..MESSAGES {
            let body = soon(puller.recv()).await.unwrap().collect(4).await.unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap()) as usize;
            assert!(!std::mem::replace(&mut seen[n], true), "{n} arrived twice");
        }
    };
    tokio::join!(send, receive);
    assert!(stays_pending(puller.recv()).await, "no duplicate arrives");
}

async fn tr_1_a_large_push_is_whole(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    let body: Vec<u8> = (0..5_000_000u32).map(|n| (n % 251) as u8).collect();
    let send = async {
        let mut transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
        let (first, rest) = body.split_at(1_000_001);
        soon(transfer.write_chunk(first.to_vec())).await.unwrap();
        soon(transfer.write_all(rest)).await.unwrap();
        soon(transfer.finish().unwrap().delivered()).await.unwrap();
    };
    let receive = async {
        let transfer = soon(puller.recv()).await.unwrap();
        let got = soon(transfer.collect(10_000_000)).await.unwrap();
        assert!(got == body, "the payload is the one that was sent");
    };
    tokio::join!(send, receive);
}

/// One write of `body` unless it has to wait; what it took.
async fn some(transfer: &mut OutgoingTransfer, body: &[u8]) -> usize {
    let write = tokio::io::AsyncWriteExt::write(transfer, body);
    let written = tokio::time::timeout(Duration::from_millis(50), write);
    written.await.map_or(0, Result::unwrap)
}

/// Dropping a write that waits loses none of what is written next, whatever
/// that is, and repeats none.
async fn tx_2_a_write_that_was_given_up_took_nothing(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    let mut transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
    let mut said = Vec::new();
    for n in 0..u8::MAX {
        let body = vec![n; 300_000];
        let taken = some(&mut transfer, &body).await;
        said.extend_from_slice(&body[..taken]);
        if taken == 0 {
            break;
        }
    }
    for body in [&b"another"[..], b"one more"] {
        let taken = some(&mut transfer, body).await;
        said.extend_from_slice(&body[..taken]);
    }
    let arrived = soon(puller.recv()).await.unwrap();
    let send = async {
        soon(transfer.write_all(b"the last")).await.unwrap();
        soon(transfer.finish().unwrap().delivered()).await.unwrap();
    };
    let receive = async { soon(arrived.collect(100_000_000)).await.unwrap() };
    let ((), got) = tokio::join!(send, receive);
    said.extend_from_slice(b"the last");
    assert!(
        got == said,
        "received {} bytes, sent {}",
        got.len(),
        said.len()
    );
}

/// A chunk whose write was dropped may be there in part, and what is written
/// after it is behind that: nothing of the transport comes between them.
async fn tx_2_a_chunk_that_was_given_up_is_gone_on_with(via: Via) {
    const CHUNK: usize = 30_000_000;
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    let mut transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
    assert!(stays_pending(transfer.write_chunk(vec![0; CHUNK])).await);
    let mut arrived = soon(puller.recv()).await.unwrap();
    // Ones, which a socket would take for the end of a payload.
    let send = async {
        transfer.write_all(&vec![1; CHUNK + 1_000_000]).await?;
        transfer.finish()?.delivered().await
    };
    let receive = async {
        let mut got = Vec::new();
        loop {
            match soon(arrived.read_chunk(usize::MAX)).await {
                Ok(Some(bytes)) => got.extend_from_slice(&bytes),
                Ok(None) => return got,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let (sent, got) = tokio::join!(send, receive);
    sent.unwrap();
    let zeros = got.iter().take_while(|byte| **byte == 0).count();
    assert!(zeros < CHUNK, "the first write was canceled");
    assert!(got[zeros..].iter().all(|byte| *byte == 1));
    assert_eq!(got.len() - zeros, CHUNK + 1_000_000);
}

async fn tr_2_tx_4_a_reset_is_never_an_end(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    for body in [0, 1, 4096, 200_000] {
        let mut transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
        transfer.write_all(&vec![7; body]).await.unwrap();
        let mut arrived = soon(puller.recv()).await.unwrap();
        transfer.cancel();
        let error = soon(async {
            loop {
                match arrived.read_chunk(1 << 20).await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("a canceled payload of {body} bytes ended normally"),
                    Err(error) => break error,
                }
            }
        })
        .await;
        assert!(matches!(error, Error::Canceled), "{body}: {error}");
        // And it stays so.
        assert!(arrived.read_chunk(1).await.is_err());
    }
    assert_eq!(pusher.peer_count(), 1);
}

async fn tx_11_tx_12_a_refused_rest_hurts_nobody(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    let big = vec![1; 600_000];
    let (sent, ()) = tokio::join!(soon(pusher.send(&big)), async {
        let mut transfer = soon(puller.recv()).await.unwrap();
        let error = soon(transfer.read_capped(10)).await.unwrap_err();
        assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    });
    drop(sent);
    let (sent, ()) = tokio::join!(soon(pusher.send(&big)), async {
        drop(soon(puller.recv()).await.unwrap());
    });
    drop(sent);
    soon(pusher.send(b"next")).await.unwrap();
    let next = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(next.collect(8)).await.unwrap(), b"next");
}

/// FC-2, FC-5, INV-9: the next open waits, a dropped wait leaks nothing, and a
/// stream that is done makes room.
async fn fc_6_an_open_waits_at_the_budget(via: Via) {
    let limits = Limits {
        max_local_streams: 2,
        max_concurrent_uni_streams: 2,
        ..Limits::default()
    };
    let config = RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    };
    let world = World::with(via, config.clone()).await;
    let runtime = Runtime::new(config).unwrap();
    let (pusher, puller) = pusher(&world, &runtime, "/jobs").await;
    for round in 0..3 {
        let mut open = Vec::new();
        for _ in 0..2 {
            let transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
            open.push(transfer);
        }
        assert!(stays_pending(pusher.open(TransferMeta::default())).await);
        let first = open.remove(0);
        soon(first.finish().unwrap().delivered()).await.unwrap();
        let arrived = soon(puller.recv()).await.unwrap();
        assert!(soon(arrived.collect(1)).await.unwrap().is_empty());
        let third = soon(pusher.open(TransferMeta::default())).await.unwrap();
        open.push(third);
        for transfer in open {
            transfer.finish().unwrap();
            soon(puller.recv()).await.unwrap().collect(1).await.unwrap();
        }
        assert_eq!(pusher.peer_count(), 1, "round {round}");
    }
}

async fn fc_4_a_full_queue_makes_senders_wait(via: Via) {
    let config = RuntimeConfig {
        endpoint_queue: 2,
        ..RuntimeConfig::default()
    };
    let world = World::with(via, config).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let mut asking: Vec<_> = (0..8).map(|_| Box::pin(requester.request(b"?"))).collect();
    for request in &mut asking {
        assert!(
            stays_pending(request).await,
            "no request has been accepted yet"
        );
    }
    let serve = async {
        for _ in 0..8 {
            let incoming = soon(replier.accept()).await.unwrap();
            let reply = incoming.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        }
    };
    let (answers, ()) = tokio::join!(soon(futures_util::future::join_all(asking)), serve);
    assert!(answers.iter().all(Result::is_ok));
}

/// Nothing but the stream budget stands between a subscriber that changes its mind
/// all the time and the memory of an acceptor that reads nothing.
async fn fc_4_inv_14_events_nobody_reads_make_their_sender_wait(via: Via) {
    const BUDGET: usize = 4;
    let config = RuntimeConfig {
        endpoint_queue: 1,
        limits: Limits {
            max_local_streams: BUDGET,
            max_concurrent_uni_streams: BUDGET as u32,
            max_parked_reverse: 1,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let world = World::with(via, config.clone()).await;
    let acceptor = world.listener.acceptor("/x").unwrap();
    let runtime = Runtime::new(config).unwrap();
    let subscriber = runtime.subscriber(terms());
    soon(subscriber.connect(&world.url("/x"))).await.unwrap();
    let change = async |held: bool| match held {
        false => subscriber.subscribe("a").await.unwrap(),
        true => subscriber.unsubscribe("a").await.unwrap(),
    };
    let mut written = 0;
    while written < 50 && !stays_pending(change(written % 2 == 1)).await {
        written += 1;
    }
    // One is queued, and the streams of the others are open.
    assert!(written <= 1 + BUDGET, "{written} were taken");
    let mut subscribed = 0;
    for _ in 0..written {
        match soon(acceptor.accept()).await.unwrap() {
            Incoming::Subscribed(_) => subscribed += 1,
            Incoming::Unsubscribed { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(subscribed >= written / 2, "{subscribed} of {written}");
    assert_eq!(subscriber.peer_count(), 1);
    // And it goes on.
    let more = async {
        for n in written + 1..written + 21 {
            change(n % 2 == 1).await;
        }
    };
    let read = async {
        loop {
            acceptor.accept().await.unwrap();
        }
    };
    soon(async {
        tokio::select! {
            () = more => {}
            () = read => {}
        }
    })
    .await;
}
