//! Tests that connection churn leaks no memory.
//!
//! The tests count live allocations rather than resident memory, because the allocator retains
//! freed memory (see `docs/guides/runtime/limits.md#tuning`).

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::task::JoinSet;
use weida::{ClientTls, Identity, Limits, Runtime, RuntimeConfig, Trust};
use weida_testkit::{TIMEOUT, eventually, wait_until};

use crate::common::{Server, with_timeout};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const CONNECTIONS_PER_ROUND: usize = 10;
const ROUNDS: usize = 6;

/// The live allocations of this process.
#[derive(Clone, Copy, Debug)]
struct LiveAllocations {
    objects: usize,
    bytes: usize,
}

impl LiveAllocations {
    fn now() -> Self {
        let stats = ALLOCATOR.stats();
        Self {
            objects: stats.allocations - stats.deallocations,
            bytes: stats.bytes_allocated - stats.bytes_deallocated,
        }
    }

    /// Returns the counts once they have stopped falling. QUIC frees a connection a few round trips
    /// after it closes; sampling too early only makes the test more lenient.
    async fn settled() -> Self {
        let mut least = Self::now();
        let mut unchanged = 0;
        while unchanged < 20 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let now = Self::now();
            if now.objects < least.objects {
                least = now;
                unchanged = 0;
            } else {
                unchanged += 1;
            }
        }
        least
    }

    /// Returns `true` if this exceeds `baseline` by less than 1 MiB and by less than one allocation
    /// per two measured connections. The slack is needed because hash tables keep their peak
    /// capacity, which varies between runs.
    fn is_close_to(self, baseline: Self) -> bool {
        self.objects < baseline.objects + CONNECTIONS_PER_ROUND * ROUNDS
            && self.bytes < baseline.bytes + (1 << 20)
    }
}

/// Starts a server with a puller at `/jobs` that reads every message.
async fn start_server(config: RuntimeConfig) -> (Server, JoinSet<()>) {
    let server = Server::with_config(config).await;
    let puller = server.listener.puller("/jobs").unwrap();
    let mut reading = JoinSet::new();
    reading.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            // A client that shuts down may truncate its message. Do not panic, because the
            // backtrace would allocate.
            if let Ok(body) = transfer.collect(8).await {
                assert_eq!(body, b"one");
            }
        }
    });
    (server, reading)
}

/// Opens `connections` connections concurrently and sends one message on each.
async fn run_round(server: &Server, connections: usize, runtime: impl Fn() -> Runtime) {
    let mut dials = JoinSet::new();
    for _ in 0..connections {
        let runtime = runtime();
        let url = server.url("/jobs");
        dials.spawn(async move {
            // A distinct identity prevents connection reuse.
            let tls = ClientTls::new(Trust::by_address());
            let pusher = runtime.pusher(tls.with_identity(Identity::generate().unwrap()));
            pusher.connect(&url).await.unwrap();
            pusher.send(b"one").await.unwrap();
        });
    }
    with_timeout(dials.join_all()).await;
}

/// Asserts that two batches of rounds leave no more allocations than a warm-up batch.
async fn assert_no_leak(server: &Server, runtime: impl Fn() -> Runtime) {
    let run_batch = || async {
        for _ in 0..ROUNDS {
            run_round(server, CONNECTIONS_PER_ROUND, &runtime).await;
        }
        wait_until(|| server.binding.connection_count() == 0).await;
        // A binding frees the tasks of closed connections when it accepts the next one. How many
        // are left from the last rounds depends on timing.
        run_round(server, 1, &runtime).await;
        wait_until(|| server.binding.connection_count() == 0).await;
    };
    run_batch().await;
    let baseline = LiveAllocations::settled().await;
    run_batch().await;
    run_batch().await;
    let is_back = eventually(|| LiveAllocations::now().is_close_to(baseline), TIMEOUT).await;
    assert!(is_back, "{:?} after {baseline:?}", LiveAllocations::now());
}

/// Each connection has its own runtime and socket.
#[tokio::test(flavor = "multi_thread")]
async fn runtime_churn_leaks_no_memory() {
    if !weida_testkit::in_own_process() {
        return;
    }
    // If a client's close is lost, the server keeps the connection until the idle timeout.
    let config = RuntimeConfig {
        limits: Limits {
            idle_timeout: Duration::from_secs(10),
            keep_alive: Duration::from_secs(3),
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let (server, _reading) = start_server(config).await;
    assert_no_leak(&server, || Runtime::new(RuntimeConfig::default()).unwrap()).await;
}

/// All connections share one runtime, which keeps unused ones for `idle_timeout`.
#[tokio::test(flavor = "multi_thread")]
async fn connection_churn_leaks_no_memory() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let config = || RuntimeConfig {
        limits: Limits {
            idle_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_millis(500),
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let (server, _reading) = start_server(config()).await;
    let runtime = Runtime::new(config()).unwrap();
    assert_no_leak(&server, || runtime.clone()).await;
}
