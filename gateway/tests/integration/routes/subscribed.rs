//! Tests of routes that subscribe to the same remote weida publisher and share one connection to
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weida::{Admission, Limits, Runtime, RuntimeConfig};
use weida_engine::metrics::RouteState;
use weida_engine::{DropCause, Outcome};
use weida_gateway::config::load;
use weida_testkit::wait_for;

use crate::common::routes::{Peer, TestTopology, fast_reconnect_config, input, with_timeout};

fn route(name: &str, url: &str, filter: &str) -> String {
    format!(
        r#"
[[route]]
name = "{name}"
from = {{ weida = "{url}", pattern = "subscribe", topic = "{filter}" }}
to = {{ listener = "mqtt", topic = "{name}/{{topic}}" }}
delivery = "at-most-once"
"#
    )
}

/// 300 routes have 200 distinct filters. Each filter is sent once, and every route receives its
/// copies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_share_one_connection_and_deduplicate_filters() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let tables: String = (0..300)
        .map(|n| route(&format!("r{n}"), &url, &format!("t.{}", n % 200)))
        .collect();
    let gateway = TestTopology::start(&tables).await;
    wait_for("every filter", || publisher.filter_count() == 200).await;
    assert_eq!(publisher.subscriber_count(), 1);
    let mut sinks = [199, 7, 207].map(|n: u32| gateway.sink(&format!("r{n}")));
    assert_eq!(publisher.publish("t.199", "last").unwrap(), 1);
    assert_eq!(publisher.publish("t.7", "shared").unwrap(), 1);
    for (sink, payload) in sinks.iter_mut().zip(["last", "shared", "shared"]) {
        let delivery = with_timeout("the copy", sink.next()).await;
        assert_eq!(delivery.envelope.payload, payload);
    }
    assert_eq!(
        (publisher.filter_count(), publisher.subscriber_count()),
        (200, 1)
    );
}

/// Routes that share a subscriber apply their size limits separately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limit_of_one_route_does_not_affect_another() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let small = route("small", &url, "t.#") + "max_message_bytes = \"1KiB\"\n";
    let gateway = TestTopology::start(&(small + &route("large", &url, "t.*"))).await;
    let mut large = gateway.sink("large");
    let mut small = gateway.sink("small");
    wait_for("both filters", || publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("t.1", vec![7; 3000]).unwrap(), 1);
    let copy = with_timeout("the large copy", large.next()).await;
    assert_eq!(copy.envelope.payload.len(), 3000);
    copy.settle(Outcome::Receipt);
    wait_for("the drop to be counted", || {
        gateway.counters("small").dropped.of(DropCause::TooLarge) == 1
    })
    .await;
    assert_eq!(publisher.publish("t.3", "fits").unwrap(), 1);
    for sink in [&mut small, &mut large] {
        let copy = with_timeout("the small copy", sink.next()).await;
        assert_eq!(copy.envelope.payload, "fits");
        copy.settle(Outcome::Receipt);
    }
    for name in ["small", "large"] {
        wait_for("the deliveries to settle", || {
            gateway.counters(name).in_flight == 0
        })
        .await;
        let counters = gateway.counters(name);
        assert_eq!((counters.received, counters.difference()), (2, 0), "{name}");
    }
}

/// A full route drops and counts its own copies, while the other routes receive theirs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_route_does_not_block_other_routes() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/md");
    let full = route("full", &url, "t.#")
        + "overflow = \"block\"\nmax_in_flight = 1\nbuffer = { messages = 1 }\n";
    let before = route("before", &url, "#");
    let after = route("after", &url, "t.*");
    let gateway = TestTopology::start(&(before + &full + &after)).await;
    let sink = |name: &str| gateway.sink(name);
    let mut before = sink("before");
    let mut after = sink("after");
    let _unread = sink("full");
    wait_for("the filters", || publisher.filter_count() == 3).await;
    const COPIES: u64 = 200;
    for n in 0..COPIES {
        assert_eq!(publisher.publish("t.1", format!("{n}")).unwrap(), 1);
        for sink in [&mut before, &mut after] {
            let copy = with_timeout("a copy", sink.next()).await;
            assert_eq!(copy.envelope.payload, format!("{n}"));
            copy.settle(Outcome::Receipt);
        }
    }
    let lost = || gateway.counters("full").dropped.of(DropCause::QueueFull);
    // Two messages fit in the route (one in flight, one buffered), and sixteen more wait in front
    // of it.
    wait_for("the remaining messages to be dropped", || {
        lost() == COPIES - 18
    })
    .await;
}

