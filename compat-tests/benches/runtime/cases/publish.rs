//! The fan-out case: one publisher and many subscribers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::pair::RuntimePair;
use super::{MAX_BODY_BYTES, imp};
use crate::baseline::{MAX_PUBLISHES_IN_FLIGHT, load};
use crate::harness::{BenchResult, BoxError};
use crate::plan::Transport;

struct PublishTarget {
    publisher: imp::Publisher,
    subscribers: u64,
    published: u64,
    received: Arc<AtomicU64>,
}

impl Target for PublishTarget {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        while self.published * self.subscribers - self.received.load(Ordering::Relaxed)
            >= MAX_PUBLISHES_IN_FLIGHT * self.subscribers
        {
            tokio::task::yield_now().await;
        }
        self.published += 1;
        self.publisher.publish("bench.topic", payload.clone())?;
        match self.publisher.dropped() {
            0 => Ok(()),
            dropped => {
                Err(format!("{dropped} copies dropped although every subscriber keeps up").into())
            }
        }
    }
}

/// Measures publishing to `width` subscribers, paced so that none is dropped.
pub(crate) async fn fan_out(length: RunLength, body_bytes: usize, subscribers: usize) -> RunResult {
    let pair = RuntimePair::new(Transport::Quic).await;
    let publisher = pair.listener.publisher("/bench").unwrap();
    let received = Arc::new(AtomicU64::new(0));
    let mut receiving = JoinSet::new();
    let mut runtimes = Vec::new();
    for _ in 0..subscribers {
        // Use one runtime per subscriber, because subscribers in one runtime would share a
        // connection.
        let runtime = imp::Runtime::new(imp::RuntimeConfig::default()).unwrap();
        let subscriber = runtime.subscriber(imp::Trust::by_address());
        subscriber.subscribe("").await.unwrap();
        subscriber.connect(&pair.url("/bench")).await.unwrap();
        runtimes.push(runtime);
        let counted = received.clone();
        receiving.spawn(async move {
            while let Ok(transfer) = subscriber.recv().await {
                transfer.collect(MAX_BODY_BYTES).await.unwrap();
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    assert!(
        weida_testkit::eventually(
            || publisher.filter_count() == subscribers,
            Duration::from_secs(10)
        )
        .await,
        "timed out waiting for the subscriptions"
    );
    let mut publishing = Some(PublishTarget {
        publisher,
        subscribers: subscribers as u64,
        published: 0,
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| publishing.take().unwrap())
        .await;
    receiving.shutdown().await;
    // Shut down concurrently, because each runtime waits for its connection to drain.
    let mut shutdowns = JoinSet::new();
    for runtime in runtimes {
        shutdowns.spawn(async move { runtime.shutdown().await });
    }
    shutdowns.join_all().await;
    pair.close().await;
    run
}
