//! What clients read, and what becomes of what they do not take. [amqp 5.3]

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::Closed;
use weida_amqp::amqp10::codec::{
    Attach, DeliveryState, Expiry, ReceiverSettleMode, Role, Source, Target, Value,
};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckAction, ConnectionState, Envelope, Fabric, MemoryFabric, Outcome, Pattern, Refusal,
    SourceHandle, Topic, WEIDA,
};
use weida_testkit::eventually;

use crate::client::{Client, payload};
use crate::reload::reload;
use crate::world::{PATIENCE, World, config, time};

pub(crate) fn envelope(payload: &str) -> Envelope {
    let topic = Topic::new(&WEIDA, "eu.new");
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(topic, payload, Instant::now())
}

/// A weida pusher hears "accepted" when a client said so. [gateway 8]
#[tokio::test]
async fn a_pulled_message_is_settled_by_its_reader() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    assert!(matches!(
        world.fabric.state_of("out"),
        Some(ConnectionState::Reconnecting(_))
    ));
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(
        world.fabric.state_of("out"),
        Some(ConnectionState::Connected)
    );
    for (state, expected) in [
        (DeliveryState::Accepted, Outcome::Accepted),
        (
            DeliveryState::Rejected(None),
            Outcome::Refused(Refusal::Rejected),
        ),
    ] {
        let settled = out.push(envelope("1"));
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), b"1");
        assert_eq!(message.properties.subject.as_deref(), Some("eu.new"));
        client.dispose(id, state).await;
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), expected);
    }
    drop(client);
    let away = || {
        matches!(
            world.fabric.state_of("out"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(away, PATIENCE).await);
    world.stop().await;
}

/// Starts a retrying route to the address `out`, and pushes these payloads.
async fn start_route(payloads: &[&str], idle_timeout: Duration) -> (World, SourceHandle) {
    let fabric = MemoryFabric::new();
    let millisecond = Duration::from_millis(1);
    let settings = RouteSettings {
        backoff: (millisecond, millisecond),
        buffer_bytes: 1 << 30,
        ..RouteSettings::default()
    };
    fabric.add_route("out", settings);
    fabric.keep_letters();
    let mut source = fabric.source(&"out".into()).unwrap();
    for (tag, payload) in (0..).zip(payloads) {
        source.push(Some(tag), envelope(payload));
    }
    source.acks(&mut Vec::new()).now_or_never();
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.idle_timeout = time(idle_timeout);
    (World::start(fabric, config).await, source)
}

async fn all_delivered(world: &World, source: &mut SourceHandle) {
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        timeout(PATIENCE, source.acks(&mut acks)).await.unwrap();
    }
    assert!(
        acks.iter().all(|ack| ack.action == AckAction::Acknowledge),
        "{acks:?}"
    );
    assert!(world.fabric.buried().is_empty());
}

#[tokio::test]
async fn messages_of_a_dead_receiver_go_to_the_next_one_in_order() {
    let payloads = ["1", "2", "3", "4", "5", "6", "7", "8"];
    let (world, mut source) = start_route(&payloads, PATIENCE).await;
    let mut first = Client::connect(world.addr).await;
    first.receiver(0, "out", 5).await.unwrap();
    for _ in 0..5 {
        assert_eq!(first.receive().await.1.header.delivery_count, 0);
    }
    drop(first);
    assert!(eventually(|| !world.fabric.route("out").is_connected(), PATIENCE).await);
    let mut second = Client::connect(world.addr).await;
    second.receiver(0, "out", 100).await.unwrap();
    for (index, expected) in payloads.iter().enumerate() {
        let (id, message) = second.receive().await;
        assert_eq!(payload(&message), expected.as_bytes());
        assert_eq!(message.header.delivery_count, u32::from(index < 5));
        second.dispose(id, DeliveryState::Accepted).await;
    }
    all_delivered(&world, &mut source).await;
    world.stop().await;
}

/// Attaches a receiver and expects these payloads, which it leaves unsettled or accepts.
async fn receive_all(world: &World, payloads: &[&str], accepts: bool) -> Client {
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    for expected in payloads {
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), expected.as_bytes());
        if accepts {
            client.dispose(id, DeliveryState::Accepted).await;
        }
    }
    client
}

#[tokio::test]
async fn message_that_keeps_killing_its_receiver_is_dead_lettered_alone() {
    let (world, _source) = start_route(&["1", "2", "3"], PATIENCE).await;
    for payloads in [&["1", "2", "3"][..], &["1", "2", "3"], &["1"], &["1"]] {
        drop(receive_all(&world, payloads, false).await);
        assert!(eventually(|| !world.fabric.route("out").is_connected(), PATIENCE).await);
    }
    let _client = receive_all(&world, &["2", "3"], true).await;
    assert!(eventually(|| world.fabric.route("out").unfinished() == 0, PATIENCE).await);
    let letters = world.fabric.buried().into_iter();
    assert_eq!(
        Vec::from_iter(letters.map(|(letter, _)| letter.payload)),
        ["1"]
    );
}

