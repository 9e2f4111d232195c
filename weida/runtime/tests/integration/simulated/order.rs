//! Tests of the order in which the messages of a plain peer are received.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use weida::{Incoming, Limits, Pusher, RuntimeConfig, TransferMeta, Trust};

use super::fixture::{Fixture, unreliable_link, with_timeout};

async fn connect(fixture: &Fixture, limits: Limits) -> Pusher {
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    let url = fixture.url("/push");
    with_timeout(pusher.connect(&url)).await.unwrap();
    pusher
}

fn topic(name: &str) -> TransferMeta {
    TransferMeta::default().with_topic(name)
}

#[tokio::test(start_paused = true)]
async fn each_topic_keeps_its_order_despite_loss_and_mixed_sizes() {
    for seed in 0..3 {
        let fixture = Fixture::start(seed).await;
        let puller = fixture.listener().puller("/push").unwrap();
        let pusher = connect(&fixture, Limits::default()).await;
        fixture.net.set_link(unreliable_link());
        let send = async {
            for number in 0..200_u8 {
                let metas = [TransferMeta::default(), topic("a"), topic("b")];
                let meta = metas[usize::from(number % 3)].clone();
                let body = vec![number; if number % 2 == 0 { 5000 } else { 1 }];
                pusher.send_with(meta, &body).await.unwrap();
            }
        };
        let receive = async {
            let mut latest = HashMap::new();
            for _ in 0..200 {
                let message = with_timeout(puller.recv_message(5000)).await.unwrap();
                let number = message.payload()[0];
                let previous = latest.insert(message.meta().topic.clone(), number);
                assert!(previous < Some(number), "{number} after {previous:?}");
            }
        };
        tokio::join!(send, receive);
    }
}

/// A queue receives through an acceptor.
#[tokio::test(start_paused = true)]
async fn full_acceptor_keeps_the_order() {
    let fixture = Fixture::start(1).await;
    let acceptor = fixture.listener().acceptor("/push").unwrap();
    let pusher = connect(&fixture, Limits::default()).await;
    fixture.net.set_link(unreliable_link());
    for number in 0..600_u16 {
        pusher.send(&number.to_be_bytes()).await.unwrap();
    }
    sleep(Duration::from_secs(3)).await;
    for number in 0..600_u16 {
        let Incoming::Stream(transfer) = with_timeout(acceptor.accept()).await.unwrap() else {
            panic!("expected a stream");
        };
        assert_eq!(transfer.collect(2).await.unwrap(), number.to_be_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_message_holds_up_only_its_topic_until_it_ends_or_stalls() {
    for is_finished in [true, false] {
        let fixture = Fixture::start(2).await;
        let puller = fixture.listener().puller("/push").unwrap();
        let pusher = connect(&fixture, Limits::default()).await;
        let next = async || {
            let message = with_timeout(puller.recv_message(64)).await.unwrap();
            message.payload().to_vec()
        };
        let mut large = pusher.open(topic("slow")).await.unwrap();
        large.write_all(b"large").await.unwrap();
        // These are more than a peer may have in the reader.
        for number in 0..200 {
            pusher.send_with(topic("slow"), &[number]).await.unwrap();
        }
        pusher.send_with(topic("alarm"), b"alarm").await.unwrap();
        assert_eq!(next().await, b"alarm");
        let start = Instant::now();
        if is_finished {
            large.finish().unwrap();
            assert_eq!(next().await, b"large");
        }
        for number in 0..200 {
            assert_eq!(next().await, [number]);
        }
        assert_eq!(start.elapsed() < Duration::from_secs(29), is_finished);
    }
}

/// The later messages wait unread, and could use up the window that the first one needs.
#[tokio::test(start_paused = true)]
async fn concurrent_sends_beyond_the_flow_control_window_all_arrive() {
    let limits = Limits {
        stream_receive_window: 16 << 10,
        connection_receive_window: 64 << 10,
        ..Limits::default()
    };
    for bytes in [10_000, 40_000] {
        let fixture = Fixture::with_limits(3, limits.clone()).await;
        let puller = fixture.listener().puller("/push").unwrap();
        let pusher = connect(&fixture, limits.clone()).await;
        let body = vec![7; bytes];
        let send = join_all((0..30).map(|_| pusher.send(&body)));
        let receive = async {
            for _ in 0..30 {
                with_timeout(puller.recv_message(100_000)).await.unwrap();
            }
        };
        let (sent, ()) = tokio::join!(send, receive);
        assert!(sent.iter().all(Result::is_ok), "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_one_peer_does_not_stop_another() {
    /// More than a `FairQueue` takes before it is full.
    const BACKLOG: u32 = 33_000;

    let limits = Limits {
        max_concurrent_uni_streams: 2 * BACKLOG,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(4, limits).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let greedy = connect(&fixture, Limits::default()).await;
    let other = connect(&fixture, Limits::default()).await;
    let send = async {
        // These use all the reads of their peer.
        let mut unfinished = Vec::new();
        for number in 0..16 {
            let meta = topic(&number.to_string());
            unfinished.push(greedy.open(meta).await.unwrap());
        }
        for _ in 0..BACKLOG {
            greedy.send(b"greedy").await.unwrap();
        }
        sleep(Duration::from_secs(5)).await;
        other.send(b"other").await.unwrap();
        unfinished
    };
    let (_unfinished, first) = tokio::join!(send, with_timeout(puller.recv_message(64)));
    assert_eq!(first.unwrap().payload(), b"other");
}

/// Reading a transfer returns its stream credit, so only this bound stops the sender.
#[tokio::test(start_paused = true)]
async fn transfers_behind_an_unfinished_one_are_read_ahead_within_bounds() {
    const STREAMS: u32 = 100;
    const MAX_BYTES: usize = 64;
    for (bytes, max_read_ahead) in [(0, 256), (MAX_BYTES, 4)] {
        let limits = Limits {
            max_concurrent_uni_streams: STREAMS,
            ..Limits::default()
        };
        let fixture = Fixture::with_limits(4, limits).await;
        let puller = fixture.listener().puller("/push").unwrap();
        let pusher = connect(&fixture, Limits::default()).await;
        let mut unfinished = pusher.open(topic("a")).await.unwrap();
        unfinished.write_all(b"first").await.unwrap();
        let mut sent = 0;
        let flood = async {
            while sent < 10 * STREAMS {
                let mut transfer = pusher.open(topic("a")).await.unwrap();
                transfer.write_all(&[7; MAX_BYTES][..bytes]).await.unwrap();
                drop(transfer.finish().unwrap());
                sent += 1;
            }
        };
        tokio::select! {
            () = flood => {}
            _ = puller.recv_message(MAX_BYTES) => panic!("a message overtook the first"),
            () = sleep(Duration::from_secs(20)) => {}
        }
        assert!(sent > STREAMS / 2, "{sent}");
        assert!(sent <= STREAMS + max_read_ahead, "{sent} of {bytes} bytes");
    }
}
