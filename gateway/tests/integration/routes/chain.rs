//! Tests of two gateways in a chain: one, the site, pushes messages over weida to the other, the
//! hub.

use std::time::Duration;

use tokio::time::sleep;
use weida_engine::{Envelope, Outcome, Refusal};
use weida_testkit::wait_for;

use crate::routes::harness::{ANY_PEER, TestSink, TestTopology, message, with_timeout};

/// Longer than the `attempt_timeout` and the retry backoff that the site is configured with.
const OUTAGE: Duration = Duration::from_millis(600);

pub(crate) const AMQP_LISTENER: &str = r#"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_message_bytes = "2MiB"
"#;

pub(crate) fn hub_route(name: &str, rest: &str) -> String {
    format!(
        r#"
[[route]]
name = "{name}"
from = {{ weida = "/{name}", pattern = "pull" }}
to = {{ listener = "mqtt" }}
{rest}
"#
    )
}

pub(crate) fn site_route(hub: &TestTopology, name: &str, rest: &str) -> String {
    let url = hub.url(&format!("/{name}"));
    format!(
        r##"
[[route]]
name = "{name}"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"##
    )
}

async fn start_hub() -> TestTopology {
    TestTopology::start(&(hub_route("r", "") + ANY_PEER)).await
}

/// Starts a site with short timers.
async fn start_site(hub: &TestTopology) -> TestTopology {
    let timers = r#"attempt_timeout = "50ms"
retry = { backoff_min = "5ms", backoff_max = "20ms" }"#;
    TestTopology::start(&site_route(hub, "r", timers)).await
}

/// Returns numbered messages of one topic. Their sizes vary, so that later ones overtake earlier
/// ones on the wire.
pub(crate) fn numbered(count: u32) -> impl Iterator<Item = Envelope> {
    (0..count).map(|number| {
        let mut payload = number.to_be_bytes().to_vec();
        payload.resize([65_536, 4, 20_000, 512][number as usize % 4], 0);
        message("plant.7", payload)
    })
}

fn number_of(envelope: &Envelope) -> u32 {
    u32::from_be_bytes(envelope.payload[..4].try_into().unwrap())
}

