//! What clients read, and what becomes of what they do not take. [amqp 5.3]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::Closed;
use weida_amqp::amqp10::codec::{
    Attach, DeliveryState, Expiry, ReceiverSettleMode, Role, Source, Target, Value,
};
use weida_bridge::{DropCause, Envelope, MemoryFabric, Outcome, Pattern, Reach, Refusal, RouteId};
use weida_core::Topic;
use weida_testkit::eventually;

use crate::client::{Client, payload};
use crate::world::{PATIENCE, World, config};

pub(crate) fn envelope(payload: &str) -> Envelope {
    let topic = Topic::new("eu.new").unwrap();
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(RouteId::new("out"), topic, payload, Instant::now())
}

/// A weida pusher hears "accepted" when a client said so. [gateway 8]
#[tokio::test]
async fn a_pulled_message_is_settled_by_its_reader() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    assert!(matches!(world.fabric.reach_of("out"), Some(Reach::Away(_))));
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(world.fabric.reach_of("out"), Some(Reach::Here));
    for (state, expected) in [
        (DeliveryState::Accepted, Outcome::Accepted),
        (
            DeliveryState::Rejected(None),
            Outcome::Refused(Refusal::Rejected),
        ),
    ] {
        let settled = out.push(envelope("1")).await.unwrap();
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), b"1");
        assert_eq!(message.properties.subject.as_deref(), Some("eu.new"));
        client.dispose(id, state).await;
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), expected);
    }
    drop(client);
    let away = || matches!(world.fabric.reach_of("out"), Some(Reach::Away(_)));
    assert!(eventually(away, PATIENCE).await);
    world.stop().await;
}

/// What one client gives back, or takes with it, another one gets, with the attempt counted. [amqp 5.3]
#[tokio::test]
async fn a_message_that_comes_back_goes_to_the_next_client() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    let mut first = Client::connect(world.addr).await;
    first.receiver(0, "out", 1).await.unwrap();
    let settled = out.push(envelope("1")).await.unwrap();
    let (id, message) = first.receive().await;
    assert_eq!(message.header.delivery_count, 0);
    let mut second = Client::connect(world.addr).await;
    second.receiver(0, "out", 1).await.unwrap();
    first.dispose(id, DeliveryState::Released).await;
    let (_, message) = second.receive().await;
    assert_eq!(message.header.delivery_count, 0, "it was not touched");
    drop(second);
    first.grant(0, 10).await;
    let (id, message) = first.receive().await;
    assert_eq!(
        message.header.delivery_count, 1,
        "nobody knows what it did with it"
    );
    first.dispose(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    world.stop().await;
}

/// What a client gives back again and again has an end, and is in nobody's way until then. [amqp 5.3]
#[tokio::test]
async fn a_message_that_nobody_wants_has_an_end() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.egress[0].max_attempts = 4;
    let world = World::start(fabric, config).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    let bad = out.push(envelope("bad")).await.unwrap();
    let good = out.push(envelope("good")).await.unwrap();
    for _ in 0..5 {
        let (id, message) = client.receive().await;
        let state = match payload(&message) {
            b"bad" => DeliveryState::Released,
            _ => DeliveryState::Accepted,
        };
        client.dispose(id, state).await;
    }
    assert_eq!(timeout(PATIENCE, good).await.unwrap(), Outcome::Accepted);
    let ended = timeout(PATIENCE, bad).await.unwrap();
    assert_eq!(ended, Outcome::Dropped(DropCause::AttemptsExhausted));
    world.stop().await;
}

/// Whoever takes nothing of what waits for it is given up, and its messages go to the next client. [amqp 16]
#[tokio::test]
async fn amqp_16_a_client_that_does_not_read_is_given_up() {
    const COUNT: usize = 3;
    // More than the buffers of a connection grow to.
    const BYTES: usize = 16 << 20;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", COUNT);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listeners[0].idle_timeout = Duration::from_secs(2);
    let world = World::start(fabric, config).await;
    let mut stuck = Client::connect_narrow(world.addr).await;
    stuck.receiver(0, "out", 1000).await.unwrap();
    let mut settled = Vec::new();
    for _ in 0..COUNT {
        settled.push(out.push(envelope(&"x".repeat(BYTES))).await.unwrap());
    }
    let lost = || world.metrics.closed(Closed::Lost).get() == 1;
    assert!(eventually(lost, PATIENCE).await);
    let mut next = Client::connect(world.addr).await;
    next.receiver(0, "out", 1000).await.unwrap();
    for _ in 0..COUNT {
        let (id, _) = next.receive().await;
        next.dispose(id, DeliveryState::Accepted).await;
    }
    for settled in settled {
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    }
    drop(stuck);
    world.stop().await;
}

/// Every reader of a fan-out gets its own copy, and nobody waits for them.
#[tokio::test]
async fn a_subscribed_message_goes_to_every_client() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Subscribe)])).await;
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = Client::connect(world.addr).await;
        client.receiver(0, "out", 10).await.unwrap();
        clients.push(client);
    }
    let settled = out.push(envelope("1")).await.unwrap();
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
        message.topic = Topic::new(topic).unwrap();
        out.push(message).await.unwrap().await;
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
        config.listeners[0].strict_terminus = strict;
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
    let settled = out.push(envelope("1")).await.unwrap();
    let all = Outcome::Fanned {
        copies: 300,
        dropped: 0,
    };
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), all);
    world.stop().await;
}
