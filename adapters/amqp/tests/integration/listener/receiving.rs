//! Tests of clients that receive messages, and of the messages that they do not accept.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::CloseReason;
use weida_amqp::amqp10::codec::{
    Attach, DeliveryState, ExpiryPolicy, ReceiverSettleMode, Role, Source, Target, Value,
};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckAction, ConnectionState, Envelope, MemoryRouteTable, Outcome, Pattern, Refusal, RouteTable,
    SourceHandle, Topic, WEIDA,
};
use weida_testkit::{SteppedClock, eventually};

use crate::listener::client::{Client, payload};
use crate::listener::harness::{Harness, TIMEOUT, config, time};
use crate::reload::reload;

pub(crate) fn envelope(payload: &str) -> Envelope {
    let topic = Topic::new(&WEIDA, "eu.new");
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(topic, payload, Instant::now())
}

#[tokio::test]
async fn outcome_is_the_receivers_disposition() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    assert!(matches!(
        harness.route_table.state_of("out"),
        Some(ConnectionState::Reconnecting(_))
    ));
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(
        harness.route_table.state_of("out"),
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
        client.settle(id, state).await;
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), expected);
    }
    drop(client);
    let is_disconnected = || {
        matches!(
            harness.route_table.state_of("out"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(is_disconnected, TIMEOUT).await);
    harness.stop().await;
}

/// Starts a retrying route to the address `out`, and pushes these payloads.
async fn start_route(payloads: &[&str], idle_timeout: Duration) -> (Harness, SourceHandle) {
    let route_table = MemoryRouteTable::new();
    let millisecond = Duration::from_millis(1);
    let settings = RouteSettings {
        backoff: (millisecond, millisecond),
        buffer_bytes: 1 << 30,
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    route_table.store_dead_letters();
    let mut source = route_table.source(&"out".into()).unwrap();
    for (tag, payload) in (0..).zip(payloads) {
        source.push(Some(tag), envelope(payload));
    }
    source.acks(&mut Vec::new()).now_or_never();
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.idle_timeout = time(idle_timeout);
    (Harness::start(route_table, config).await, source)
}

async fn assert_all_delivered(harness: &Harness, source: &mut SourceHandle) {
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        timeout(TIMEOUT, source.acks(&mut acks)).await.unwrap();
    }
    assert!(
        acks.iter().all(|ack| ack.action == AckAction::Acknowledge),
        "{acks:?}"
    );
    assert!(harness.route_table.dead_letters().is_empty());
}

#[tokio::test]
async fn messages_of_a_dead_receiver_go_to_the_next_one_in_order() {
    let payloads = ["1", "2", "3", "4", "5", "6", "7", "8"];
    let (harness, mut source) = start_route(&payloads, TIMEOUT).await;
    let mut first = Client::connect(harness.addr).await;
    first.receiver(0, "out", 5).await.unwrap();
    for _ in 0..5 {
        assert_eq!(first.receive().await.1.header.delivery_count, 0);
    }
    drop(first);
    assert!(eventually(|| !harness.route_table.route("out").is_connected(), TIMEOUT).await);
    let mut second = Client::connect(harness.addr).await;
    second.receiver(0, "out", 100).await.unwrap();
    for (index, expected) in payloads.iter().enumerate() {
        let (id, message) = second.receive().await;
        assert_eq!(payload(&message), expected.as_bytes());
        assert_eq!(message.header.delivery_count, u32::from(index < 5));
        second.settle(id, DeliveryState::Accepted).await;
    }
    assert_all_delivered(&harness, &mut source).await;
    harness.stop().await;
}

/// Attaches a receiver and expects these payloads, which it leaves unsettled or accepts.
async fn receive_all(harness: &Harness, payloads: &[&str], accepts: bool) -> Client {
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    for expected in payloads {
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), expected.as_bytes());
        if accepts {
            client.settle(id, DeliveryState::Accepted).await;
        }
    }
    client
}

#[tokio::test]
async fn message_that_keeps_killing_its_receiver_is_dead_lettered_alone() {
    let (harness, _source) = start_route(&["1", "2", "3"], TIMEOUT).await;
    for payloads in [&["1", "2", "3"][..], &["1", "2", "3"], &["1"], &["1"]] {
        drop(receive_all(&harness, payloads, false).await);
        assert!(eventually(|| !harness.route_table.route("out").is_connected(), TIMEOUT).await);
    }
    let mut client = receive_all(&harness, &[], false).await;
    let mut accepted = Vec::new();
    // A probe can fail with its connection, and the next one then passes it.
    while !accepted.ends_with(&[b"2".to_vec(), b"3".to_vec()]) {
        let (id, message) = client.receive().await;
        if payload(&message) == b"1".as_slice() {
            drop(client);
            assert!(eventually(|| !harness.route_table.route("out").is_connected(), TIMEOUT).await);
            client = receive_all(&harness, &[], false).await;
        } else {
            client.settle(id, DeliveryState::Accepted).await;
            accepted.push(payload(&message).to_vec());
        }
    }
    assert!(
        eventually(
            || harness.route_table.route("out").unfinished() == 0,
            TIMEOUT
        )
        .await
    );
    let dead_letters = harness.route_table.dead_letters().into_iter();
    assert_eq!(
        Vec::from_iter(dead_letters.map(|(envelope, _)| envelope.payload)),
        ["1"]
    );
}

