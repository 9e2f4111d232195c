//! Routes that subscribe at a remote weida publisher and share its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weida::{Admission, Limits, Runtime, RuntimeConfig};
use weida_bridge::metrics::RouteState;
use weida_bridge::{DropCause, Outcome};
use weida_gateway::config::load;

use crate::world::{Gate, Peer, eventually, input, quick, within};

fn route(name: &str, url: &str, filter: &str) -> String {
    format!(
        r#"
[[route]]
name = "{name}"
from = {{ weida = "{url}", pattern = "subscribe", filter = "{filter}" }}
to = {{ listen = "mqtt", topic = "{name}/{{topic}}" }}
delivery = "at-most-once"
"#
    )
}

/// 300 routes ask for 200 different filters: one connection, each filter once, and copies for everybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s17_35_300_filters_share_a_connection_and_do_not_kill_it() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let tables: String = (0..300)
        .map(|n| route(&format!("r{n}"), &url, &format!("t.{}", n % 200)))
        .collect();
    let gate = Gate::start(&tables).await;
    eventually("every filter", || publisher.filter_count() == 200).await;
    assert_eq!(publisher.subscriber_count(), 1);
    let mut queues = [199, 7, 207].map(|n: u32| gate.sink(&format!("r{n}")));
    assert_eq!(publisher.publish("t.199", "last").unwrap(), 1);
    assert_eq!(publisher.publish("t.7", "shared").unwrap(), 1);
    for (queue, payload) in queues.iter_mut().zip(["last", "shared", "shared"]) {
        let delivery = within("the copy", queue.next()).await;
        assert_eq!(delivery.envelope.payload, payload);
    }
    assert_eq!(
        (publisher.filter_count(), publisher.subscriber_count()),
        (200, 1)
    );
}

/// Routes with one address judge each copy for themselves: what the first of them can't take is counted there, and the others
/// get it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_8_1_a_small_route_costs_its_neighbour_nothing() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let small = route("small", &url, "t.#") + "max_message_bytes = \"1KiB\"\n";
    let gate = Gate::start(&(small + &route("large", &url, "t.*"))).await;
    let mut large = gate.sink("large");
    let mut small = gate.sink("small");
    eventually("both filters", || publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("t.1", vec![7; 3000]).unwrap(), 1);
    let copy = within("the large copy", large.next()).await;
    assert_eq!(copy.envelope.payload.len(), 3000);
    copy.settle(Outcome::Receipt);
    eventually("its loss", || {
        gate.row("small").dropped.of(DropCause::TooLarge) == 1
    })
    .await;
    assert_eq!(publisher.publish("t.3", "fits").unwrap(), 1);
    for queue in [&mut small, &mut large] {
        let copy = within("the small copy", queue.next()).await;
        assert_eq!(copy.envelope.payload, "fits");
        copy.settle(Outcome::Receipt);
    }
    for name in ["small", "large"] {
        eventually("the end", || gate.row(name).in_flight == 0).await;
        let row = gate.row(name);
        assert_eq!((row.received, row.difference()), (2, 0), "{name}");
    }
}

/// Nor does a route that is full, for however long: its neighbours' copies pass it, and what finds no place in front of it is
/// lost, and counted, for it alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_8_1_a_full_route_holds_up_nobody_else() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let full = route("full", &url, "t.#")
        + "overflow = \"block\"\nin_flight = 1\nbuffer = { messages = 1 }\n";
    let (before, after) = (route("before", &url, "#"), route("after", &url, "t.*"));
    let gate = Gate::start(&(before + &full + &after)).await;
    let queue = |name: &str| gate.sink(name);
    let (mut before, mut after, _unread) = (queue("before"), queue("after"), queue("full"));
    eventually("the filters", || publisher.filter_count() == 3).await;
    const COPIES: u64 = 200;
    for n in 0..COPIES {
        assert_eq!(publisher.publish("t.1", format!("{n}")).unwrap(), 1);
        for queue in [&mut before, &mut after] {
            let copy = within("a copy", queue.next()).await;
            assert_eq!(copy.envelope.payload, format!("{n}"));
            copy.settle(Outcome::Receipt);
        }
    }
    let lost = || gate.row("full").dropped.of(DropCause::QueueFull);
    // Two have a place in the route, sixteen wait in front of it.
    eventually("the rest", || lost() == COPIES - 18).await;
}