#[tokio::test]
async fn reload_gives_the_unsettled_messages_to_the_next_receiver_in_order() {
    let (world, mut source) = start_route(&["1", "2", "3"], PATIENCE).await;
    let mut old = receive_all(&world, &["1", "2", "3"], false).await;
    let fabric = world.fabric.clone();
    let routes = reload(&fabric, "out");
    world.begin_stop();
    source.push(Some(3), envelope("4"));
    source.acks(&mut Vec::new()).now_or_never();
    old.dispose(0, DeliveryState::Accepted).await;
    assert!(eventually(|| fabric.counters("out").delivered == 1, PATIENCE).await);
    drop(old);
    world.stop().await;

    let world = World::start_on(fabric, routes, config(&[("out", Pattern::Pull)])).await;
    let _client = receive_all(&world, &["2", "3", "4"], true).await;
    all_delivered(&world, &mut source).await;
}

#[tokio::test]
async fn failed_delivery_increments_the_delivery_count() {
    let (world, mut source) = start_route(&["1"], PATIENCE).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    let failed = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: false,
    };
    for (count, state) in [
        (0, DeliveryState::Released),
        (0, failed.clone()),
        (1, failed),
        (2, DeliveryState::Accepted),
    ] {
        let (id, message) = client.receive().await;
        assert_eq!(message.header.delivery_count, count);
        client.dispose(id, state).await;
    }
    all_delivered(&world, &mut source).await;
    world.stop().await;
}

#[tokio::test]
async fn releasing_or_detaching_spends_no_attempts() {
    let (world, mut source) = start_route(&["1"], PATIENCE).await;
    let mut client = Client::connect(world.addr).await;
    for _ in 0..20 {
        client.receiver(0, "out", 2).await.unwrap();
        let (id, _) = client.receive().await;
        client.dispose(id, DeliveryState::Released).await;
        client.receive().await;
        client.detach(0, true).await;
    }
    client.receiver(0, "out", 1).await.unwrap();
    let (id, _) = client.receive().await;
    client.dispose(id, DeliveryState::Accepted).await;
    all_delivered(&world, &mut source).await;
    world.stop().await;
}

#[tokio::test]
async fn receiver_that_settles_nothing_does_not_stall_the_other_links() {
    let fabric = MemoryFabric::new();
    let (slow, fast) = (fabric.add_egress("slow", 8), fabric.add_egress("fast", 8));
    let routes = [("slow", Pattern::Pull), ("fast", Pattern::Pull)];
    let world = World::start(fabric, config(&routes)).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "slow", 100).await.unwrap();
    client.receiver(1, "fast", 100).await.unwrap();
    for _ in 0..8 {
        drop(slow.push(envelope(&"x".repeat(512 << 10))));
        client.receive().await;
    }
    let mut long = envelope("1");
    long.topic = Topic::new(&WEIDA, "a".repeat(1000));
    let settled = fast.push(long);
    let (id, message) = client.receive().await;
    assert_eq!(message.properties.subject.unwrap().len(), 1000);
    client.dispose(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    drop(client);
    world.stop().await;
}

/// Whoever takes nothing of what waits for it is given up, and its messages go to the next client. [amqp 16]
#[tokio::test]
async fn amqp_16_a_client_that_does_not_read_is_given_up() {
    const COUNT: usize = 3;
    // More than the buffers of a connection grow to.
    const BYTES: usize = 16 << 20;
    let large = "x".repeat(BYTES);
    let (world, mut source) = start_route(&[&*large; COUNT], Duration::from_secs(2)).await;
    let mut stuck = Client::connect_narrow(world.addr).await;
    stuck.receiver(0, "out", 1000).await.unwrap();
    let lost = || world.metrics.closed(Closed::Lost).get() == 1;
    assert!(eventually(lost, PATIENCE).await);
    let mut next = Client::connect(world.addr).await;
    next.receiver(0, "out", 1000).await.unwrap();
    for _ in 0..COUNT {
        let (id, _) = next.receive().await;
        next.dispose(id, DeliveryState::Accepted).await;
    }
    all_delivered(&world, &mut source).await;
    drop(stuck);
    world.stop().await;
}

/// Every reader of a fan-out gets its own copy, and nobody waits for them.
#[tokio::test]
async fn a_subscribed_message_goes_to_every_client() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Subscribe)])).await;
    assert!(out.push(envelope("0")).await.reached_nobody());
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = Client::connect(world.addr).await;
        client.receiver(0, "out", 10).await.unwrap();
        clients.push(client);
    }
    let settled = out.push(envelope("1"));
    let copies = Outcome::Fanned {
        copies: 3,
        dropped: 0,
    };
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), copies);
    for client in &mut clients {
        assert_eq!(payload(&client.receive().await.1), b"1");
    }
    world.stop().await;
}

