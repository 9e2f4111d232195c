//! Tests that floods leak no memory.
//!
//! Each flood runs in rounds, and another peer is served during every round. Memory after the last
//! round is compared with a baseline taken after the warm-up rounds.

use std::time::Duration;

use tokio::task::JoinSet;
use weida::{Binding, Identity, Listener, Publisher, Runtime, RuntimeConfig};
use weida_testkit::wait_until;

use super::memory::settled_allocations;
use crate::common::config::TestConfig as _;
use crate::common::hostile::fixture::{Case, Role, connect_with_capabilities};
use crate::common::hostile::raw::{
    DialOptions, Raw, assert_stopped, flow, loopback, socket, subscription, with_step_timeout,
};
use crate::common::hostile::relay::Relay;
use crate::common::hostile::test_our_runtime;

test_our_runtime! {
    datagram_flood_leaks_no_memory
}

/// Number of rounds before and after the baseline is taken.
const WARMUP_ROUNDS: usize = 4;
const MEASURED_ROUNDS: usize = 4;

/// Lower bound for the size of a QUIC connection's state.
const CONNECTION_BYTES: usize = 8 << 10;

/// Compares memory after the last round with memory after the warm-up.
struct LeakCheck {
    rounds_done: usize,
    baseline: usize,
    /// Minimum size of a leak from one round.
    min_leak_bytes: usize,
}

impl LeakCheck {
    /// Creates a check for rounds of `count` objects of at least `bytes` each.
    fn new(count: usize, bytes: usize) -> Self {
        Self {
            rounds_done: 0,
            baseline: 0,
            min_leak_bytes: count * bytes,
        }
    }

    async fn end_round(&mut self) {
        self.rounds_done += 1;
        if self.rounds_done == WARMUP_ROUNDS {
            self.baseline = settled_allocations().await;
        }
    }

    async fn assert_no_leak(&self) {
        assert_eq!(self.rounds_done, WARMUP_ROUNDS + MEASURED_ROUNDS);
        let leaked = settled_allocations().await.saturating_sub(self.baseline);
        assert!(
            leaked < self.min_leak_bytes,
            "{leaked} bytes leaked in {MEASURED_ROUNDS} rounds"
        );
    }
}

/// A server with a publisher at `/md`.
struct Server {
    binding: Binding,
    publisher: Publisher,
    _listener: Listener,
    _runtime: Runtime,
}

impl Server {
    async fn with(config: RuntimeConfig) -> Self {
        let runtime = Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let publisher = listener.publisher("/md").unwrap();
        let identity = Identity::generate().unwrap();
        let binding = listener.bind_quic(loopback(), identity).await.unwrap();
        Self {
            binding,
            publisher,
            _listener: listener,
            _runtime: runtime,
        }
    }

    /// Connects a well-behaved peer that subscribes to `mine`.
    async fn connect_other_peer(&self) -> Raw {
        let other_peer = Raw::dial(self.binding.local_addr()).await;
        other_peer
            .write_stream(&subscription(3, "/md", "mine"))
            .await;
        wait_until(|| self.publisher.filter_count() > 0).await;
        other_peer
    }

    async fn assert_serves(&self, other_peer: &Raw) {
        assert_eq!(self.publisher.publish("mine", "copy").unwrap(), 1);
        assert!(other_peer.read_stream().await.ends_with(b"copy"));
        other_peer.assert_open();
    }
}

/// Each round attempts twice as many connections as the limit allows.
#[tokio::test]
async fn connection_flood_leaks_no_memory() {
    const MAX_CONNECTIONS: usize = 16;
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with(RuntimeConfig {
        max_connections: MAX_CONNECTIONS,
        ..RuntimeConfig::for_test()
    })
    .await;
    let other_peer = server.connect_other_peer().await;
    let from = socket();
    let mut leak_check = LeakCheck::new(MAX_CONNECTIONS - 1, CONNECTION_BYTES);
    for _ in 0..WARMUP_ROUNDS + MEASURED_ROUNDS {
        let mut dials = JoinSet::new();
        for _ in 0..2 * MAX_CONNECTIONS {
            let dial = DialOptions {
                from: Some(from.clone()),
                ..DialOptions::default()
            };
            let addr = server.binding.local_addr();
            dials.spawn(async move { dial.dial(addr).await });
        }
        let results = with_step_timeout(dials.join_all()).await;
        let accepted: Vec<Raw> = results.into_iter().filter_map(Result::ok).collect();
        assert_eq!(
            accepted.len(),
            MAX_CONNECTIONS - 1,
            "one slot is used by the other peer"
        );
        server.assert_serves(&other_peer).await;
        for raw in &accepted {
            raw.connection.close(0_u32.into(), b"");
        }
        drop(accepted);
        // Wait for the draining period to end on both sides, which takes seconds.
        with_step_timeout(from.wait_idle()).await;
        wait_until(|| server.binding.connection_count() == 1).await;
        server.assert_serves(&other_peer).await;
        leak_check.end_round().await;
    }
    leak_check.assert_no_leak().await;
}

