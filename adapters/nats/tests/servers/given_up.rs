//! Messages that reach `max_deliver` are still delivered; those that cannot be converted are dead
//! letters.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::{DropCause, Envelope, MemoryFabric, Outcome};
use weida_nats::metrics::{ACKED, MAX_DELIVERIES};
use weida_testkit::eventually;

use crate::outages::{broker_behind, relay};
use crate::streams::server_with_orders;
use crate::with_both;
use crate::world::{
    Client, PATIENCE, Server, Version, World, broker_of, client_of, consumes, durable, next,
};

with_both! {
    nats_19_n09_exhausted_message_is_fetched_from_the_stream;
    nats_19_n09_what_was_acknowledged_is_no_dead_letter;
    message_exhausted_without_a_gateway_is_delivered_first;
    nats_4_what_cannot_go_through_its_route_is_kept_aside;
}

/// A consumer that sends each message so often, a second after the last time.
async fn impatient(client: &Client, max_deliver: u64) {
    impatient_from(client, max_deliver, "all").await;
}

async fn impatient_from(client: &Client, max_deliver: u64, deliver_policy: &str) {
    let config = json!({
        "durable_name": "weida", "ack_policy": "explicit", "max_deliver": max_deliver,
        "ack_wait": 1_000_000_000u64, "deliver_policy": deliver_policy,
    });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let made = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(made, request).await;
}

/// Takes a message as a gateway does that is never heard of again.
async fn take(client: &Client, payload: &str) -> async_nats::Message {
    let inbox = client.0.new_inbox();
    let mut taken = client.0.subscribe(inbox.clone()).await.unwrap();
    let fetches = "$JS.API.CONSUMER.MSG.NEXT.ORDERS.weida";
    let asked = client.0.publish_with_reply(fetches, inbox, "".into());
    asked.await.unwrap();
    let taken = timeout(PATIENCE, taken.next()).await.unwrap().unwrap();
    assert_eq!(taken.payload, payload);
    taken
}

fn start(server: &Server, outcome: Outcome) -> (World, weida_bridge::memory::IngressProbe) {
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", outcome);
    let source = consumes("in", durable("ORDERS", "weida"));
    let world = World::start(&broker_of(server), fabric, vec![source], Vec::new());
    (world, probe)
}

/// The dead letters, when there are so many.
async fn letters(world: &World, count: usize) -> Vec<(Envelope, DropCause)> {
    let buried = || world.fabric.buried();
    let all = eventually(|| buried().len() >= count, PATIENCE).await;
    assert!(all, "{:?}", buried());
    assert_eq!(buried().len(), count);
    buried()
}

async fn nats_19_n09_exhausted_message_is_fetched_from_the_stream(version: Version) {
    let (server, client) = server_with_orders(version).await;
    impatient(&client, 1).await;
    client.keep("orders.new", "exhausted").await;
    take(&client, "exhausted").await;
    let (world, probe) = start(&server, Outcome::Receipt);
    let message = next(&probe).await;
    assert_eq!(
        (&*message.payload, message.topic.as_str()),
        (&b"exhausted"[..], "orders.new")
    );
    assert!(eventually(|| world.count(&ACKED) == 1, PATIENCE).await);
    assert_eq!((probe.seen(), world.count(&MAX_DELIVERIES)), (1, 1));
    world.stop().await;
}

/// The server's account of a consumer can stand still at a message that was given up, whatever is acknowledged behind it.
async fn nats_19_n09_what_was_acknowledged_is_no_dead_letter(version: Version) {
    let (server, client) = server_with_orders(version).await;
    impatient(&client, 1).await;
    for name in ["poison", "good"] {
        client.keep("orders.new", name).await;
    }
    take(&client, "poison").await;
    // Longer than the consumer waits.
    sleep(Duration::from_millis(1500)).await;
    let done = take(&client, "good").await.reply.unwrap();
    client.0.publish(done, "+ACK".into()).await.unwrap();
    client.settled("ORDERS", "weida", 0).await;
    for round in ["one", "two"] {
        let (world, probe) = start(&server, Outcome::Receipt);
        let fabric = world.fabric.clone();
        client.keep("orders.new", round).await;
        assert_eq!(next(&probe).await.payload, round);
        client.settled("ORDERS", "weida", 0).await;
        world.stop().await;
        assert_eq!((probe.seen(), fabric.buried().len()), (1, 0));
    }
}

