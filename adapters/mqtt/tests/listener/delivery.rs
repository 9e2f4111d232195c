//! The listener as the destination of a route that retries: see `docs/delivery.md`.

use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::config::{Count, Size};
use weida_bridge::engine::{DeadLetterTarget, Overflow, RouteSettings, Unroutable};
use weida_bridge::{AckAction, AckOn, Fabric, MemoryFabric, Outcome, SourceHandle};
use weida_mqtt::codec::{Ack, Packet, Publish, QoS, ReasonCode};
use weida_mqtt::config::{Config, QueueFull, SessionExpiry};

use crate::common::{Client, Options, World, config, egress, envelope, eventually, later};

const QUIET: Duration = Duration::from_millis(150);
/// Longer than the time after which a subscriber counts as stalled.
const STALL: Duration = Duration::from_secs(6);

/// A listener, and the source of a route to it.
struct Route {
    world: World,
    fabric: MemoryFabric,
    source: SourceHandle,
    acknowledged: usize,
}

impl Route {
    async fn start(queue_messages: u64) -> Self {
        let limit = |config: &mut Config| {
            config.listeners[0].options.mqtt.queue_messages = Count::new(queue_messages)
        };
        Self::with(settings(), limit).await
    }

    async fn with(settings: RouteSettings, edit: impl FnOnce(&mut Config)) -> Self {
        let mut config = config();
        let listener = &mut config.listeners[0];
        listener.options.session_expiry_max = Some(SessionExpiry::After(Duration::from_secs(3600)));
        listener.options.anonymous_sessions = true;
        config.egress = vec![egress("out", AckOn::Receipt)];
        edit(&mut config);
        let fabric = MemoryFabric::new();
        fabric.add_route("out", settings);
        let source = fabric.source(&"out".into()).unwrap();
        Self {
            world: World::start(config, fabric.clone()).await,
            fabric,
            source,
            acknowledged: 0,
        }
    }

    /// Sends messages whose payloads are `size` copies of their number.
    async fn send(&mut self, topic: &str, numbers: std::ops::Range<u8>, size: usize) {
        for number in numbers {
            let mut message = envelope(topic, &vec![number; size]);
            message.redeliverable = true;
            self.source.push(Some(number.into()), message);
        }
        self.acknowledged().await;
    }

    /// Returns how many messages the route has acknowledged once it has gone quiet.
    async fn acknowledged(&mut self) -> usize {
        let mut acks = Vec::new();
        while (tokio::time::timeout(QUIET, self.source.acks(&mut acks)).await).is_ok() {}
        for ack in &acks {
            assert_eq!(ack.action, AckAction::Acknowledge);
            assert!(ack.outcome.reached().is_some(), "{:?}", ack.outcome);
        }
        self.acknowledged += acks.len();
        self.acknowledged
    }

    /// Waits until the route has acknowledged `count` messages in all.
    async fn expect_acknowledged(&mut self, count: usize) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while self.acknowledged().await < count && Instant::now() < deadline {}
        assert_eq!(self.acknowledged, count);
    }

    async fn subscriber(&self, options: Options, filter: &str, qos: QoS) -> Client {
        let mut client = Client::connect(self.world.addr, options).await;
        assert!(!client.subscribe(filter, qos).await.is_error());
        client
    }

    async fn clean(&self, id: &str, filter: &str) -> Client {
        self.subscriber(Options::v5(id), filter, QoS::AtLeastOnce)
            .await
    }

    /// Leaves a persistent session without a client.
    async fn sleeper(&self, filter: &str, qos: QoS) {
        let mut client = self.subscriber(persistent("sleeper"), filter, qos).await;
        client.disconnect(ReasonCode::Success).await;
        let metrics = &self.world.metrics;
        eventually("the session is offline", || {
            metrics.sessions_away.get() == 1
        })
        .await;
    }

    async fn wake_sleeper(&self) -> Client {
        Client::connect(self.world.addr, persistent("sleeper")).await
    }

    fn dropped(&self) -> u64 {
        self.world
            .metrics
            .queue_dropped(QueueFull::DropNewest)
            .get()
    }
}

