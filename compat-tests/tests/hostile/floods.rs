//! What floods leave behind: nothing. Each is run in rounds; others are served
//! in the middle of every one of them, and after the last one memory is where
//! it was after the first few, which fill the tables.
//! `[weida 16: INV-3, INV-4, INV-14, INV-15]`

use std::time::Duration;

use tokio::task::JoinSet;
use weida::{Binding, Identity, Listener, Publisher, Runtime, RuntimeConfig};

use crate::frames::{capable, flow};
use crate::memory::settled;
use crate::ours;
use crate::raw::{Dial, Raw, eventually, loopback, socket, soon, stopped, subscription};
use crate::relay::Relay;
use crate::world::{Case, Role};

ours! {
    inv_14_a_flood_of_datagrams_leaves_nothing
}

/// Rounds before the baseline is taken, and after.
const WARM: usize = 4;
const MEASURED: usize = 4;

/// A connection of QUIC is several times as large.
const CONNECTION_BYTES: usize = 8 << 10;

/// Memory after the warm rounds and after the last one.
struct Rounds {
    done: usize,
    baseline: usize,
    /// What one round would leave at the very least if it left anything.
    left_bytes: usize,
}

impl Rounds {
    /// Of `things` each, that are at least `bytes` in memory.
    fn of(things: usize, bytes: usize) -> Self {
        Self {
            done: 0,
            baseline: 0,
            left_bytes: things * bytes,
        }
    }

    async fn next(&mut self) {
        self.done += 1;
        if self.done == WARM {
            self.baseline = settled().await;
        }
    }

    async fn end(&self) {
        assert_eq!(self.done, WARM + MEASURED);
        let left = settled().await.saturating_sub(self.baseline);
        assert!(left < self.left_bytes, "{left} of {MEASURED} rounds");
    }
}

/// A binding with a publisher at `/md`.
struct Serving {
    binding: Binding,
    publisher: Publisher,
    _listener: Listener,
    _runtime: Runtime,
}

impl Serving {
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

    /// Somebody who does no harm, subscribed to `mine` and nothing else.
    async fn modest(&self) -> Raw {
        let modest = Raw::dial(self.binding.local_addr()).await;
        modest.say(&subscription(3, "/md", "mine")).await;
        eventually(|| self.publisher.filter_count() > 0).await;
        modest
    }

    async fn serves(&self, modest: &Raw) {
        assert_eq!(self.publisher.publish("mine", "copy").unwrap(), 1);
        assert!(modest.hears().await.ends_with(b"copy"));
        modest.is_open();
    }
}

/// Connections up to the cap and as many that are refused, all at once.
#[tokio::test]
async fn inv_3_a_flood_of_connections_leaves_nothing() {
    const CAP: usize = 16;
    if !weida_testkit::in_own_process() {
        return;
    }
    let serving = Serving::with(RuntimeConfig {
        max_connections: CAP,
        ..RuntimeConfig::default()
    })
    .await;
    let modest = serving.modest().await;
    let from = socket();
    let mut rounds = Rounds::of(CAP - 1, CONNECTION_BYTES);
    for _ in 0..WARM + MEASURED {
        let mut dials = JoinSet::new();
        for _ in 0..2 * CAP {
            let dial = Dial {
                from: Some(from.clone()),
                ..Dial::default()
            };
            let addr = serving.binding.local_addr();
            dials.spawn(async move { dial.dial(addr).await });
        }
        let dialled = soon(dials.join_all()).await;
        let inside: Vec<Raw> = dialled.into_iter().filter_map(Result::ok).collect();
        assert_eq!(inside.len(), CAP - 1, "one slot is used by the other peer");
        serving.serves(&modest).await;
        for raw in &inside {
            raw.connection.close(0_u32.into(), b"");
        }
        drop(inside);
        // Their places are free, and as many get in again; first QUIC forgets
        // those that are over, at both ends, which takes it seconds.
        soon(from.wait_idle()).await;
        eventually(|| serving.binding.connection_count() == 1).await;
        serving.serves(&modest).await;
        rounds.next().await;
    }
    rounds.end().await;
}

