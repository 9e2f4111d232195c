//! Checks that routes, brokers and listeners leave nothing behind when a reload removes them.
//!
//! The tests count live allocations, which include tasks, metric series and the store's index.
//! Resident memory would not show a small leak.

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use weida_gateway::monitor::ReloadResult;
use weida_testkit::{free_address, in_own_process};

use crate::common::contract::gateway::InProcessGateway;
use crate::common::contract::peers::{self, Peer};
use crate::common::contract::script::Script;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The renames between two counts.
const RENAMES: usize = 16;
/// Caches and tables may grow at first, but a leak shows in every period. On a busy machine, the count
/// varies by over a hundred, and can rise five times in a row by chance.
const MAX_PERIODS: usize = 10;
/// The growth that one period may have, in allocations and in bytes.
const TOLERANCE: (usize, usize) = (RENAMES / 2, RENAMES * 512);
/// At least the capacity of the admin API's buffer of events.
const EVENTS: usize = 4096;
/// The strings of a cleared alarm.
const ALLOCATIONS_PER_ALARM: usize = 6;

/// Returns the number and the size of the live allocations, once `linger` has passed and they have
/// stopped falling.
async fn live_allocations(gateway: &mut InProcessGateway, linger: Duration) -> (usize, usize) {
    // Virtual time would not reach the threads of `lapin` and `weida-zmq`.
    tokio::time::sleep(linger).await;
    let mut least = (usize::MAX, usize::MAX);
    let mut unchanged = 0;
    while unchanged < 4 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // Removed routes are freed once a second, and after each reload.
        gateway.reload().await;
        // Displace the events of the reloads, which are bounded.
        (0..EVENTS).for_each(|_| gateway.state.events().push("state", 0));
        let stats = ALLOCATOR.stats();
        let objects = stats.allocations.saturating_sub(stats.deallocations);
        // The history of alarms is bounded too. The slower the machine, the more often a sample of
        // the monitor sees a rejected reload.
        let alarms = gateway.state.past().alarms().len();
        let objects = objects - alarms * ALLOCATIONS_PER_ALARM;
        // The gateway releases free pages with an allocation of `usize::MAX / 4` bytes, which fails
        // but is counted. The mask removes those.
        let bytes = stats.bytes_allocated.wrapping_sub(stats.bytes_deallocated) & (usize::MAX / 4);
        unchanged = if objects < least.0 { 0 } else { unchanged + 1 };
        least = (least.0.min(objects), least.1.min(bytes));
    }
    least
}

/// Calls `rename` with increasing numbers, and panics if memory keeps growing. Timers may hold on
/// to what a rename has removed for `linger`.
async fn assert_no_growth(
    gateway: &mut InProcessGateway,
    linger: Duration,
    mut rename: impl AsyncFnMut(&mut InProcessGateway, usize),
) {
    // The names keep their length.
    let mut numbers = 1000..;
    for number in numbers.by_ref().take(4) {
        rename(gateway, number).await;
    }
    let mut counts = vec![live_allocations(gateway, linger).await];
    for period in 0..MAX_PERIODS {
        for number in numbers.by_ref().take(RENAMES) {
            rename(gateway, number).await;
        }
        let before = counts[period];
        let after = live_allocations(gateway, linger).await;
        if after.0 < before.0 + TOLERANCE.0 && after.1 < before.1 + TOLERANCE.1 {
            return;
        }
        counts.push(after);
    }
    panic!("allocations and bytes after every {RENAMES} renames: {counts:?}");
}

fn assert_applied(result: &ReloadResult) {
    assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
}

