//! Tests of direct routes, where neither the source nor the destination is weida. The test itself
//! plays the adapters at both ends.

use weida::TransferMeta;
use weida_engine::engine::End;
use weida_engine::metrics::RouteState;
use weida_engine::{ConnectionState, DropCause, Outcome, Refusal, Reply, ReservedNames};
use weida_testkit::wait_for;

use crate::common::routes::{ANY_PEER, Peer, TestTopology, message, with_timeout};

const BROKERS: &str = r#"
[[broker]]
name = "near"
protocol = "mqtt"
url = "mqtt://127.0.0.1:1"
[[broker]]
name = "far"
protocol = "mqtt"
url = "mqtt://127.0.0.1:2"
"#;

fn archive_route(rest: &str) -> String {
    format!(
        r##"{BROKERS}
[[route]]
name = "archive"
from = {{ broker = "near", topic = "plant/+/#", qos = 1 }}
to = {{ broker = "far", topic = "copy/{{1}}/{{rest}}" }}
{rest}
"##
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_receives_the_outcome_of_the_destination() {
    let gateway = TestTopology::start(&archive_route("")).await;
    let mut sink = gateway.sink("archive");
    for outcome in [
        Outcome::Receipt,
        Outcome::Refused(Refusal::Rejected),
        Outcome::Dropped(DropCause::BadName),
    ] {
        let sent = gateway.offer("archive", [message("plant.7.temp.a", "21.5")]);
        let delivery = with_timeout("a delivery", sink.next()).await;
        let route = gateway.route("archive");
        let name = route
            .config()
            .route
            .destination_name(&delivery.envelope, &ReservedNames::NONE);
        assert_eq!(name.unwrap(), "copy/7/temp/a");
        delivery.settle(outcome.clone());
        assert_eq!(sent.await, [outcome]);
    }
    let counters = gateway.counters("archive");
    assert_eq!(
        (counters.received, counters.delivered, counters.difference()),
        (3, 1, 0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_sink_can_be_taken_only_once() {
    let gateway = TestTopology::start(&archive_route("")).await;
    let _sink = gateway.sink("archive");
    assert!(gateway.route("archive").ends().sink().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indeterminate_delivery_is_resent() {
    let gateway = TestTopology::start(&archive_route("")).await;
    let mut sink = gateway.sink("archive");
    let sent = gateway.offer("archive", [message("plant.7.temp", "21.5")]);
    with_timeout("a delivery", sink.next())
        .await
        .settle(Outcome::Indeterminate);
    sink.accept().await;
    assert_eq!(sent.await, [Outcome::Receipt]);
    assert_eq!(gateway.counters("archive").duplicates_possible, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_adapter_does_not_change_the_state_of_its_route() {
    let mut gateway = TestTopology::start(&archive_route("")).await;
    let old = gateway.route("archive");
    gateway.reload(&archive_route("max_hops = 3")).await;
    let new = gateway.route("archive");
    for end in [End::Source, End::Sink] {
        new.ends().set_state(end, ConnectionState::Connected);
    }
    let down = ConnectionState::Reconnecting("the broker is disconnected".into());
    old.ends().set_state(End::Sink, down.clone());
    assert_eq!(gateway.state("archive").0, RouteState::Idle);
    new.ends().set_state(End::Sink, down);
    assert_eq!(gateway.state("archive").0, RouteState::Retrying);
}

/// An adapter that survives a reload must not keep a removed route's weida path registered. That
/// would prevent adding the route again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_route_can_be_added_again() {
    let routes = format!(
        r##"
[[route]]
name = "up"
from = {{ broker = "near", topic = "up/#", qos = 1 }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}", qos = 1 }}
{ANY_PEER}
"##
    );
    let mut gateway = TestTopology::start(&archive_route(&routes)).await;
    // Components and idle clients may keep the handles of a removed route.
    let adapter = gateway.route("down");
    let idle = gateway.route("up").ends().source();
    gateway.reload(&archive_route(ANY_PEER)).await;
    let listener = gateway.listener(0).0;
    wait_for("a free path", || listener.puller("/down").is_ok()).await;
    gateway.reload(&archive_route(&routes)).await;

    let mut queue = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    let connected = with_timeout("connect", pusher.connect(&gateway.url("/down"))).await;
    connected.unwrap();
    let meta = TransferMeta::default().with_topic("door");
    pusher.send_with(meta, b"back").await.unwrap();
    let delivery = with_timeout("the delivery", queue.next()).await;
    assert_eq!(delivery.envelope.payload, "back");
    delivery.settle(Outcome::Receipt);
    drop((adapter, idle));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_is_forwarded_and_its_reply_returned() {
    let tables = archive_route("delivery = \"at-most-once\"\ntimeout = \"2m\"")
        .replace("{rest}\" }", "{rest}\", reply = \"response-topic\" }");
    let gateway = TestTopology::start(&tables).await;
    let mut sink = gateway.sink("archive");
    assert!(gateway.route("archive").config().route.is_request);
    let expected = Outcome::Reply(Box::new(Reply {
        payload: "22".into(),
        ..Reply::default()
    }));
    let reply = async {
        with_timeout("a request", sink.next())
            .await
            .settle(expected.clone())
    };
    let (received, ()) = tokio::join!(gateway.send("archive", message("plant.7.temp", "?")), reply);
    assert_eq!(received, expected);
}
