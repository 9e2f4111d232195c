//! Tests of two gateways in a chain: one, the site, pushes messages over weida to the other, the
//! hub.

use tokio::time::sleep;
use weida_engine::{Outcome, Refusal};
use weida_testkit::wait_for;

use crate::common::chain::{
    OUTAGE, assert_received_in_order, hub_route, number_of, numbered, site_route, start_hub,
    start_site,
};
use crate::common::routes::{ANY_PEER, TestTopology, message, with_timeout};

pub(crate) const AMQP_LISTENER: &str = r#"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_message_bytes = "2MiB"
"#;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_batch_returns_at_a_pause_and_leaves_at_a_flush() {
    let hub = start_hub().await;
    let route = site_route(&hub, "r", "").replace(r#""push""#, r#""push", max_delay = "10m""#);
    let site = TestTopology::start(&route).await;
    let route = site.route("r");
    let sent = site.offer("r", [message("plant.7", "1"), message("plant.7", "2")]);
    wait_for("the batch", || site.counters("r").in_flight == 2).await;
    route.engine().set_paused(true);
    wait_for("its return", || site.counters("r").in_flight == 0).await;
    route.engine().set_paused(false);
    wait_for("the next batch", || site.counters("r").in_flight > 0).await;
    assert_eq!(hub.counters("r").received, 0);

    route.engine().flush();
    let mut sink = hub.sink("r");
    for payload in ["1", "2"] {
        assert_eq!(sink.accept().await.payload, payload);
    }
    assert_eq!(sent.await, vec![Outcome::Accepted; 2]);
}