/// Returns settings whose backoff outlasts the tests, so that only the listener triggers retries.
fn settings() -> RouteSettings {
    let hour = Duration::from_secs(3600);
    RouteSettings {
        backoff: (hour, hour),
        max_in_flight: 128,
        ..RouteSettings::default()
    }
}

fn persistent(id: &str) -> Options {
    Options::v5(id).not_clean().expiry(3600)
}

async fn take(client: &mut Client, numbers: std::ops::Range<u8>) -> Vec<Publish> {
    let mut taken = Vec::new();
    for number in numbers {
        let publish = client.message().await;
        assert_eq!(publish.payload[0], number);
        taken.push(publish);
    }
    taken
}

/// Receives and acknowledges exactly these messages, in order.
async fn consume(client: &mut Client, numbers: std::ops::Range<u8>) {
    for number in numbers {
        let publish = take(client, number..number + 1).await.remove(0);
        if publish.qos != QoS::AtMostOnce {
            client.acknowledge(&publish).await;
        }
    }
    client.silent_for(QUIET).await;
}

#[tokio::test]
async fn messages_wait_for_the_first_subscriber() {
    let mut route = Route::start(1000).await;
    route.send("cmd", 0..100, 1).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(&mut route.clean("worker", "cmd").await, 0..100).await;
    assert_eq!(route.acknowledged().await, 100);
}

#[tokio::test]
async fn sleeping_session_takes_each_message_once() {
    for filter in ["cmd", "$share/g/cmd"] {
        let mut route = Route::start(1000).await;
        route.sleeper(filter, QoS::AtLeastOnce).await;
        route.send("cmd", 0..10, 1).await;
        assert_eq!(route.acknowledged().await, 10);
        later(Duration::from_secs(120)).await;
        consume(&mut route.wake_sleeper().await, 0..10).await;
    }
}

#[tokio::test]
async fn mqtt_3_subscriber_gets_each_message_once_whenever_it_connects() {
    let mut route = Route::start(1000).await;
    let (clean, kept) = (|| Options::v4("clean"), || Options::v4("kept").not_clean());
    route.send("cmd", 0..20, 1).await;
    let mut crashes = route.subscriber(clean(), "cmd", QoS::AtLeastOnce).await;
    take(&mut crashes, 0..1).await;
    drop(crashes);
    assert_eq!(route.acknowledged().await, 0);

    let mut sleeper = route.subscriber(kept(), "cmd", QoS::AtLeastOnce).await;
    consume(&mut sleeper, 0..20).await;
    sleeper.disconnect(ReasonCode::Success).await;
    route.send("cmd", 20..30, 1).await;
    later(Duration::from_secs(120)).await;
    assert_eq!(route.acknowledged().await, 30);
    consume(&mut Client::connect(route.world.addr, kept()).await, 20..30).await;
}

#[tokio::test]
async fn sleeping_qos_0_session_is_no_subscriber() {
    let mut route = Route::start(1000).await;
    route.sleeper("cmd", QoS::AtMostOnce).await;
    route.send("cmd", 0..10, 1).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(&mut route.wake_sleeper().await, 0..10).await;
    assert_eq!(route.acknowledged().await, 10);
}

#[tokio::test]
async fn full_queue_holds_back_only_its_own_topic() {
    for filter in ["cmd/7", "$share/g/cmd/7"] {
        let mut route = Route::start(8).await;
        route.sleeper(filter, QoS::AtLeastOnce).await;
        let mut awake = route.clean("awake", "cmd/8").await;
        route.send("cmd.7", 0..50, 1).await;
        route.send("cmd.8", 50..51, 1).await;
        consume(&mut awake, 50..51).await;
        assert_eq!(route.acknowledged().await, 8 + 1);
        consume(&mut route.wake_sleeper().await, 0..50).await;
        assert_eq!((route.acknowledged().await, route.dropped()), (51, 0));
    }
}

#[tokio::test]
async fn full_queue_of_a_sleeper_does_not_affect_other_subscribers() {
    let mut route = Route::start(8).await;
    route.sleeper("cmd", QoS::AtLeastOnce).await;
    let mut awake = route.clean("awake", "cmd").await;
    route.send("cmd", 0..50, 1).await;
    consume(&mut awake, 0..50).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (50, 42));
    consume(&mut route.wake_sleeper().await, 0..8).await;
}

