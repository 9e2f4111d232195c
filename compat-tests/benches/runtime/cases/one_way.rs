//! The push and stream throughput cases of the runtime benchmark.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::pair::RuntimePair;
use super::{MAX_BODY_BYTES, imp};
use crate::baseline::{STREAM_CHUNK_BYTES, STREAM_WRITES, load, max_in_flight};
use crate::plan::Transport;

struct PushTarget {
    pusher: imp::Pusher,
    sent: u64,
    max_in_flight: u64,
    received: Arc<AtomicU64>,
}

impl Target for PushTarget {
    type Error = imp::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), imp::Error> {
        while self.sent - self.received.load(Ordering::Relaxed) >= self.max_in_flight {
            tokio::task::yield_now().await;
        }
        self.sent += 1;
        self.pusher.send(payload).await
    }
}

/// Measures pushes, paced by the puller.
pub(crate) async fn push(length: RunLength, transport: Transport, body_bytes: usize) -> RunResult {
    let pair = RuntimePair::new(transport).await;
    let puller = pair.listener.puller("/bench").unwrap();
    let received = Arc::new(AtomicU64::new(0));
    let counted = received.clone();
    let mut receiving = JoinSet::new();
    receiving.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            transfer.collect(MAX_BODY_BYTES).await.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let pusher = pair.client.pusher(imp::Trust::by_address());
    pusher.connect(&pair.url("/bench")).await.unwrap();
    let mut pushing = Some(PushTarget {
        pusher,
        sent: 0,
        max_in_flight: max_in_flight(transport),
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| pushing.take().unwrap())
        .await;
    receiving.shutdown().await;
    pair.close().await;
    run
}

struct StreamTarget {
    transfer: imp::OutgoingTransfer,
}

impl Target for StreamTarget {
    type Error = imp::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), imp::Error> {
        self.transfer.write_all(payload).await
    }
}

/// Measures writes into a single transfer.
pub(crate) async fn stream(length: RunLength, full_length: bool) -> RunResult {
    let pair = RuntimePair::new(Transport::Quic).await;
    let puller = pair.listener.puller("/bench").unwrap();
    let pusher = pair.client.pusher(imp::Trust::by_address());
    pusher.connect(&pair.url("/bench")).await.unwrap();
    let mut receiving = JoinSet::new();
    receiving.spawn(async move {
        use tokio::io::AsyncReadExt;
        let mut transfer = puller.recv().await.unwrap();
        let mut buffer = vec![0; STREAM_CHUNK_BYTES];
        while let Ok(1..) = transfer.read(&mut buffer).await {}
    });
    let transfer = pusher.open(imp::TransferMeta::default()).await.unwrap();
    let mut streaming = Some(StreamTarget { transfer });
    let mut load = load(length, STREAM_CHUNK_BYTES, 1);
    if full_length {
        load.length = RunLength::Operations(STREAM_WRITES);
    }
    let run = load.run(|_| streaming.take().unwrap()).await;
    receiving.shutdown().await;
    drop(pusher);
    pair.close().await;
    run
}
