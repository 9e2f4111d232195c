//! The fan-out baseline on raw QUIC: one stream per message and connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::quic::{QuicListener, STREAMS, endpoint};
use super::{MAX_PUBLISHES_IN_FLIGHT, load};
use crate::harness::{BenchResult, BoxError};

struct PublishTarget {
    connections: Vec<quinn::Connection>,
    published: u64,
    received: Arc<AtomicU64>,
}

impl Target for PublishTarget {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        let width = self.connections.len() as u64;
        while self.published * width - self.received.load(Ordering::Relaxed)
            >= MAX_PUBLISHES_IN_FLIGHT * width
        {
            tokio::task::yield_now().await;
        }
        self.published += 1;
        for connection in &self.connections {
            let mut send = connection.open_uni().await?;
            send.write_chunk(payload.clone()).await?;
            send.finish()?;
        }
        Ok(())
    }
}

/// Measures sending to `width` connections, paced by the readers.
pub(crate) async fn fan_out(length: RunLength, body_bytes: usize, width: usize) -> RunResult {
    let listener = QuicListener::new(STREAMS);
    let received = Arc::new(AtomicU64::new(0));
    let mut receiving = JoinSet::new();
    let mut client_endpoints = Vec::new();
    let mut connections = Vec::new();
    for _ in 0..width {
        // Use one socket per subscriber, as separate processes would.
        let from = endpoint(None);
        let (client, server) = listener.connect_from(&from).await;
        client_endpoints.push(from);
        connections.push(server);
        let counted = received.clone();
        receiving.spawn(async move {
            while let Ok(mut recv) = client.accept_uni().await {
                recv.read_to_end(1 << 20).await.unwrap();
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let mut publishing = Some(PublishTarget {
        connections: connections.clone(),
        published: 0,
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| publishing.take().unwrap())
        .await;
    receiving.shutdown().await;
    for connection in connections {
        connection.close(0u32.into(), b"");
    }
    listener.endpoint.wait_idle().await;
    for endpoint in client_endpoints {
        endpoint.wait_idle().await;
    }
    run
}
