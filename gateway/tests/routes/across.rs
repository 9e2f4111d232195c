//! Routes between two foreign ends, with an adapter at both of them that knows `weida-bridge` and nothing else. `[gateway.md 1]`

use std::time::Duration;

use tokio::task::JoinHandle;
use weida::TransferMeta;
use weida_bridge::metrics::RouteState;
use weida_bridge::{
    AckOn, Captures, Deliveries, Direction, DropCause, Fabric, GatewayId, Outcome, Pattern, Reach,
    Refusal, Reply, Route, RouteId, Scope, WEIDA,
};

use crate::world::{ANY_PEER, Gate, Peer, configure, eventually, message, within};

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

/// The half of an adapter that takes what a route delivers: it spells the name and says what became of the message.
struct Sink {
    route: Route,
    filter: String,
    deliveries: Deliveries,
}

impl Sink {
    fn of(gate: &Gate, name: &str) -> Self {
        let handle = gate.route(name);
        let id = RouteId::new(name);
        gate.fabric.reach(&id, Direction::Ingress, Reach::Here);
        gate.fabric.reach(&id, Direction::Egress, Reach::Here);
        Self {
            route: handle.config().outward().clone(),
            filter: handle.config().source_filter(),
            deliveries: gate.fabric.deliveries(&id).unwrap(),
        }
    }

    /// Takes one message and answers it; its name there comes back.
    async fn take(&mut self, outcome: Outcome) -> String {
        let delivery = within("a delivery", self.deliveries.next()).await.unwrap();
        let envelope = &delivery.envelope;
        let captures = Captures::new(&WEIDA, &self.filter, envelope.topic.as_str())
            .meta(&envelope.meta)
            .user(envelope.login());
        let name = self.route.topic.render(&captures).unwrap();
        delivery.settle(outcome);
        name
    }
}

#[expect(clippy::disallowed_methods, reason = "each test awaits what it gets")]
fn sending(gate: &Gate, route: &'static str, topic: &'static str) -> JoinHandle<Outcome> {
    let mut ingress = gate.ingress(route);
    tokio::task::spawn(async move {
        let message = message(route, topic, "21.5");
        let ready = within("room", ingress.ready()).await.unwrap();
        tower_service::Service::call(ready, message).await.unwrap()
    })
}

/// Each adapter sees the half it knows, the name is built at the destination, and the source hears what the destination said.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_1_the_destination_settles_the_source() {
    let gate = Gate::start(&archive("")).await;
    let mut sink = Sink::of(&gate, "archive");
    let route = gate.route("archive");
    let seen = &route.config().route;
    assert_eq!(
        (seen.direction, seen.pattern),
        (Direction::Ingress, Pattern::Push)
    );
    assert!(seen.topic.is_identity());
    assert_eq!(
        (sink.route.direction, sink.route.pattern),
        (Direction::Egress, Pattern::Pull)
    );
    assert_eq!(
        (seen.ack_on, sink.route.ack_on),
        (AckOn::Receipt, AckOn::Receipt)
    );

    for outcome in [
        Outcome::Receipt,
        Outcome::Refused(Refusal::Rejected),
        Outcome::Dropped(DropCause::BadName),
    ] {
        let sent = sending(&gate, "archive", "plant.7%2E1.temp.a");
        assert_eq!(sink.take(outcome.clone()).await, "copy/7.1/temp/a");
        assert_eq!(within("the outcome", sent).await.unwrap(), outcome);
    }
    let row = gate.row("archive");
    assert_eq!((row.received, row.delivered, row.difference()), (3, 1, 0));
    assert!(
        gate.fabric.deliveries(&RouteId::new("archive")).is_err(),
        "taken once"
    );
}

/// What is not known is tried again, because the source promised to keep it, and marked as what may come twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconciled_4_an_unknown_end_is_sent_again() {
    let gate = Gate::start(&archive("")).await;
    let mut sink = Sink::of(&gate, "archive");
    let sent = sending(&gate, "archive", "plant.7.temp");
    sink.take(Outcome::Indeterminate).await;
    sink.take(Outcome::Receipt).await;
    assert_eq!(within("the outcome", sent).await.unwrap(), Outcome::Receipt);
    assert_eq!(gate.route("archive").parts().stats.duplicates_possible(), 1);
}