#[tokio::test]
async fn slow_subscriber_beside_a_fast_one_loses_nothing() {
    let mut route = Route::start(8).await;
    let mut fast = route.clean("fast", "cmd").await;
    let slow = persistent("slow").receive_maximum(1);
    let mut slow = route.subscriber(slow, "cmd", QoS::AtLeastOnce).await;
    route.send("cmd", 0..100, 1).await;
    consume(&mut fast, 0..100).await;
    assert_eq!(route.acknowledged().await, 4, "half of the slow queue");
    consume(&mut slow, 0..100).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (100, 0));
}

#[tokio::test]
async fn session_that_wakes_with_a_full_queue_misses_nothing_more() {
    let mut route = Route::start(8).await;
    route.sleeper("cmd", QoS::AtLeastOnce).await;
    let mut fast = route.clean("fast", "cmd").await;
    route.send("cmd", 0..8, 1).await;
    let mut woken = route.wake_sleeper().await;
    route.send("cmd", 8..100, 1).await;
    consume(&mut fast, 0..100).await;
    consume(&mut woken, 0..100).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (100, 0));
}

#[tokio::test]
async fn burst_to_a_qos_0_subscriber_loses_nothing() {
    let small =
        |config: &mut Config| config.listeners[0].options.mqtt.write_buffer = Size::new(4096);
    let mut route = Route::with(settings(), small).await;
    let mut reader = route
        .subscriber(Options::v5("r"), "cmd", QoS::AtMostOnce)
        .await;
    route.send("cmd", 0..200, 1000).await;
    consume(&mut reader, 0..200).await;
    assert_eq!(route.acknowledged().await, 200);
}

#[tokio::test]
async fn unacknowledged_messages_go_to_the_next_subscriber() {
    for filter in ["cmd", "$share/g/cmd"] {
        let mut route = Route::start(1000).await;
        let mut first = route.clean("first", filter).await;
        route.send("cmd", 0..100, 1).await;
        take(&mut first, 0..20).await;
        drop(first);
        assert_eq!(route.acknowledged().await, 0);
        consume(&mut route.clean("second", filter).await, 0..100).await;
        assert_eq!(route.acknowledged().await, 100);
    }
}

#[tokio::test]
async fn subscriber_that_leaves_causes_no_copy_for_one_that_acknowledged() {
    let mut route = Route::start(1000).await;
    let mut stays = route.clean("stays", "cmd").await;
    let leaves = route.clean("leaves", "cmd").await;
    route.send("cmd", 0..10, 1).await;
    consume(&mut stays, 0..10).await;
    drop(leaves);
    assert_eq!(route.acknowledged().await, 10);
    stays.silent_for(QUIET).await;
}

#[tokio::test]
async fn stalled_subscriber_blocks_nobody_and_gets_no_second_copy() {
    let mut route = Route::start(1000).await;
    let mut mute = route.clean("mute", "cmd/7").await;
    let mut awake = route.clean("awake", "cmd/8").await;
    // More than may be in flight on the route.
    route.send("cmd.7", 0..200, 1).await;
    let held = take(&mut mute, 0..64).await;
    route.send("cmd.8", 200..201, 1).await;
    later(STALL).await;
    consume(&mut awake, 200..201).await;
    later(STALL * 4).await;
    assert_eq!(route.acknowledged().await, 1);
    for publish in &held {
        mute.acknowledge(publish).await;
    }
    consume(&mut mute, 64..200).await;
    assert_eq!(route.acknowledged().await, 201);
}

#[tokio::test]
async fn slow_subscriber_blocks_nobody_and_gets_each_message_once() {
    for options in [
        Options::v5("slow"),
        Options::v4("slow"),
        persistent("slow"),
        Options::v4("slow").not_clean(),
    ] {
        let mut route = Route::start(8).await;
        let mut slow = route.subscriber(options, "cmd/7", QoS::AtLeastOnce).await;
        let mut awake = route.clean("awake", "cmd/8").await;
        // More than may be in flight on the route.
        route.send("cmd.7", 0..200, 1).await;
        route.send("cmd.8", 200..201, 1).await;
        // Each acknowledgement comes in time to avoid a stall.
        for number in 0..3 {
            let publish = take(&mut slow, number..number + 1).await.remove(0);
            slow.acknowledge(&publish).await;
            route.acknowledged().await;
            later(Duration::from_secs(1)).await;
        }
        let command = tokio::time::timeout(Duration::from_secs(1), awake.message()).await;
        awake.acknowledge(&command.unwrap()).await;
        consume(&mut slow, 3..200).await;
        assert_eq!((route.acknowledged().await, route.dropped()), (201, 0));
    }
}