/// One more than a publisher takes is refused before anything is dialled.
#[test]
fn s17_35_the_257th_filter_of_an_address_is_refused_by_the_check() {
    let folder = tempfile::tempdir().unwrap();
    let codes = |count: usize| {
        let url = format!("weida://sha256:{}@127.0.0.1:7443/md", "ab".repeat(32));
        let routes: String = (0..count)
            .map(|n| route(&format!("r{n}"), &url, &format!("t.{n}")))
            .collect();
        let file = folder.path().join("gateway.toml");
        let text = format!(
            "[gateway]\ndata_dir = \"data\"\n[[listen]]\nname = \"mqtt\"\nprotocol = \"mqtt\"\n\
             bind = \"127.0.0.1:0\"\nauth = [\"anonymous\"]\n[admin]\nbind = \"127.0.0.1:0\"\n{routes}"
        );
        std::fs::write(&file, text).unwrap();
        let report = match load(&input(file)) {
            Ok((_, report)) | Err(report) => report,
        };
        let found = report.iter().filter(|found| found.code == "E043");
        found.count()
    };
    assert_eq!((codes(256), codes(257), codes(300)), (0, 1, 1));
}

/// A publisher that takes fewer filters closes the connection. The routes do not die of it: once it takes them, copies come.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rule_7_a_publisher_that_closes_over_filters_is_tried_again() {
    let strict = RuntimeConfig {
        limits: Limits {
            max_subscriptions: 1,
            ..Limits::default()
        },
        ..quick()
    };
    let strict = Peer {
        runtime: Runtime::new(strict).unwrap(),
        ..Peer::new()
    };
    let strict = Peer {
        listener: strict.runtime.listener(),
        ..strict
    };
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    let publisher = strict.listener.publisher("/md").unwrap();
    let _publisher = publisher.with_admission(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        Admission::Record
    });
    let binding = strict.bind(0).await;
    let port = binding.local_addr().port();
    let url = strict.url(&binding, "/md");
    let tables = [route("a", &url, "t.a"), route("b", &url, "t.b")].concat();
    let gate = Gate::start(&tables).await;
    let mut queue = gate.sink("b");
    // One filter is asked about on each connection, the second one ends it.
    eventually("closes", || asked.load(Ordering::Relaxed) >= 3).await;
    // Whether a close comes while the filters are written or after that is a matter of luck; that nobody feeds the route is
    // its state either way.
    let state = |name: &str| gate.route(name).state(tokio::time::Instant::now()).0;
    eventually("the retrying state", || {
        ["a", "b"].map(state) == [RouteState::Retrying; 2]
    })
    .await;
    let identity = strict.identity.clone();
    within("the end", strict.runtime.shutdown()).await;

    let generous = Peer {
        identity,
        ..Peer::new()
    };
    let publisher = generous.listener.publisher("/md").unwrap();
    let _binding = generous.bind(port).await;
    eventually("both filters", || publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("t.b", "again").unwrap(), 1);
    let delivery = within("the copy", queue.next()).await;
    assert_eq!(delivery.envelope.payload, "again");
    delivery.settle(Outcome::Receipt);
    eventually("the route flows", || state("b") == RouteState::Flowing).await;
}

/// What feeds a route is dialled like a destination, and a route that nobody feeds is not idle. [gateway rule 6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rule_6_a_publisher_that_is_away_shows_in_the_state() {
    let peer = Peer::new();
    let _publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gate = Gate::start(&route("a", &peer.url(&binding, "/md"), "#")).await;
    let state = || gate.route("a").state(tokio::time::Instant::now());
    eventually("the connection", || state().0 == RouteState::Idle).await;
    let identity = peer.identity.clone();
    within("the end", peer.runtime.shutdown()).await;
    eventually("the disconnect", || {
        gate.state("a").1.contains("is disconnected")
    })
    .await;
    assert_eq!(state().0, RouteState::Retrying);
    let again = Peer {
        identity,
        ..Peer::new()
    };
    let _publisher = again.listener.publisher("/md").unwrap();
    let _binding = again.bind(port).await;
    eventually("the reconnect", || state().0 == RouteState::Idle).await;
}
