//! One publisher, many subscribers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{Length, Run, Target};

use super::pair::Pair;
use super::{MAX_BODY_BYTES, imp};
use crate::limit::{PUBLISHES_ON_THE_WAY, load};
use crate::plan::Over;

struct Publishing {
    publisher: imp::Publisher,
    width: u64,
    published: u64,
    received: Arc<AtomicU64>,
}

impl Target for Publishing {
    type Error = String;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), String> {
        while self.published * self.width - self.received.load(Ordering::Relaxed)
            >= PUBLISHES_ON_THE_WAY * self.width
        {
            tokio::task::yield_now().await;
        }
        self.published += 1;
        self.publisher
            .publish("bench.topic", payload.clone())
            .map_err(|error| error.to_string())?;
        match self.publisher.dropped() {
            0 => Ok(()),
            dropped => Err(format!(
                "{dropped} copies dropped although every subscriber keeps up"
            )),
        }
    }
}

/// Publishes to `width` subscribers that all keep up.
pub(crate) async fn fan_out(length: Length, body_bytes: usize, width: usize) -> Run {
    let pair = Pair::new(Over::Quic).await;
    let publisher = pair.listener.publisher("/bench").unwrap();
    let received = Arc::new(AtomicU64::new(0));
    let mut receiving = JoinSet::new();
    let mut runtimes = Vec::new();
    for _ in 0..width {
        // A runtime each: subscribers of one runtime and address would share a connection.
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
            || publisher.filter_count() == width,
            Duration::from_secs(10)
        )
        .await,
        "timed out waiting for the subscriptions"
    );
    let mut publishing = Some(Publishing {
        publisher,
        width: width as u64,
        published: 0,
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| publishing.take().unwrap())
        .await;
    receiving.shutdown().await;
    // Together: each of them waits for its connection to drain.
    let mut ending = JoinSet::new();
    for runtime in runtimes {
        ending.spawn(async move { runtime.shutdown().await });
    }
    ending.join_all().await;
    pair.close().await;
    run
}