#[tokio::test]
async fn backlog_of_a_slow_subscriber_does_not_fill_the_window_of_the_source() {
    let spools = RouteSettings {
        can_spool: true,
        ..settings()
    };
    let mut route = Route::with(spools, |_| {}).await;
    let mut slow = route.clean("slow", "cmd/7").await;
    let _awake = route.clean("awake", "cmd/8").await;
    route.send("cmd.7", 0..100, 1).await;
    for number in 0..8 {
        let publish = take(&mut slow, number..number + 1).await.remove(0);
        slow.acknowledge(&publish).await;
        route.acknowledged().await;
        later(Duration::from_secs(1)).await;
    }
    assert_eq!(route.acknowledged().await, 100, "the rest is in the spool");
    consume(&mut slow, 8..100).await;
}

#[tokio::test]
async fn subscriber_that_recovers_from_a_stall_loses_nothing_beside_a_fast_one() {
    for options in [Options::v5("slow"), persistent("slow")] {
        let mut route = Route::start(8).await;
        let mut fast = route.clean("fast", "cmd").await;
        let options = options.receive_maximum(1);
        let mut slow = route.subscriber(options, "cmd", QoS::AtLeastOnce).await;
        route.send("cmd", 0..1, 1).await;
        consume(&mut fast, 0..1).await;
        later(STALL).await;
        route.acknowledged().await;
        consume(&mut slow, 0..1).await;

        route.send("cmd", 1..100, 1).await;
        consume(&mut fast, 1..100).await;
        later(STALL).await;
        route.send("cmd", 100..200, 1).await;
        tokio::join!(consume(&mut slow, 1..200), consume(&mut fast, 100..200));
        assert_eq!((route.acknowledged().await, route.dropped()), (200, 0));
    }
}

#[tokio::test]
async fn new_subscriber_gets_what_a_stalled_one_holds() {
    let mut route = Route::start(1000).await;
    let mut half_open = route.clean("before-reboot", "cmd").await;
    route.send("cmd", 0..10, 1).await;
    take(&mut half_open, 0..10).await;
    later(STALL).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(&mut route.clean("after-reboot", "cmd").await, 0..10).await;
    assert_eq!(route.acknowledged().await, 10);
    half_open.silent_for(QUIET).await;
}

#[tokio::test]
async fn stalled_worker_does_not_hold_up_its_group() {
    let mut route = Route::start(1000).await;
    let options = Options::v5("busy").receive_maximum(1);
    let mut busy = route
        .subscriber(options, "$share/g/jobs", QoS::AtLeastOnce)
        .await;
    route.send("jobs", 0..1, 1).await;
    let job = take(&mut busy, 0..1).await;
    let mut idle = route.clean("idle", "$share/g/jobs").await;
    later(STALL).await;
    route.send("jobs", 1..10, 1).await;
    consume(&mut idle, 1..10).await;
    busy.acknowledge(&job[0]).await;
    assert_eq!(route.acknowledged().await, 10);
}

#[tokio::test]
async fn stalled_group_blocks_neither_other_topics_nor_a_new_member() {
    for (messages, full) in [
        (1000, QueueFull::DropNewest),
        // The backlog exceeds the group's queue.
        (100, QueueFull::DropNewest),
        (100, QueueFull::DropOldest),
    ] {
        let small = RouteSettings {
            buffer_messages: 16,
            can_spool: true,
            ..settings()
        };
        let limit = |config: &mut Config| {
            let queue = &mut config.listeners[0].options.mqtt;
            (queue.queue_messages, queue.queue_full) = (Count::new(messages), full);
        };
        let mut route = Route::with(small, limit).await;
        let mut mute = route.clean("mute", "$share/g/jobs").await;
        let mut awake = route.clean("awake", "cmd").await;
        // More than the route has room for.
        route.send("jobs", 0..250, 1).await;
        let held = take(&mut mute, 0..64).await;
        route.send("cmd", 250..251, 1).await;
        mute.ping().await;
        later(STALL).await;
        consume(&mut awake, 250..251).await;

        consume(&mut route.clean("new", "$share/g/jobs").await, 64..250).await;
        for publish in &held {
            mute.acknowledge(publish).await;
        }
        let delivered = || route.fabric.counters("out").delivered;
        eventually("all are delivered", || delivered() == 251).await;
        mute.silent_for(QUIET).await;
    }
}