/// A pattern of subjects is applied where everybody gets copies; what is not applied is left out of the answer. [amqp 4]
#[tokio::test]
async fn amqp_4_a_topic_filter_is_applied() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Subscribe)])).await;
    let mut client = Client::connect(world.addr).await;
    let filter = |kind: &str, text: &str| {
        let name = format!("apache.org:{kind}:string");
        let both = (Value::Symbol(name.into()), Value::String(text.into()));
        (Value::Symbol(kind.into()), Value::Described(Box::new(both)))
    };
    let topics = filter("legacy-amqp-topic-binding", "eu.#");
    let source = Source {
        address: Some("out".into()),
        filter: Value::Map(vec![filter("selector-filter", "a = 1"), topics.clone()]),
        ..Source::default()
    };
    let answer = client.receiver_of(0, source).await.unwrap();
    assert_eq!(answer.source.unwrap().filter, Value::Map(vec![topics]));
    client.grant(0, 10).await;
    for topic in ["us.new", "eu.new", "us.old", "eu.old"] {
        let mut message = envelope(topic);
        message.topic = Topic::new(&WEIDA, topic);
        assert_eq!(
            out.push(message).await.reached_nobody(),
            topic.starts_with("us")
        );
    }
    for topic in ["eu.new", "eu.old"] {
        assert_eq!(payload(&client.receive().await.1), topic.as_bytes());
    }
    world.stop().await;
}

/// Nothing is promised that is not kept: neither durable state nor a filter. [amqp 8] [S8-30]
#[tokio::test]
async fn s8_30_durable_state_is_answered_truthfully_or_refused() {
    let asked = Source {
        address: Some("out".into()),
        durable: 2,
        expiry: Expiry::Never,
        filter: Value::Map(vec![(Value::Symbol("f".into()), Value::String("x".into()))]),
        ..Source::default()
    };
    for strict in [false, true] {
        let fabric = MemoryFabric::new();
        let _out = fabric.add_egress("out", 8);
        let mut config = config(&[("out", Pattern::Pull)]);
        config.listener.options.amqp.strict_terminus = strict;
        let world = World::start(fabric, config).await;
        let mut client = Client::connect(world.addr).await;
        let answer = client.receiver_of(0, asked.clone()).await;
        match answer {
            Ok(attached) => {
                let source = attached.source.unwrap();
                assert!(!strict);
                assert_eq!((source.durable, source.expiry), (0, Expiry::LinkDetach));
                assert_eq!(source.filter, Value::Null);
            }
            Err(condition) => {
                assert!(strict);
                assert_eq!(&*condition, "amqp:not-implemented");
            }
        }
        world.stop().await;
    }
}

/// We answer with what we do, and not with what was asked for. [amqp 14: N9]
#[tokio::test]
async fn amqp_n9_a_receiver_settles_first() {
    let fabric = MemoryFabric::new();
    let _out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(world.addr).await;
    let answer = client
        .attach(reader(ReceiverSettleMode::Second, None))
        .await;
    assert_eq!(answer.unwrap().rcv_settle_mode, ReceiverSettleMode::First);
    world.stop().await;
}

/// A map of unsettled deliveries, even an empty one, asks for a link's earlier life. [amqp 14: N10]
#[tokio::test]
async fn amqp_n10_a_link_has_no_earlier_life() {
    let fabric = MemoryFabric::new();
    let _out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(world.addr).await;
    let unsettled = Some(Value::Map(Vec::new()));
    let refused = client.attach(reader(ReceiverSettleMode::First, unsettled));
    assert_eq!(&*refused.await.unwrap_err(), "amqp:not-found");
    world.stop().await;
}

fn reader(rcv_settle_mode: ReceiverSettleMode, unsettled: Option<Value>) -> Attach {
    Attach {
        rcv_settle_mode,
        unsettled,
        source: Some(Source {
            address: Some("out".into()),
            ..Source::default()
        }),
        target: Some(Target::node(None)),
        ..Attach::new("r", 0, Role::Receiver)
    }
}

/// All the credit that there is costs nothing, and the client is heard on. [amqp 20 B-26]
#[tokio::test]
async fn amqp_20_26_credit_beyond_measure_holds_up_nothing() {
    let fabric = MemoryFabric::new();
    let _out = fabric.add_egress("out", 8);
    fabric.add_ingress("in", Outcome::Receipt);
    let routes = [("out", Pattern::Pull), ("in", Pattern::Push)];
    let world = World::start(fabric, config(&routes)).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", u32::MAX).await.unwrap();
    client.sender(1, "in").await.unwrap();
    let id = client.send(1, &crate::client::message("a", "1")).await;
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    world.stop().await;
}

/// However many links read an address, weida sees the one subscription of its route. [weida S17-35]
#[tokio::test]
async fn amqp_s17_35_three_hundred_links_share_one_subscription() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Subscribe)])).await;
    let mut clients = Vec::new();
    for _ in 0..5 {
        let mut client = Client::connect(world.addr).await;
        for handle in 0..60 {
            client.receiver(handle, "out", 1).await.unwrap();
        }
        clients.push(client);
    }
    let settled = out.push(envelope("1"));
    let all = Outcome::Fanned {
        copies: 300,
        dropped: 0,
    };
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), all);
    world.stop().await;
}
