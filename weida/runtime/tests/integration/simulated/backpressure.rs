//! Tests of receipt latency and of backpressure from slow readers.
//! `docs/internals/wire-protocol.md#dispatch` defines receipts.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida::{RuntimeConfig, TransferMeta, Trust};

use super::fixture::{Fixture, with_timeout};

/// Returns the duration of 100 pushes that each wait for their receipt.
async fn sequential_push_time(prompt_receipts: bool) -> Duration {
    let fixture = Fixture::start(1).await;
    let _puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        prompt_receipts,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/push")))
        .await
        .unwrap();
    let started = Instant::now();
    for _ in 0..100 {
        let transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        with_timeout(transfer.finish().unwrap().delivered())
            .await
            .unwrap();
    }
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn prompt_receipts_avoid_the_ack_delay() {
    let prompt = sequential_push_time(true).await;
    let default = sequential_push_time(false).await;
    assert!(prompt * 5 < default, "{prompt:?} and {default:?}");
}

/// Sends more messages than the puller's queue holds, so that the rest wait in their streams.
#[tokio::test(start_paused = true)]
async fn waiting_transfers_spawn_no_tasks_and_keep_their_order() {
    let fixture = Fixture::start(2).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/push")))
        .await
        .unwrap();
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let before = tasks();
    let body = |number: u16| number.to_be_bytes().repeat(250);
    for number in 0..1000 {
        with_timeout(pusher.send(&body(number))).await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    assert!(tasks() <= before, "{} after {before}", tasks());
    for number in 0..1000 {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(
            with_timeout(transfer.collect(500)).await.unwrap(),
            body(number)
        );
    }
}

/// The first sender fills the puller's queue of 256. Then 100 more senders connect, get their
/// receipts and disconnect.
#[tokio::test(start_paused = true)]
async fn transfers_of_disconnected_senders_wait_for_their_reader() {
    let fixture = Fixture::start(3).await;
    let puller = fixture.listener().puller("/push").unwrap();
    for pushes in [256].into_iter().chain([2; 100]) {
        let (runtime, _) = fixture.client();
        let pusher = runtime.pusher(Trust::by_address());
        with_timeout(pusher.connect(&fixture.url("/push")))
            .await
            .unwrap();
        for _ in 0..pushes {
            with_timeout(pusher.send(b"job")).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        with_timeout(runtime.close_now()).await;
    }
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(fixture.runtime().given_up_arrivals(), 0);
    for _ in 0..256 + 2 * 100 {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(with_timeout(transfer.collect(3)).await.unwrap(), b"job");
    }
}