/// Each round ends when all of its stalled handshakes have timed out.
#[tokio::test]
async fn handshake_flood_leaks_no_memory() {
    const FLOOD: usize = 24;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut config = RuntimeConfig {
        // Accept every handshake without a Retry.
        retry_above_handshakes: usize::MAX,
        max_handshakes: FLOOD + 1,
        ..RuntimeConfig::for_test()
    };
    config.limits.idle_timeout = Duration::from_secs(1);
    let server = Server::with(config).await;
    let binding = &server.binding;
    let publisher = &server.publisher;
    let mut leak_check = LeakCheck::new(FLOOD, CONNECTION_BYTES);
    for round in 1..=WARMUP_ROUNDS + MEASURED_ROUNDS {
        // Use a new relay for each round, because it records packets.
        let relay = Relay::start(binding.local_addr()).await;
        let mut stalled = relay.stall_handshakes(FLOOD).await;
        // The other peer uses the last handshake slot.
        let other_peer = server.connect_other_peer().await;
        server.assert_serves(&other_peer).await;
        other_peer.connection.close(0_u32.into(), b"");
        stalled.shutdown().await;
        drop((relay, other_peer));
        let all = u64::try_from(round * FLOOD).unwrap();
        wait_until(|| binding.stats().handshakes_failed == all).await;
        wait_until(|| publisher.filter_count() == 0).await;
        leak_check.end_round().await;
    }
    leak_check.assert_no_leak().await;
    assert_eq!(binding.stats().refused_at_limit, 0);
}

/// Each connection holds the maximum number of filters of maximum length.
#[tokio::test]
async fn subscription_flood_leaks_no_memory() {
    const CONNECTIONS: usize = 12;
    const FILTERS: usize = 256;
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with(RuntimeConfig::for_test()).await;
    let binding = &server.binding;
    let publisher = &server.publisher;
    let other_peer = server.connect_other_peer().await;
    let from = socket();
    let mut leak_check = LeakCheck::new(CONNECTIONS * FILTERS, 256);
    for _ in 0..WARMUP_ROUNDS + MEASURED_ROUNDS {
        let mut greedy = Vec::new();
        for _ in 0..CONNECTIONS {
            let dial = DialOptions {
                from: Some(from.clone()),
                ..DialOptions::default()
            };
            let raw = dial.dial(binding.local_addr()).await.unwrap();
            let raw = raw.with_hello().await;
            for index in 0..FILTERS {
                // Distinct filters of 256 bytes.
                let filter = format!("{index:04}.{}", "x".repeat(251));
                raw.write_stream(&subscription(3, "/md", &filter)).await;
            }
            greedy.push(raw);
        }
        wait_until(|| publisher.filter_count() == 1 + CONNECTIONS * FILTERS).await;
        server.assert_serves(&other_peer).await;
        // One connection unsubscribes; the others just close.
        for index in 0..FILTERS {
            let filter = format!("{index:04}.{}", "x".repeat(251));
            greedy[0]
                .write_stream(&subscription(4, "/md", &filter))
                .await;
        }
        wait_until(|| publisher.filter_count() == 1 + (CONNECTIONS - 1) * FILTERS).await;
        for raw in &greedy {
            raw.connection.close(0_u32.into(), b"");
        }
        drop(greedy);
        wait_until(|| publisher.filter_count() == 1).await;
        leak_check.end_round().await;
    }
    leak_check.assert_no_leak().await;
    assert_eq!(publisher.subscriber_count(), 1);
    other_peer.assert_open();
}

async fn datagram_flood_leaks_no_memory(case: Case) {
    const FLOOD: usize = 4_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut fixture = connect_with_capabilities(case).await;
    let other_peer = fixture.connect_other_peer().await;
    fixture.assert_serves(&other_peer).await;
    let mut leak_check = LeakCheck::new(FLOOD, 1_000);
    let mut datagram = vec![0; 1_000];
    // A server accepts the flow and never reads it. A client rejects it.
    let stream = fixture.raw.open_uni(&flow(0)).await;
    if case.role == Role::Client {
        assert_stopped(&stream, 8).await;
    }
    for _ in 0..WARMUP_ROUNDS + MEASURED_ROUNDS {
        for index in 0..FLOOD {
            // The open flow's ID, an unknown ID and a long, unknown ID.
            datagram[0] = [0x00, 0x3F, 0xC0][index % 3];
            let sent = fixture
                .raw
                .connection
                .send_datagram(datagram.clone().into());
            assert_eq!(sent, Ok(()));
            if index % 64 == 0 {
                tokio::task::yield_now().await;
            }
            if index == FLOOD / 2 {
                fixture.assert_serves(&other_peer).await;
            }
        }
        fixture.assert_alive().await;
        leak_check.end_round().await;
    }
    leak_check.assert_no_leak().await;
}