/// The two ends are known apart: a destination that is away holds the message, a source that is away holds nothing, and the
/// state of the route names whichever it is. [reconciled R8]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rule_6_each_end_has_its_own_reach() {
    let gate = Gate::start(&archive("")).await;
    let mut sink = Sink::of(&gate, "archive");
    let (id, route) = (RouteId::new("archive"), gate.route("archive"));
    let state = || route.state(tokio::time::Instant::now());

    gate.fabric
        .reach(&id, Direction::Ingress, Reach::Away("the source is away"));
    assert_eq!(state(), (RouteState::Retrying, Some("the source is away")));
    let sent = sending(&gate, "archive", "plant.7.temp");
    sink.take(Outcome::Receipt).await;
    assert_eq!(within("the outcome", sent).await.unwrap(), Outcome::Receipt);

    gate.fabric.reach(&id, Direction::Ingress, Reach::Here);
    gate.fabric.reach(
        &id,
        Direction::Egress,
        Reach::Away("the destination is disconnected"),
    );
    let sent = sending(&gate, "archive", "plant.7.temp");
    eventually("it waits", || route.parts().ledger.snapshot().queued == 1).await;
    assert_eq!(
        state(),
        (
            RouteState::Retrying,
            Some("the destination is disconnected")
        )
    );
    assert!(sink.deliveries.try_next().is_none());
    gate.fabric.reach(&id, Direction::Egress, Reach::Here);
    sink.take(Outcome::Receipt).await;
    assert_eq!(within("the outcome", sent).await.unwrap(), Outcome::Receipt);
}

/// A route has another adapter after a reload: the last word of the one before says nothing of it. [gateway 7.4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_7_4_an_adapter_that_ends_closes_no_other_ones_gate() {
    let gate = Gate::start(&archive("")).await;
    let (id, old) = (RouteId::new("archive"), gate.fabric.seam());
    let ends = [Direction::Ingress, Direction::Egress];
    let state = || gate.route("archive").state(tokio::time::Instant::now()).0;
    for end in ends {
        old.reach(&id, end, Reach::Here);
    }
    assert_eq!(state(), RouteState::Idle);
    let folder = tempfile::tempdir().unwrap();
    let next = configure(folder.path(), &archive("max_hops = 3"));
    let others = gate.fabric.others(&next);
    let draft = gate.fabric.prepare(&next, GatewayId([1; 8]), &others);
    let draft = draft.unwrap();
    let new = draft.seam();
    let scope = || Scope::new(&gate.cut, Duration::from_secs(1));
    let (mut sources, mut dials) = (scope(), scope());
    draft.commit(&next, &mut sources, &mut dials);
    for end in ends {
        new.reach(&id, end, Reach::Here);
    }
    old.reach(&id, Direction::Egress, Reach::Away("the gateway stops"));
    assert_eq!(state(), RouteState::Idle);
    new.reach(&id, Direction::Egress, Reach::Away("it is gone"));
    assert_eq!(state(), RouteState::Retrying);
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
    let gate = Gate::start(&archive(&routes)).await;
    // An adapter of another route, and a client that sends nothing more.
    let (adapter, idle) = (gate.fabric.seam(), gate.ingress("up"));
    let folder = tempfile::tempdir().unwrap();
    let scope = || Scope::new(&gate.cut, Duration::from_secs(1));
    let (mut sources, mut dials) = (scope(), scope());
    let mut reload = |tables: &str| {
        let next = configure(folder.path(), tables);
        let others = gate.fabric.others(&next);
        let draft = gate.fabric.prepare(&next, GatewayId([1; 8]), &others);
        draft.unwrap().commit(&next, &mut sources, &mut dials);
    };
    reload(&archive(ANY_PEER));
    let listener = &gate.fabric.sides()[0].listener;
    eventually("a free path", || listener.puller("/down").is_ok()).await;
    assert!(listener.publisher("/up").is_err(), "the client has it");
    reload(&archive(&routes));

    let mut queue = gate.fabric.deliveries(&RouteId::new("down")).unwrap();
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client(&gate));
    let connected = within("connect", pusher.connect(&gate.url("/down"))).await;
    connected.unwrap();
    let meta = TransferMeta::default().with_topic("door");
    pusher.send_with(meta, b"back").await.unwrap();
    let delivery = within("the delivery", queue.next()).await.unwrap();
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
    let mut sink = Sink::of(&gate, "archive");
    let route = gate.route("archive");
    assert_eq!(route.config().route.pattern, Pattern::Request);
    assert_eq!(sink.route.pattern, Pattern::Reply);
    assert_eq!(route.config().route.timeout, Some(Duration::from_secs(5)));
    let asked = sending(&gate, "archive", "plant.7.temp");
    let answer = Outcome::Reply(Box::new(Reply {
        payload: "22".into(),
        ..Reply::default()
    }));
    sink.take(answer.clone()).await;
    assert_eq!(within("the answer", asked).await.unwrap(), answer);
}