/// Renames the route in each reload, and its listener and its broker in every second one.
pub(crate) async fn renames_leak_nothing(peer: &dyn Peer) {
    if !in_own_process() {
        return;
    }
    let address = free_address();
    let script = Script::default();
    let _server = peer.start(address, script.clone()).await;
    let mut gateway = InProcessGateway::start(peer, &[address.to_string()]).await;
    let first = gateway.config();
    // The store keeps the session of a removed MQTT broker, which may still have a backlog for it.
    let broker_names = if first.contains("mqtt://") {
        2
    } else {
        usize::MAX
    };
    let rename = async |gateway: &mut InProcessGateway, number: usize| {
        let config = first
            .replace("name = 'out'", &format!("name = 'out-{number}'"))
            .replace("'devices'", &format!("'devices-{}'", number / 2))
            .replace("'peer'", &format!("'peer-{}'", number / 2 % broker_names));
        gateway.set_config(&config);
        assert_applied(&gateway.reload().await);
        gateway.send(&["a1"]);
        let is_delivered = || gateway.counters().delivered > 0;
        gateway.wait_for("the delivery", is_delivered).await;
        script.forget_received();
    };
    assert_no_growth(&mut gateway, peer.linger(), rename).await;
}

/// The listeners and sources that [`renames_leak_nothing`] lacks. `ROUTE` changes in each reload,
/// and `OTHER` in every second one.
const SOURCES: &str = "
    [[listener]]
    name = 'amqp-OTHER'
    protocol = 'amqp10'
    bind = '127.0.0.1:0'
    auth = ['anonymous']
    [[listener]]
    name = 'http-OTHER'
    protocol = 'http'
    bind = '127.0.0.1:0'
    auth = ['anonymous']
    [[listener]]
    name = 'zmq-OTHER'
    protocol = 'zmq'
    bind = 'tcp://127.0.0.1:0'
    pattern = 'pull'
    auth = ['anonymous']
    [[listener]]
    name = 'weida-OTHER'
    protocol = 'weida'
    bind = '127.0.0.1:0'
    [[route]]
    name = 'amqp-ROUTE'
    from = { listener = 'amqp-OTHER', address = 'in' }
    to = { weida = '/queue-OTHER', pattern = 'queue' }
    [[route]]
    name = 'http-ROUTE'
    from = { listener = 'http-OTHER', topic = '#' }
    to = { listener = 'amqp-OTHER', address = 'out' }
    [[route]]
    name = 'zmq-ROUTE'
    from = { socket = 'zmq-OTHER' }
    to = { listener = 'devices', topic = 'zmq' }
    [[route]]
    name = 'request-ROUTE'
    from = { weida = '/ask-OTHER', pattern = 'reply' }
    to = { listener = 'devices', topic = 'ask', reply = 'response-topic' }
    [[route]]
    name = 'feed-ROUTE'
    from = { listener = 'devices', topic = 'feed' }
    to = { weida = '/feed-OTHER', pattern = 'subscriptions' }
    overflow = 'spill'
    [[route]]
    name = 'publish-ROUTE'
    from = { listener = 'devices', topic = 'news' }
    to = { weida = '/news-OTHER', pattern = 'publish' }
";

#[tokio::test]
async fn renamed_sources_and_rejected_reloads_leak_nothing() {
    if !in_own_process() {
        return;
    }
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let unbindable = format!(
        "[[listener]]\nname = 'late'\nprotocol = 'http'\nbind = '{}'\nauth = ['anonymous']",
        occupied.local_addr().unwrap()
    );
    let mut gateway =
        InProcessGateway::start(&peers::http::Scripted, &[free_address().to_string()]).await;
    let template = gateway.config() + SOURCES;
    let rename = async |gateway: &mut InProcessGateway, number: usize| {
        let config = template.replace("OTHER", &(number / 2).to_string());
        let rejected = config.replace("ROUTE", &format!("rejected-{number}"));
        gateway.set_config(&(rejected + &unbindable));
        let result = gateway.reload().await;
        assert!(format!("{result:?}").contains("in use"), "{result:?}");
        gateway.set_config(&config.replace("ROUTE", &number.to_string()));
        assert_applied(&gateway.reload().await);
    };
    // A weida listener suppresses stateless resets for this long after it has started.
    assert_no_growth(&mut gateway, Duration::from_secs(5), rename).await;
}