#[tokio::test]
async fn jobs_of_a_stalled_worker_are_spooled_and_survive_its_group() {
    let spools = RouteSettings {
        can_spool: true,
        ..settings()
    };
    let mut route = Route::with(spools, |_| {}).await;
    let mut mute = route.clean("mute", "$share/g/jobs").await;
    route.send("jobs", 0..10, 1).await;
    take(&mut mute, 0..10).await;
    let mut other = route.clean("other", "$share/g/jobs").await;
    later(STALL).await;
    // A source that acknowledges in order could send nothing more otherwise.
    route.expect_acknowledged(10).await;
    assert_eq!(route.fabric.counters("out").delivered, 0);

    other.unsubscribe(&["$share/g/jobs"]).await;
    drop(mute);
    let in_flight = || route.fabric.counters("out").in_flight;
    eventually("the messages return to the route", || in_flight() == 0).await;
    consume(&mut route.clean("next", "$share/g/jobs").await, 0..10).await;
}

#[tokio::test]
async fn stored_messages_outlast_an_absent_and_a_crashing_subscriber() {
    let stores = RouteSettings {
        overflow: Overflow::Spill,
        store_first: true,
        can_spool: true,
        // The default for a publish/subscribe source.
        on_unroutable: Unroutable::Filter,
        ..settings()
    };
    let mut route = Route::with(stores, |_| {}).await;
    route.send("cmd", 0..20, 1).await;
    route.expect_acknowledged(20).await;
    later(Duration::from_secs(60)).await;
    take(&mut route.clean("crashes", "cmd").await, 0..1).await;
    let sessions = &route.world.metrics.sessions;
    eventually("its session ends", || sessions.get() == 0).await;
    consume(&mut route.clean("returns", "cmd").await, 0..20).await;
}

#[tokio::test]
async fn messages_that_the_subscriber_rejects_are_dead_lettered_and_hold_up_no_others() {
    for filter in ["cmd", "$share/g/cmd"] {
        let keeps_letters = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            ..settings()
        };
        let mut route = Route::with(keeps_letters, |_| {}).await;
        let mut worker = route.clean("worker", filter).await;
        route.send("cmd", 0..200, 1).await;
        for number in 0..200 {
            let publish = take(&mut worker, number..number + 1).await.remove(0);
            let reason = match number % 10 {
                0 => ReasonCode::NotAuthorized,
                _ => ReasonCode::Success,
            };
            let ack = Ack::new(publish.packet_id.unwrap(), reason);
            worker.send(&Packet::PubAck(ack)).await;
        }
        let counters = || route.fabric.counters("out");
        let ended = || (counters().delivered, counters().dead_lettered.total());
        eventually("all messages are settled", || ended() == (180, 20)).await;
    }
}

#[tokio::test]
async fn long_topic_and_many_headers_reach_the_subscriber() {
    let mut route = Route::start(1000).await;
    let mut reader = route.clean("reader", "#").await;
    let topic = "x".repeat(60_000);
    let mut message = envelope(&topic, b"");
    for number in 0..500 {
        message.meta.push("n", number.to_string()).unwrap();
    }
    route.source.push(None, message);
    route.acknowledged().await;
    let publish = reader.message().await;
    let headers = publish.properties.message.user_properties.iter().count();
    assert_eq!((publish.topic.as_str(), headers), (&*topic, 500));
}

#[tokio::test]
async fn message_too_large_for_its_only_subscriber_is_rejected() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    let world = World::start(config, fabric).await;
    let mut small = Client::connect(world.addr, Options::v5("small").max_packet(256)).await;
    small.subscribe("cmd", QoS::AtLeastOnce).await;
    let outcome = probe.push(envelope("cmd", &[0; 1000])).await;
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}