pub(crate) async fn assert_received_in_order(sink: &mut TestSink, count: u32) {
    for expected in 0..count {
        assert_eq!(number_of(&*sink.accept().await), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_destination_behind_the_hub_gets_no_duplicates() {
    let hub = start_hub().await;
    let site = start_site(&hub).await;
    let sent = site.offer("r", numbered(20));
    wait_for("delivery to the hub", || hub.counters("r").received == 20).await;
    sleep(OUTAGE).await;
    assert_eq!(
        (site.counters("r").in_flight, hub.counters("r").received),
        (20, 20)
    );
    assert_received_in_order(&mut hub.sink("r"), 20).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_hub_survives_connection_losses_without_rejections() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    hub.route("r").engine().set_paused(true);
    let site = TestTopology::start(&site_route(&hub, "r", "dead_letter.max_attempts = 2")).await;
    let sent = site.offer("r", numbered(1));
    for losses in 0..5 {
        let is_resent =
            || site.route("r").stats().reconnects() >= losses && site.counters("r").in_flight == 1;
        wait_for("the resend", is_resent).await;
        sleep(Duration::from_millis(50)).await;
        hub.disconnect(site.key);
    }
    hub.route("r").engine().set_paused(false);
    let accept_all = async {
        loop {
            sink.accept().await;
        }
    };
    tokio::select! {
        outcomes = sent => assert_eq!(outcomes, [Outcome::Accepted]),
        () = accept_all => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_route_is_waited_for() {
    let mut hub = TestTopology::start(&(hub_route("other", "") + ANY_PEER)).await;
    let site = start_site(&hub).await;
    let sent = site.offer("r", numbered(200));
    let has_reason = || site.state("r").1.contains("no route at this path");
    wait_for("the reason", has_reason).await;
    sleep(OUTAGE).await;
    let counters = site.counters("r");
    assert_eq!(counters.queued + counters.in_flight, 200);
    hub.reload(&(hub_route("r", "") + ANY_PEER)).await;
    assert_received_in_order(&mut hub.sink("r"), 200).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 200]);
    assert_eq!(hub.counters("r").received, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_acl_rule_is_an_outage_until_it_is_added() {
    let mut hub = TestTopology::start(&hub_route("other", "")).await;
    let site = start_site(&hub).await;
    let sent = site.offer("r", numbered(20));
    // The site cannot tell whether the hub has a route at its path.
    for route in ["other", "r"] {
        hub.reload(&hub_route(route, "")).await;
        wait_for("the reason", || site.state("r").1.contains("no ACL rule")).await;
    }
    let mut sink = hub.sink("r");
    hub.reload(&(hub_route("r", "") + ANY_PEER)).await;
    assert_received_in_order(&mut sink, 20).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_pending_at_a_stopping_hub_stay_at_the_site() {
    let hub = start_hub().await;
    let site = start_site(&hub).await;
    let _sent = site.offer("r", numbered(20));
    wait_for("delivery to the hub", || hub.counters("r").received == 20).await;
    hub.close_routes();
    wait_for("the rejection", || {
        site.state("r").1.contains("cannot take messages")
    })
    .await;
    let counters = site.counters("r");
    assert_eq!(
        (counters.delivered, counters.queued + counters.in_flight),
        (0, 20)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_the_hub_rejects_blocks_no_other() {
    let hub =
        TestTopology::start(&(hub_route("r", "max_message_bytes = \"1KiB\"") + ANY_PEER)).await;
    let mut sink = hub.sink("r");
    let site = start_site(&hub).await;
    let sent = site.offer(
        "r",
        [1 << 20, 1025, 1024].map(|bytes| message("plant.7", vec![0; bytes])),
    );
    assert_eq!(sink.accept().await.payload.len(), 1024);
    let too_large = Outcome::Refused(Refusal::TooLarge);
    assert_eq!(
        sent.await,
        [too_large.clone(), too_large, Outcome::Accepted]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_route_falls_back_to_accepted_if_the_hub_does_not_store() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    let site = TestTopology::start(&site_route(&hub, "r", "ack_on = \"stored\"")).await;
    for (at_hub, at_site) in [
        (Outcome::Stored, Outcome::Stored),
        (Outcome::Receipt, Outcome::Accepted),
        (Outcome::Filtered, Outcome::Accepted),
    ] {
        let sent = site.offer("r", numbered(1));
        with_timeout("a delivery", sink.next()).await.settle(at_hub);
        assert_eq!(sent.await, [at_site]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_is_kept_without_a_round_trip_per_message() {
    for rest in [
        "",
        "ordering = \"total\"",
        "delivery = \"at-most-once\"\nordering = \"total\"",
    ] {
        let hub = start_hub().await;
        let site = TestTopology::start(&site_route(&hub, "r", rest)).await;
        let _sent = site.offer("r", numbered(200));
        wait_for("delivery to the hub", || hub.counters("r").received == 200).await;
        assert_received_in_order(&mut hub.sink("r"), 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_deliveries_keep_their_order_across_connection_losses() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    let site = start_site(&hub).await;
    let receive = async {
        let mut next = 0;
        loop {
            let received = number_of(&*sink.accept().await);
            assert!(received <= next, "{received} overtook {next}");
            if received == next {
                next += 1;
                if next % 150 == 0 {
                    hub.disconnect(site.key);
                }
            }
        }
    };
    tokio::select! {
        outcomes = site.offer("r", numbered(700)) => {
            assert_eq!(outcomes, vec![Outcome::Accepted; 700]);
        }
        () = receive => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_of_the_hub_keeps_order_and_causes_no_duplicates() {
    let small = |hops| {
        hub_route(
            "r",
            &format!("buffer = {{ messages = 8 }}\nmax_in_flight = 8\nmax_hops = {hops}"),
        ) + ANY_PEER
    };
    let mut hub = TestTopology::start(&small(3)).await;
    let site = start_site(&hub).await;
    let sent = site.offer("r", numbered(200));
    wait_for("backpressure", || {
        hub.route("r").engine().blocked_sources() > 0
    })
    .await;
    hub.reload(&small(4)).await;
    hub.reload(&small(5)).await;
    assert_received_in_order(&mut hub.sink("r"), 200).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 200]);
    assert_eq!(hub.counters("r").received, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renaming_the_route_of_the_hub_keeps_order() {
    let mut hub = start_hub().await;
    let site = start_site(&hub).await;
    let mut messages = numbered(20);
    let first = site.offer("r", messages.by_ref().take(10).collect::<Vec<_>>());
    wait_for("delivery to the hub", || hub.counters("r").received == 10).await;
    hub.reload(&(hub_route("r", "").replace(r#""r""#, "'renamed'\nid = 'r'") + ANY_PEER))
        .await;
    let _rest = site.offer("r", messages);
    assert_received_in_order(&mut hub.sink("renamed"), 20).await;
    assert_eq!(first.await, vec![Outcome::Accepted; 10]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_route_does_not_stall_its_neighbour() {
    let hub =
        TestTopology::start(&(hub_route("stalled", "") + &hub_route("r", "") + ANY_PEER)).await;
    hub.route("stalled").engine().set_paused(true);
    let stalled = site_route(&hub, "stalled", "buffer = { bytes = \"64MiB\" }");
    let site = TestTopology::start(&(stalled + &site_route(&hub, "r", ""))).await;
    // More than the flow-control window of a connection.
    let payload = bytes::Bytes::from(vec![0; 1 << 20]);
    let _blocked = site.offer(
        "stalled",
        (0..24).map(|_| message("plant.1", payload.clone())),
    );
    wait_for("the stall", || {
        site.state("stalled").1.contains("has not acknowledged")
    })
    .await;
    let sent = site.offer("r", numbered(20));
    assert_received_in_order(&mut hub.sink("r"), 20).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resend_of_a_rejected_message_does_not_wait_for_another_ordering_key() {
    let capacity_two = r#"buffer = { messages = 1 }
max_in_flight = 1
delivery = "at-most-once"
overflow = "reject""#;
    let hub = TestTopology::start(&(hub_route("r", capacity_two) + ANY_PEER)).await;
    let mut sink = hub.sink("r");
    let site = start_site(&hub).await;
    let topics = ["plant.a", "plant.held", "plant.refused"];
    let sent = site.offer("r", topics.map(|topic| message(topic, "x")));
    let is_refused = || site.state("r").1.contains("cannot take messages");
    wait_for("the rejection", is_refused).await;
    sink.accept().await;
    let pending = with_timeout("a delivery", sink.next()).await;
    wait_for("the resend", || hub.counters("r").queued == 1).await;
    pending.settle(Outcome::Receipt);
    assert_eq!(sink.accept().await.topic.as_str(), "plant.refused");
    assert_eq!(sent.await, vec![Outcome::Accepted; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_expires_at_the_hub_is_expired_at_the_site() {
    let hub = start_hub().await;
    let site = start_site(&hub).await;
    site.wait_connected("r").await;
    let mut short_lived = message("plant.7", "x");
    short_lived.expires_at = Some(short_lived.received_at + 4 * OUTAGE);
    assert_eq!(site.send("r", short_lived).await, Outcome::Expired);
    assert_eq!(hub.counters("r").expired, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_sites_with_the_same_names_keep_their_own_order() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    let sites = [start_site(&hub).await, start_site(&hub).await];
    let _sent = sites.each_ref().map(|site| site.offer("r", numbered(50)));
    let mut next = [0; 2];
    for _ in 0..100 {
        let received = sink.accept().await;
        let key = received.peer.and_then(|peer| peer.key());
        let next = &mut next[usize::from(key == Some(sites[1].key))];
        assert_eq!(number_of(&received), *next);
        *next += 1;
    }
}
