//! A backlog on a line of 64 kbit/s.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida::{RuntimeConfig, SimLink, Trust};

use super::fixture::Fixture;

#[tokio::test(start_paused = true)]
async fn earlier_transfers_finish_first_and_a_small_one_overtakes() {
    const COUNT: usize = 40;
    const SIZE: usize = 10_000;

    let fixture = Fixture::start(1).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client_with(RuntimeConfig::default());
    let pusher = runtime.pusher(Trust::by_address());
    fixture.net.set_link(SimLink {
        latency: Duration::from_millis(150),
        bytes_per_second: Some(8000),
        queue_bytes: 16_000,
        mtu: 1500,
        ..SimLink::default()
    });
    pusher.connect(&fixture.url("/push")).await.unwrap();
    let start = Instant::now();
    let send = async {
        for _ in 0..COUNT {
            pusher.send(&[0; SIZE]).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        pusher.send(b"alarm").await.unwrap();
    };
    let receive = async {
        let mut reads = JoinSet::new();
        while let Ok(transfer) = tokio::time::timeout(Duration::from_secs(60), puller.recv()).await
        {
            let transfer = transfer.unwrap();
            reads.spawn(async move {
                (
                    transfer.collect(SIZE).await.unwrap().len(),
                    start.elapsed().as_secs(),
                )
            });
        }
        reads.join_all().await
    };
    let both = async { tokio::join!(send, receive).1 };
    let arrivals = tokio::time::timeout(Duration::from_secs(600), both)
        .await
        .unwrap();
    assert_eq!(arrivals.len(), COUNT + 1, "{arrivals:?}");
    // The line needs 50 s for all of them.
    let early = Vec::from_iter(arrivals.iter().filter(|(_, seconds)| *seconds < 20));
    assert!(early.len() >= COUNT / 4, "{arrivals:?}");
    assert!(early.iter().any(|(size, _)| *size < SIZE), "{arrivals:?}");
}