#[tokio::test]
async fn reload_gives_the_unsettled_messages_to_the_next_receiver_in_order() {
    let (harness, mut source) = start_route(&["1", "2", "3"], TIMEOUT).await;
    let mut old = receive_all(&harness, &["1", "2", "3"], false).await;
    let route_table = harness.route_table.clone();
    let context = reload(&route_table, "out");
    harness.begin_stop();
    source.push(Some(3), envelope("4"));
    source.acks(&mut Vec::new()).now_or_never();
    old.settle(0, DeliveryState::Accepted).await;
    assert!(eventually(|| route_table.counters("out").delivered == 1, TIMEOUT).await);
    drop(old);
    harness.stop().await;

    let harness = Harness::start_on(route_table, context, config(&[("out", Pattern::Pull)])).await;
    let _client = receive_all(&harness, &["2", "3", "4"], true).await;
    assert_all_delivered(&harness, &mut source).await;
}

#[tokio::test]
async fn failed_delivery_increments_the_delivery_count() {
    let (harness, mut source) = start_route(&["1"], TIMEOUT).await;
    let mut client = Client::connect(harness.addr).await;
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
        client.settle(id, state).await;
    }
    assert_all_delivered(&harness, &mut source).await;
    harness.stop().await;
}

#[tokio::test]
async fn releasing_or_detaching_does_not_count_as_an_attempt() {
    let (harness, mut source) = start_route(&["1"], TIMEOUT).await;
    let mut client = Client::connect(harness.addr).await;
    for _ in 0..20 {
        client.receiver(0, "out", 2).await.unwrap();
        let (id, _) = client.receive().await;
        client.settle(id, DeliveryState::Released).await;
        client.receive().await;
        client.detach(0, true).await;
    }
    client.receiver(0, "out", 1).await.unwrap();
    let (id, _) = client.receive().await;
    client.settle(id, DeliveryState::Accepted).await;
    assert_all_delivered(&harness, &mut source).await;
    harness.stop().await;
}

#[tokio::test]
async fn receiver_that_settles_nothing_does_not_stall_the_other_links() {
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_egress("slow", 8);
    let fast = route_table.add_egress("fast", 8);
    let routes = [("slow", Pattern::Pull), ("fast", Pattern::Pull)];
    let harness = Harness::start(route_table, config(&routes)).await;
    let mut client = Client::connect(harness.addr).await;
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
    client.settle(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    drop(client);
    harness.stop().await;
}

/// The client's messages go to the next client.
#[tokio::test]
async fn client_that_stops_reading_is_disconnected() {
    let _clock = SteppedClock::start();
    const COUNT: usize = 3;
    // Larger than the socket buffers can grow.
    const BYTES: usize = 16 << 20;
    let large = "x".repeat(BYTES);
    let (harness, mut source) = start_route(&[&*large; COUNT], Duration::from_secs(5)).await;
    let mut stuck = Client::connect_with_small_buffer(harness.addr).await;
    stuck.receiver(0, "out", 1000).await.unwrap();
    let lost = || harness.metrics.closed(CloseReason::Lost).get() == 1;
    let fast_forward = async {
        while !lost() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            tokio::time::advance(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, fast_forward).await.unwrap();
    let mut next = Client::connect(harness.addr).await;
    next.receiver(0, "out", 1000).await.unwrap();
    for _ in 0..COUNT {
        let (id, _) = next.receive().await;
        next.settle(id, DeliveryState::Accepted).await;
    }
    assert_all_delivered(&harness, &mut source).await;
    drop(stuck);
    harness.stop().await;
}

#[tokio::test]
async fn fan_out_sends_a_copy_to_every_client() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Subscribe)])).await;
    assert!(out.push(envelope("0")).await.had_no_subscribers());
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = Client::connect(harness.addr).await;
        client.receiver(0, "out", 10).await.unwrap();
        clients.push(client);
    }
    let settled = out.push(envelope("1"));
    let copies = Outcome::Published {
        copies: 3,
        dropped: 0,
    };
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), copies);
    for client in &mut clients {
        assert_eq!(payload(&client.receive().await.1), b"1");
    }
    harness.stop().await;
}

