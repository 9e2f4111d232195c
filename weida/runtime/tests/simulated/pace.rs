//! What senders wait for: receipts, and readers that are slow.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida::{RuntimeConfig, TransferMeta, Trust};

use super::world::{World, soon};

/// How long a hundred pushes take when each waits for the receipt of the last.
async fn one_by_one(prompt_receipts: bool) -> Duration {
    let world = World::start(1).await;
    let _puller = world.listener().puller("/push").unwrap();
    let (runtime, _) = world.client_with(RuntimeConfig {
        prompt_receipts,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&world.url("/push"))).await.unwrap();
    let began = Instant::now();
    for _ in 0..100 {
        let transfer = soon(pusher.open(TransferMeta::default())).await.unwrap();
        soon(transfer.finish().unwrap().delivered()).await.unwrap();
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn tx_3_a_prompt_receipt_waits_for_no_second_packet() {
    let (prompt, usual) = (one_by_one(true).await, one_by_one(false).await);
    assert!(prompt * 5 < usual, "{prompt:?} and {usual:?}");
}

/// More than the queue holds, and more than is read ahead.
#[tokio::test(start_paused = true)]
async fn fc_4_what_waits_for_a_reader_has_no_task_and_keeps_its_turn() {
    let world = World::start(2).await;
    let puller = world.listener().puller("/push").unwrap();
    let (runtime, _) = world.client();
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&world.url("/push"))).await.unwrap();
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let before = tasks();
    let body = |number: u16| number.to_be_bytes().repeat(250);
    for number in 0..1000 {
        soon(pusher.send(&body(number))).await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    assert!(tasks() <= before, "{} after {before}", tasks());
    for number in 0..1000 {
        let transfer = soon(puller.recv()).await.unwrap();
        assert_eq!(soon(transfer.collect(500)).await.unwrap(), body(number));
    }
}

/// Senders connect, get their receipts and disconnect, while the queue of 256 is full.
#[tokio::test(start_paused = true)]
async fn transfers_of_disconnected_senders_wait_for_their_reader() {
    let world = World::start(3).await;
    let puller = world.listener().puller("/push").unwrap();
    for pushes in [256].into_iter().chain([2; 100]) {
        let (runtime, _) = world.client();
        let pusher = runtime.pusher(Trust::by_address());
        soon(pusher.connect(&world.url("/push"))).await.unwrap();
        for _ in 0..pushes {
            soon(pusher.send(b"job")).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        soon(runtime.shutdown()).await;
    }
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(world.runtime().given_up_arrivals(), 0);
    for _ in 0..256 + 2 * 100 {
        let transfer = soon(puller.recv()).await.unwrap();
        assert_eq!(soon(transfer.collect(3)).await.unwrap(), b"job");
    }
}
