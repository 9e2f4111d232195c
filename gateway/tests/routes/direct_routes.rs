//! Routes without a weida end. The test acts as the adapters at both ends.

use weida::TransferMeta;
use weida_bridge::engine::End;
use weida_bridge::metrics::RouteState;
use weida_bridge::{ConnectionState, DropCause, Outcome, Refusal, Reply, ReservedNames};

use crate::harness::{ANY_PEER, Peer, TestGateway, eventually, message, within};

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

fn archive(rest: &str) -> String {
    format!(
        r##"{BROKERS}
[[route]]
name = "archive"
from = {{ broker = "near", filter = "plant/+/#", qos = 1 }}
to = {{ broker = "far", topic = "copy/{{1}}/{{rest}}" }}
{rest}
"##
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_receives_the_outcome_of_the_destination() {
    let gateway = TestGateway::start(&archive("")).await;
    let mut sink = gateway.sink("archive");
    for outcome in [
        Outcome::Receipt,
        Outcome::Refused(Refusal::Rejected),
        Outcome::Dropped(DropCause::BadName),
    ] {
        let sent = gateway.offer("archive", [message("plant.7.temp.a", "21.5")]);
        let delivery = within("a delivery", sink.next()).await;
        let route = gateway.route("archive");
        let name = route
            .config()
            .route
            .destination_name(&delivery.envelope, &ReservedNames::NONE);
        assert_eq!(name.unwrap(), "copy/7/temp/a");
        delivery.settle(outcome.clone());
        assert_eq!(sent.await, [outcome]);
    }
    let row = gateway.counters("archive");
    assert_eq!((row.received, row.delivered, row.difference()), (3, 1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_is_handed_out_once() {
    let gateway = TestGateway::start(&archive("")).await;
    let _sink = gateway.sink("archive");
    assert!(gateway.route("archive").ends().sink().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indeterminate_delivery_is_resent() {
    let gateway = TestGateway::start(&archive("")).await;
    let mut sink = gateway.sink("archive");
    let sent = gateway.offer("archive", [message("plant.7.temp", "21.5")]);
    within("a delivery", sink.next())
        .await
        .settle(Outcome::Indeterminate);
    sink.accept().await;
    assert_eq!(sent.await, [Outcome::Receipt]);
    assert_eq!(gateway.counters("archive").duplicates_possible, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_adapter_does_not_change_the_state_of_its_route() {
    let mut gateway = TestGateway::start(&archive("")).await;
    let old = gateway.route("archive");
    gateway.reload(&archive("max_hops = 3")).await;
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

/// A surviving adapter must not keep the path of a removed route bound, which would prevent adding
/// the route again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_route_can_be_added_again() {
    let routes = format!(
        r##"
[[route]]
name = "up"
from = {{ broker = "near", filter = "up/#", qos = 1 }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}", qos = 1 }}
{ANY_PEER}
"##
    );
    let mut gateway = TestGateway::start(&archive(&routes)).await;
    // Components and idle clients may keep the handles of a removed route.
    let (adapter, idle) = (gateway.route("down"), gateway.route("up").ends().source());
    gateway.reload(&archive(ANY_PEER)).await;
    let listener = gateway.listener(0).0;
    eventually("a free path", || listener.puller("/down").is_ok()).await;
    gateway.reload(&archive(&routes)).await;

    let mut queue = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client(&gateway));
    let connected = within("connect", pusher.connect(&gateway.url("/down"))).await;
    connected.unwrap();
    let meta = TransferMeta::default().with_topic("door");
    pusher.send_with(meta, b"back").await.unwrap();
    let delivery = within("the delivery", queue.next()).await;
    assert_eq!(delivery.envelope.payload, "back");
    delivery.settle(Outcome::Receipt);
    drop((adapter, idle));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_is_forwarded_and_its_reply_returned() {
    let tables = archive("delivery = \"at-most-once\"\ntimeout = \"5s\"")
        .replace("{rest}\" }", "{rest}\", reply = \"response-topic\" }");
    let gateway = TestGateway::start(&tables).await;
    let mut sink = gateway.sink("archive");
    assert!(gateway.route("archive").config().route.is_request);
    let expected = Outcome::Reply(Box::new(Reply {
        payload: "22".into(),
        ..Reply::default()
    }));
    let reply = async {
        within("a request", sink.next())
            .await
            .settle(expected.clone())
    };
    let (received, ()) = tokio::join!(gateway.send("archive", message("plant.7.temp", "?")), reply);
    assert_eq!(received, expected);
}
