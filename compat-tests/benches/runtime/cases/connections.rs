//! Measures connection setup time and idle connections.

use std::time::Duration;

use tokio::time::Instant;

use super::imp;
use super::pair::RuntimePair;
use crate::baseline::median_micros;
use crate::plan::Transport;

/// Returns the median time in microseconds for a new runtime to connect, including the HELLO
/// exchange.
pub(crate) async fn connect(window: Duration) -> f64 {
    let pair = RuntimePair::new(Transport::Quic).await;
    let url = pair.url("/bench");
    let mut samples = Vec::new();
    let started = Instant::now();
    while started.elapsed() < window {
        let runtime = imp::Runtime::new(imp::RuntimeConfig::default()).unwrap();
        let pusher = runtime.pusher(imp::Trust::by_address());
        let start = Instant::now();
        pusher.connect(&url).await.unwrap();
        samples.push(start.elapsed());
        drop(pusher);
        runtime.shutdown().await;
    }
    pair.close().await;
    median_micros(samples)
}

/// Both ends of a set of idle connections.
pub(crate) struct IdleConnections {
    pair: RuntimePair,
    pushers: Vec<imp::Pusher>,
}

/// Adds `count` idle connections from one client, each to its own path.
pub(crate) async fn idle(existing: Option<IdleConnections>, count: usize) -> IdleConnections {
    let mut idle = match existing {
        Some(idle) => idle,
        None => IdleConnections {
            pair: RuntimePair::new(Transport::Quic).await,
            pushers: Vec::new(),
        },
    };
    for _ in 0..count {
        let pusher = idle.pair.client.pusher(imp::Trust::by_address());
        let url = idle.pair.url(&format!("/bench/{}", idle.pushers.len()));
        pusher.connect(&url).await.unwrap();
        idle.pushers.push(pusher);
    }
    idle
}