async fn message_exhausted_without_a_gateway_is_delivered_first(version: Version) {
    let (server, client) = server_with_orders(version).await;
    impatient(&client, 2).await;
    let advisories = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";
    let mut advisories = client.0.subscribe(advisories).await.unwrap();
    client.keep("orders.new", "exhausted").await;
    for _ in 0..2 {
        take(&client, "exhausted").await;
    }
    // The server gives the message up when it is due for this request.
    let pull = "$JS.API.CONSUMER.MSG.NEXT.ORDERS.weida";
    let inbox = client.0.new_inbox();
    let mut unanswered = client.0.subscribe(inbox.clone()).await.unwrap();
    client
        .0
        .publish_with_reply(pull, inbox, "".into())
        .await
        .unwrap();
    timeout(PATIENCE, advisories.next()).await.unwrap().unwrap();
    unanswered.unsubscribe().await.unwrap();
    client.settled("ORDERS", "weida", 0).await;
    client.keep("orders.new", "later").await;
    let (world, probe) = start(&server, Outcome::Receipt);
    for payload in ["exhausted", "later"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    world.stop().await;
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    assert_eq!((probe.seen(), &info["num_redelivered"]), (2, &json!(0)));
}

/// Version 2.10 moves the ack floor past these messages, so the gateway can only log an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_delivery_is_recovered_after_a_kill_and_after_a_lost_connection() {
    let versions = [Version::V2_12, Version::Current].map(async |version| {
        let (server, client) = server_with_orders(version).await;
        client.keep("orders.new", "before the consumer").await;
        impatient_from(&client, 1, "new").await;
        client.keep("orders.new", "killed").await;
        take(&client, "killed").await;
        client.settled("ORDERS", "weida", 0).await;
        let relay = relay(&server).await;
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let source = consumes("in", durable("ORDERS", "weida"));
        let broker = broker_behind(&server, &relay);
        let world = World::start(&broker, fabric, vec![source], Vec::new());
        assert_eq!(next(&probe).await.payload, "killed");
        client.keep("orders.new", "plain").await;
        assert_eq!(next(&probe).await.payload, "plain");
        assert!(eventually(|| world.count(&ACKED) == 2, PATIENCE).await);

        relay.swallow();
        client.keep("orders.new", "in transit").await;
        client.settled("ORDERS", "weida", 0).await;
        relay.cut();
        relay.restore();
        assert_eq!(next(&probe).await.payload, "in transit", "{version:?}");
        world.stop().await;
        assert_eq!(probe.seen(), 3);
    });
    join_all(versions).await;
}

/// A work queue has what nobody acknowledged: nothing that was given up hides behind messages that somebody has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_19_n09_a_work_queue_hides_nothing_that_was_given_up() {
    let versions = Version::ALL.map(async |version| {
        let server = Server::start(version).await;
        let client = client_of(&server).await;
        let config =
            json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
        client.api("STREAM.CREATE.ORDERS", config).await;
        impatient(&client, 1).await;
        client.keep("orders.new", "first").await;
        take(&client, "first").await;
        sleep(Duration::from_secs(2)).await;
        client.keep("orders.new", "second").await;
        take(&client, "second").await;
        let (world, probe) = start(&server, Outcome::Receipt);
        client.keep("orders.new", "third").await;
        let mut payloads = Vec::new();
        for _ in 0..3 {
            payloads.push(next(&probe).await.payload);
        }
        payloads.sort_unstable();
        assert_eq!(payloads, ["first", "second", "third"], "{version:?}");
        let until = Instant::now() + PATIENCE;
        while client.kept("ORDERS").await > 0 {
            assert!(Instant::now() < until, "{version:?} keeps messages");
            sleep(Duration::from_millis(20)).await;
        }
        world.stop().await;
    });
    join_all(versions).await;
}

