//! Connections that come and go without a pause leave nothing of ours behind.
//!
//! What is counted is what the process has allocated and not freed. Resident
//! memory would tell of the allocator, which keeps what it was given back
//! (`docs/runtime/tuning.md`). `[weida 16: INV-3]`
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;

use std::alloc::System;
use std::time::Duration;

use common::{Server, client, eventually, soon};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use weida::{ClientTls, Identity, Limits, Runtime, RuntimeConfig, Trust};

#[global_allocator]
static COUNTED: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The count is of the whole process, and so is a test's turn.
static TURN: Mutex<()> = Mutex::const_new(());

const DIALS: usize = 10;
const ROUNDS: usize = 6;

/// What is allocated and not freed, in this process.
#[derive(Clone, Copy, Debug)]
struct Live {
    objects: usize,
    bytes: usize,
}

impl Live {
    fn now() -> Self {
        let stats = COUNTED.stats();
        Self {
            objects: stats.allocations - stats.deallocations,
            bytes: stats.bytes_allocated - stats.bytes_deallocated,
        }
    }

    /// What is left once it has not fallen for a while: QUIC forgets a
    /// connection some round trips after its end. Taken too early it is too
    /// much, and asks for less.
    async fn settled() -> Self {
        let mut least = Self::now();
        let mut unchanged = 0;
        while unchanged < 20 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let now = Self::now();
            if now.objects < least.objects {
                (least, unchanged) = (now, 0);
            } else {
                unchanged += 1;
            }
        }
        least
    }

    /// Less than one object for two dials, and less than a socket: tables keep
    /// the largest size they had, which varies with how many overlapped.
    fn is_no_more_than(self, warm: Self) -> bool {
        self.objects < warm.objects + DIALS * ROUNDS && self.bytes < warm.bytes + (1 << 20)
    }
}

/// A puller at `/jobs` that reads whatever comes.
async fn serving(config: RuntimeConfig) -> (Server, JoinSet<()>) {
    let server = Server::with(config).await;
    let puller = server.listener.puller("/jobs").unwrap();
    let mut reading = JoinSet::new();
    reading.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            // A runtime that goes right behind its message may cut it off; a panic here
            // would be counted, with the names it looks up.
            if let Ok(body) = transfer.collect(8).await {
                assert_eq!(body, b"one");
            }
        }
    });
    (server, reading)
}

/// As many dials at once, each with one message, none of them shared.
async fn round(server: &Server, runtime: impl Fn() -> Runtime) {
    let mut dials = JoinSet::new();
    for _ in 0..DIALS {
        let (runtime, url) = (runtime(), server.url("/jobs"));
        dials.spawn(async move {
            // Another identity is another connection.
            let tls = ClientTls::new(Trust::by_address());
            let pusher = runtime.pusher(tls.with_identity(Identity::generate().unwrap()));
            pusher.connect(&url).await.unwrap();
            pusher.send(b"one").await.unwrap();
        });
    }
    soon(dials.join_all()).await;
}

/// Rounds without a pause, until QUIC has forgotten them all; then twice as
/// many of them leave no more than the first.
async fn rounds(server: &Server, runtime: impl Fn() -> Runtime) {
    let all = || async {
        for _ in 0..ROUNDS {
            round(server, &runtime).await;
        }
        eventually(|| server.binding.connection_count() == 0).await;
    };
    all().await;
    let warm = Live::settled().await;
    all().await;
    all().await;
    eventually(|| Live::now().is_no_more_than(warm)).await;
}

/// Each dial has a runtime of its own, with its own socket.
#[tokio::test(flavor = "multi_thread")]
async fn inv_3_runtimes_that_come_and_go_leave_nothing() {
    let _turn = TURN.lock().await;
    let (server, _reading) = serving(RuntimeConfig::default()).await;
    rounds(&server, client).await;
}

/// Each dial is a connection of one runtime, which keeps those that nobody uses
/// for `idle_timeout`.
#[tokio::test(flavor = "multi_thread")]
async fn inv_3_connections_that_come_and_go_leave_nothing() {
    let _turn = TURN.lock().await;
    let config = || RuntimeConfig {
        limits: Limits {
            idle_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_millis(500),
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let (server, _reading) = serving(config()).await;
    let runtime = Runtime::new(config()).unwrap();
    rounds(&server, || runtime.clone()).await;
}