/// A publisher accepts 256 filters per connection.
#[test]
fn check_rejects_more_than_256_filters_for_one_address() {
    let folder = tempfile::tempdir().unwrap();
    let codes = |count: usize| {
        let url = format!("weida://sha256:{}@127.0.0.1:7443/md", "ab".repeat(32));
        let routes: String = (0..count)
            .map(|n| route(&format!("r{n}"), &url, &format!("t.{n}")))
            .collect();
        let file = folder.path().join("gateway.toml");
        let text = format!(
            "[gateway]\ndata_dir = \"data\"\n[[listener]]\nname = \"mqtt\"\nprotocol = \"mqtt\"\n\
             bind = \"127.0.0.1:0\"\nauth = [\"anonymous\"]\n\
             [admin]\nbind = \"127.0.0.1:0\"\n{routes}"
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

/// A publisher with a lower filter limit closes the connection. The routes keep reconnecting, and
/// recover when the limit is raised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_recover_after_a_publisher_closes_over_its_filter_limit() {
    let strict = RuntimeConfig {
        limits: Limits {
            max_subscriptions: 1,
            ..Limits::default()
        },
        ..fast_reconnect_config()
    };
    let strict = Peer {
        runtime: Runtime::new(strict).unwrap(),
        ..Peer::new()
    };
    let strict = Peer {
        listener: strict.runtime.listener(),
        ..strict
    };
    let admissions = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&admissions);
    let publisher = strict.listener.publisher("/md").unwrap();
    let _publisher = publisher.with_admission(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        Admission::Record
    });
    let binding = strict.bind(0).await;
    let port = binding.local_addr().port();
    let url = strict.url(&binding, "/md");
    let tables = [route("a", &url, "t.a"), route("b", &url, "t.b")].concat();
    let gateway = TestTopology::start(&tables).await;
    let mut sink = gateway.sink("b");
    // On each connection, the first filter reaches the admission callback and the second closes the
    // connection.
    wait_for("closes", || admissions.load(Ordering::Relaxed) >= 3).await;
    // The close may arrive during or after the subscribe. The routes report `retrying` in both
    // cases.
    let state = |name: &str| gateway.route(name).state(tokio::time::Instant::now()).0;
    wait_for("the retrying state", || {
        ["a", "b"].map(state) == [RouteState::Retrying; 2]
    })
    .await;
    let identity = strict.identity.clone();
    with_timeout("shutdown", strict.runtime.close_now()).await;

    let lenient = Peer {
        identity,
        ..Peer::new()
    };
    let publisher = lenient.listener.publisher("/md").unwrap();
    let _binding = lenient.bind(port).await;
    wait_for("both filters", || publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("t.b", "again").unwrap(), 1);
    let delivery = with_timeout("the copy", sink.next()).await;
    assert_eq!(delivery.envelope.payload, "again");
    delivery.settle(Outcome::Receipt);
    wait_for("the route flows", || state("b") == RouteState::Flowing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_publisher_shows_in_the_route_state() {
    let peer = Peer::new();
    let _publisher = peer.listener.publisher("/md").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gateway = TestTopology::start(&route("a", &peer.url(&binding, "/md"), "#")).await;
    let state = || gateway.route("a").state(tokio::time::Instant::now());
    wait_for("the connection", || state().0 == RouteState::Idle).await;
    let identity = peer.identity.clone();
    with_timeout("shutdown", peer.runtime.close_now()).await;
    wait_for("the disconnect", || {
        gateway.state("a").1.contains("is disconnected")
    })
    .await;
    assert_eq!(state().0, RouteState::Retrying);
    let restarted = Peer {
        identity,
        ..Peer::new()
    };
    let _publisher = restarted.listener.publisher("/md").unwrap();
    let _binding = restarted.bind(port).await;
    wait_for("the reconnect", || state().0 == RouteState::Idle).await;
}