/// They come again, while others come and go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_19_n09_what_a_killed_gateway_had_in_hand_was_not_given_up() {
    const MESSAGES: u64 = 3000;
    let server = Server::start(Version::Current).await;
    let client = client_of(&server).await;
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
    client.api("STREAM.CREATE.ORDERS", config).await;
    impatient(&client, 5).await;
    for _ in 0..20 {
        client.keep("orders.old", "old").await;
    }
    let (killed, stuck) = start(&server, Outcome::Receipt);
    stuck.hold();
    assert!(eventually(|| stuck.held() == 20, PATIENCE).await);
    killed.kill();
    let (world, probe) = start(&server, Outcome::Receipt);
    for _ in 20..MESSAGES {
        client.publish("orders.new", "new").await;
    }
    let all = eventually(|| probe.seen() >= MESSAGES, PATIENCE).await;
    assert!(all, "{} and {:?}", probe.seen(), world.fabric.buried());
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!((probe.seen(), world.fabric.buried().len()), (MESSAGES, 0));
    world.stop().await;
}

/// The server gives the message up while the gateway is away. The route still has it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_19_n09_message_exhausted_during_a_cut_is_delivered_once() {
    let versions = [Version::V2_10, Version::V2_12, Version::Current];
    let versions = versions.map(async |version| {
        let (server, client) = server_with_orders(version).await;
        impatient(&client, 1).await;
        let relay = relay(&server).await;
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let source = consumes("in", durable("ORDERS", "weida"));
        let broker = broker_behind(&server, &relay);
        let world = World::start(&broker, fabric, vec![source], Vec::new());
        let notices = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";
        let mut notices = client.0.subscribe(notices).await.unwrap();
        client.subscribed().await;
        client.keep("orders.new", "slow").await;
        assert_eq!(next(&probe).await.payload, "slow");
        relay.faults(|it| it.refusing = true);
        relay.cut();
        timeout(PATIENCE, notices.next()).await.unwrap().unwrap();
        relay.restore();
        probe.release_all();
        client.keep("orders.new", "another").await;
        assert_eq!(next(&probe).await.payload, "another");
        assert!(
            eventually(|| world.count(&ACKED) == 2, PATIENCE).await,
            "{version:?}"
        );
        assert_eq!(probe.seen(), 2);
        world.stop().await;
    });
    join_all(versions).await;
}

/// A work queue would lose them otherwise: it has a message until it hears of its end.
async fn nats_4_what_cannot_go_through_its_route_is_kept_aside(version: Version) {
    let server = Server::start(version).await;
    let client = client_of(&server).await;
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
    client.api("STREAM.CREATE.ORDERS", config).await;
    impatient(&client, 5).await;
    client.keep("orders.large", &"x".repeat(100)).await;
    let mut headers = async_nats::HeaderMap::new();
    for number in 0..200 {
        headers.insert(format!("n{number}"), "x");
    }
    let published = client
        .0
        .publish_with_headers("orders.headers", headers, "y".into());
    published.await.unwrap();
    client.keep("orders.fits", "z").await;
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut source = consumes("in", durable("ORDERS", "weida"));
    source.spec.route.max_message_bytes = 10;
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    assert_eq!(next(&probe).await.meta.get("n199"), Some("x"));
    assert_eq!(next(&probe).await.payload, "z");
    let letters = letters(&world, 1).await;
    let kept = letters.iter().map(|(letter, cause)| {
        let place = letter.meta.get("nats.stream-seq").unwrap();
        (letter.topic.as_str(), letter.payload.len(), place, *cause)
    });
    let expected = [("orders.large", 100, "1", DropCause::TooLarge)];
    assert_eq!(kept.collect::<Vec<_>>(), expected);
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!(client.kept("ORDERS").await, 0);
    assert_eq!(world.fabric.counters("in").dead_lettered.total(), 1);
    world.stop().await;
}
