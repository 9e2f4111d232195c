//! Sockets under a flood of messages.

use std::time::Duration;

use weida_zmq::{Context, Error, PullSocket, PushSocket};

use crate::support::with_timeout;

/// zeromq/pyzmq#1085, #1203: the receiver misses no wakeup under load from four senders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_misses_no_wakeup_under_load() {
    let per_sender = if std::env::var_os("WEIDA_LONG").is_some() {
        250_000
    } else {
        25_000
    };
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        senders.spawn(async move {
            for _ in 0..per_sender {
                push.send("x").await.unwrap();
            }
            push.close_within(Duration::MAX).await
        });
    }
    for _ in 0..4 * per_sender {
        with_timeout(pull.recv()).await.unwrap();
    }
    while let Some(closed) = with_timeout(senders.join_next()).await {
        assert_eq!(closed.unwrap().discarded, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_under_load_is_prompt() {
    for round in 0..20 {
        let context = Context::new();
        let pull = PullSocket::new(&context).unwrap();
        let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
        let mut senders = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let push = PushSocket::new(&context).unwrap();
            push.connect(&endpoint).unwrap();
            senders.spawn(async move { while push.send("x").await.is_ok() {} });
        }
        if round % 2 == 0 {
            with_timeout(pull.recv()).await.unwrap();
        }
        let start = tokio::time::Instant::now();
        with_timeout(context.shutdown(Duration::from_millis(100))).await;
        assert!(start.elapsed() < Duration::from_secs(2));
        while let Some(result) = with_timeout(senders.join_next()).await {
            result.unwrap();
        }
        assert_eq!(pull.recv().await, Err(Error::Terminated));
    }
}
