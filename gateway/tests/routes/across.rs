//! Routes between two foreign ends, with an adapter at both of them that knows `weida-bridge` and nothing else. `[gateway.md 1]`

use weida::TransferMeta;
use weida_bridge::engine::End;
use weida_bridge::metrics::RouteState;
use weida_bridge::{ConnectionState, DropCause, Outcome, Refusal, Reply, ReservedNames};

use crate::world::{ANY_PEER, Gate, Peer, eventually, message, within};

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
    let gate = Gate::start(&archive("")).await;
    let mut sink = gate.sink("archive");
    for outcome in [
        Outcome::Receipt,
        Outcome::Refused(Refusal::Rejected),
        Outcome::Dropped(DropCause::BadName),
    ] {
        let sent = gate.offer("archive", [message("plant.7.temp.a", "21.5")]);
        let taken = within("a delivery", sink.next()).await;
        let route = gate.route("archive");
        let name = route
            .config()
            .route
            .destination_name(&taken.envelope, &ReservedNames::NONE);
        assert_eq!(name.unwrap(), "copy/7/temp/a");
        taken.settle(outcome.clone());
        assert_eq!(sent.await, [outcome]);
    }
    let row = gate.row("archive");
    assert_eq!((row.received, row.delivered, row.difference()), (3, 1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_is_handed_out_once() {
    let gate = Gate::start(&archive("")).await;
    let _sink = gate.sink("archive");
    assert!(gate.route("archive").ends().sink().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconciled_4_an_unknown_end_is_sent_again() {
    let gate = Gate::start(&archive("")).await;
    let mut sink = gate.sink("archive");
    let sent = gate.offer("archive", [message("plant.7.temp", "21.5")]);
    within("a delivery", sink.next())
        .await
        .settle(Outcome::Indeterminate);
    sink.accept().await;
    assert_eq!(sent.await, [Outcome::Receipt]);
    assert_eq!(gate.row("archive").duplicates_possible, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_adapter_does_not_change_the_state_of_its_route() {
    let mut gate = Gate::start(&archive("")).await;
    let old = gate.route("archive");
    gate.reload(&archive("max_hops = 3")).await;
    let new = gate.route("archive");
    for end in [End::Source, End::Sink] {
        new.ends().set_state(end, ConnectionState::Connected);
    }
    let down = ConnectionState::Reconnecting("the broker is disconnected".into());
    old.ends().set_state(End::Sink, down.clone());
    assert_eq!(gate.state("archive").0, RouteState::Idle);
    new.ends().set_state(End::Sink, down);
    assert_eq!(gate.state("archive").0, RouteState::Retrying);
}

/// An adapter that stays holds no path of a route that is gone, and whoever does keeps that route from coming back no longer. [gateway 7.4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_7_4_a_route_that_was_removed_can_be_put_back() {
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
to = {{ listen = "mqtt", topic = "{{topic}}", qos = 1 }}
{ANY_PEER}
"##
    );
    let mut gate = Gate::start(&archive(&routes)).await;
    // Components and idle clients may keep the handles of a removed route.
    let (adapter, idle) = (gate.route("down"), gate.route("up").ends().source());
    gate.reload(&archive(ANY_PEER)).await;
    let listener = gate.listener(0).0;
    eventually("a free path", || listener.puller("/down").is_ok()).await;
    gate.reload(&archive(&routes)).await;

    let mut queue = gate.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client(&gate));
    let connected = within("connect", pusher.connect(&gate.url("/down"))).await;
    connected.unwrap();
    let meta = TransferMeta::default().with_topic("door");
    pusher.send_with(meta, b"back").await.unwrap();
    let delivery = within("the delivery", queue.next()).await;
    assert_eq!(delivery.envelope.payload, "back");
    delivery.settle(Outcome::Receipt);
    drop((adapter, idle));
}

/// With `reply` the route carries a question, and the answer goes back to whoever asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_a_question_crosses_and_its_answer_returns() {
    let tables = archive("delivery = \"at-most-once\"\ntimeout = \"5s\"")
        .replace("{rest}\" }", "{rest}\", reply = \"response-topic\" }");
    let gate = Gate::start(&tables).await;
    let mut sink = gate.sink("archive");
    assert!(gate.route("archive").config().route.is_request);
    let answer = Outcome::Reply(Box::new(Reply {
        payload: "22".into(),
        ..Reply::default()
    }));
    let reply = async {
        within("a request", sink.next())
            .await
            .settle(answer.clone())
    };
    let (received, ()) = tokio::join!(gate.send("archive", message("plant.7.temp", "?")), reply);
    assert_eq!(received, answer);
}