/// A fan-out address applies a topic filter, and refuses any other.
#[tokio::test]
async fn a_topic_filter_is_applied() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Subscribe)])).await;
    let mut client = Client::connect(harness.addr).await;
    let filter = |kind: &str, text: &str| {
        let name = format!("apache.org:{kind}:string");
        let described = (Value::Symbol(name.into()), Value::String(text.into()));
        (
            Value::Symbol(kind.into()),
            Value::Described(Box::new(described)),
        )
    };
    let topics = filter("legacy-amqp-topic-binding", "eu.#");
    let source = |filters| Source {
        address: Some("out".into()),
        filter: Value::Map(filters),
        ..Source::default()
    };
    let selected = source(vec![filter("selector-filter", "a = 1"), topics.clone()]);
    let refused = client.receiver_of(1, selected).await.unwrap_err();
    assert_eq!(&*refused, "amqp:not-implemented");
    let response = client
        .receiver_of(0, source(vec![topics.clone()]))
        .await
        .unwrap();
    assert_eq!(response.source.unwrap().filter, Value::Map(vec![topics]));
    client.grant_credit(0, 10).await;
    for topic in ["us.new", "eu.new", "us.old", "eu.old"] {
        let mut message = envelope(topic);
        message.topic = Topic::new(&WEIDA, topic);
        assert_eq!(
            out.push(message).await.had_no_subscribers(),
            topic.starts_with("us")
        );
    }
    for topic in ["eu.new", "eu.old"] {
        assert_eq!(payload(&client.receive().await.1), topic.as_bytes());
    }
    harness.stop().await;
}

/// The response does not state a durability that the listener does not provide.
#[tokio::test]
async fn unsupported_durability_is_downgraded() {
    let requested = Source {
        address: Some("out".into()),
        durable: 2,
        expiry: ExpiryPolicy::Never,
        ..Source::default()
    };
    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(harness.addr).await;
    let attached = client.receiver_of(0, requested).await.unwrap();
    let source = attached.source.unwrap();
    assert_eq!(
        (source.durable, source.expiry),
        (0, ExpiryPolicy::LinkDetach)
    );
    harness.stop().await;
}

#[tokio::test]
async fn receiver_settle_mode_is_always_first() {
    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(harness.addr).await;
    let response = client
        .attach(receiver_attach(ReceiverSettleMode::Second, None))
        .await;
    assert_eq!(response.unwrap().rcv_settle_mode, ReceiverSettleMode::First);
    harness.stop().await;
}

/// An `unsettled` map, even an empty one, requests resumption.
#[tokio::test]
async fn non_durable_link_cannot_be_resumed() {
    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(harness.addr).await;
    let unsettled = Some(Value::Map(Vec::new()));
    let refused = client.attach(receiver_attach(ReceiverSettleMode::First, unsettled));
    assert_eq!(&*refused.await.unwrap_err(), "amqp:not-found");
    harness.stop().await;
}

fn receiver_attach(rcv_settle_mode: ReceiverSettleMode, unsettled: Option<Value>) -> Attach {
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

#[tokio::test]
async fn maximum_credit_does_not_block_the_connection() {
    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("out", 8);
    route_table.add_ingress("in", Outcome::Receipt);
    let routes = [("out", Pattern::Pull), ("in", Pattern::Push)];
    let harness = Harness::start(route_table, config(&routes)).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", u32::MAX).await.unwrap();
    client.sender(1, "in").await.unwrap();
    let id = client
        .send(1, &crate::listener::client::message("a", "1"))
        .await;
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    harness.stop().await;
}

#[tokio::test]
async fn three_hundred_links_share_one_subscription() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Subscribe)])).await;
    let mut clients = Vec::new();
    for _ in 0..5 {
        let mut client = Client::connect(harness.addr).await;
        for handle in 0..60 {
            client.receiver(handle, "out", 1).await.unwrap();
        }
        clients.push(client);
    }
    let settled = out.push(envelope("1"));
    let expected = Outcome::Published {
        copies: 300,
        dropped: 0,
    };
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), expected);
    harness.stop().await;
}

#[tokio::test]
async fn client_lists_the_addresses_of_its_links() {
    let route_table = MemoryRouteTable::new();
    let _jobs = route_table.add_egress("jobs", 8);
    let registry = route_table.context().client_registry();
    let harness = Harness::start(route_table, config(&[("jobs", Pattern::Pull)])).await;
    let lists = |expected: &[&str]| {
        let mut clients = registry.clients().into_values();
        clients.any(|client| client.subscriptions() == expected)
    };
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "jobs", 1).await.unwrap();
    assert!(eventually(|| lists(&["jobs"]), TIMEOUT).await);
    client.detach(0, true).await;
    assert!(eventually(|| lists(&[]), TIMEOUT).await);
    harness.stop().await;
}