/// Handshakes that begin and never go on; each round ends when the binding has
/// given all of them up.
#[tokio::test]
async fn inv_3_a_flood_of_handshakes_leaves_nothing() {
    const FLOOD: usize = 24;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut config = RuntimeConfig {
        // Every one of them is taken on, none is asked to come again.
        retry_above_handshakes: usize::MAX,
        max_handshakes: FLOOD + 1,
        ..RuntimeConfig::default()
    };
    config.limits.idle_timeout = Duration::from_secs(1);
    let serving = Serving::with(config).await;
    let (binding, publisher) = (&serving.binding, &serving.publisher);
    let mut rounds = Rounds::of(FLOOD, CONNECTION_BYTES);
    for round in 1..=WARM + MEASURED {
        // One relay a round: it keeps what it saw.
        let relay = Relay::toward(binding.local_addr()).await;
        let mut begun = relay.begin(FLOOD).await;
        // In the one place that is left.
        let modest = serving.modest().await;
        serving.serves(&modest).await;
        modest.connection.close(0_u32.into(), b"");
        begun.shutdown().await;
        drop((relay, modest));
        let all = u64::try_from(round * FLOOD).unwrap();
        eventually(|| binding.stats().handshakes_failed == all).await;
        eventually(|| publisher.filter_count() == 0).await;
        rounds.next().await;
    }
    rounds.end().await;
    assert_eq!(binding.stats().refused_at_a_cap, 0);
}

/// As many filters as a connection may hold, each as long as one may be, on
/// many connections.
#[tokio::test]
async fn inv_4_a_flood_of_filters_leaves_nothing() {
    const CONNECTIONS: usize = 12;
    const FILTERS: usize = 256;
    if !weida_testkit::in_own_process() {
        return;
    }
    let serving = Serving::with(RuntimeConfig::default()).await;
    let (binding, publisher) = (&serving.binding, &serving.publisher);
    let modest = serving.modest().await;
    let from = socket();
    let mut rounds = Rounds::of(CONNECTIONS * FILTERS, 256);
    for _ in 0..WARM + MEASURED {
        let mut greedy = Vec::new();
        for _ in 0..CONNECTIONS {
            let dial = Dial {
                from: Some(from.clone()),
                ..Dial::default()
            };
            let raw = dial.dial(binding.local_addr()).await.unwrap();
            let raw = raw.greeted().await;
            for at in 0..FILTERS {
                // 256 bytes of topic, none of them a prefix of another.
                let filter = format!("{at:04}.{}", "x".repeat(251));
                raw.say(&subscription(3, "/md", &filter)).await;
            }
            greedy.push(raw);
        }
        eventually(|| publisher.filter_count() == 1 + CONNECTIONS * FILTERS).await;
        serving.serves(&modest).await;
        // Some withdraw what they hold, the others just leave.
        for at in 0..FILTERS {
            let filter = format!("{at:04}.{}", "x".repeat(251));
            greedy[0].say(&subscription(4, "/md", &filter)).await;
        }
        eventually(|| publisher.filter_count() == 1 + (CONNECTIONS - 1) * FILTERS).await;
        for raw in &greedy {
            raw.connection.close(0_u32.into(), b"");
        }
        drop(greedy);
        eventually(|| publisher.filter_count() == 1).await;
        rounds.next().await;
    }
    rounds.end().await;
    assert_eq!(publisher.subscriber_count(), 1);
    modest.is_open();
}

/// Datagrams of a flow that nobody reads, of none, and cut short.
async fn inv_14_a_flood_of_datagrams_leaves_nothing(case: Case) {
    const FLOOD: usize = 4_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut world = capable(case).await;
    let neighbour = world.neighbour().await;
    world.serves(&neighbour).await;
    let mut rounds = Rounds::of(FLOOD, 1_000);
    let mut unread = vec![0; 1_000];
    // Accepted where a path takes one, and never read; refused elsewhere.
    let stream = world.raw.uni(&flow(0)).await;
    if case.role == Role::Client {
        stopped(&stream, 8).await;
    }
    for _ in 0..WARM + MEASURED {
        for at in 0..FLOOD {
            // Of the flow, of one that does not exist, and of no flow at all.
            unread[0] = [0x00, 0x3F, 0xC0][at % 3];
            let sent = world.raw.connection.send_datagram(unread.clone().into());
            assert_eq!(sent, Ok(()));
            if at % 64 == 0 {
                tokio::task::yield_now().await;
            }
            if at == FLOOD / 2 {
                world.serves(&neighbour).await;
            }
        }
        world.survives().await;
        rounds.next().await;
    }
    rounds.end().await;
}
