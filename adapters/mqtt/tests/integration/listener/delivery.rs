//! Tests of the listener as the destination of a route that retries. See `docs/guides/delivery.md`.

use std::time::Duration;

use tokio::time::Instant;
use weida_engine::config::{Count, Size};
use weida_engine::engine::{
    DeadLetterTarget, Overflow, RouteSettings, SpoolPlan, Spooling, Unroutable,
};
use weida_engine::metrics::RetryCause;
use weida_engine::{
    AckAction, AckOn, MemoryRouteTable, Outcome, RouteTable, SourceHandle, SourceMode,
};
use weida_mqtt::codec::{Ack, Packet, Publish, QoS, ReasonCode};
use weida_mqtt::config::{Config, DurableSessions, QueueFull};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, advance_clock, config, egress, envelope, persistent_config,
    persistent_options,
};

const QUIET_PERIOD: Duration = Duration::from_millis(150);
/// Longer than the time after which a subscriber counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(6);
/// Virtual time. A message must not have to wait until a slow subscriber stalls after 30 s.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// A listener and the source of a route that delivers to it.
struct RouteFixture {
    server: TestServer,
    route_table: MemoryRouteTable,
    source: SourceHandle,
    acknowledged: usize,
}

impl RouteFixture {
    async fn start(queue_messages: u64) -> Self {
        let limit = |config: &mut Config| {
            config.listeners[0].options.mqtt.queue_messages = Some(Count::new(queue_messages))
        };
        Self::with(settings(), limit).await
    }

    async fn with(settings: RouteSettings, edit: impl FnOnce(&mut Config)) -> Self {
        let mut config = persistent_config();
        config.egress = vec![egress("out", AckOn::Receipt)];
        edit(&mut config);
        let route_table = MemoryRouteTable::new();
        route_table.add_route("out", settings);
        let source = route_table.source(&"out".into()).unwrap();
        Self {
            server: TestServer::start(config, route_table.clone()).await,
            route_table,
            source,
            acknowledged: 0,
        }
    }

    /// Sends messages whose payloads are `size` copies of their number.
    async fn send(&mut self, topic: &str, numbers: std::ops::Range<u8>, size: usize) {
        for number in numbers {
            let mut message = envelope(topic, &vec![number; size]);
            message.source_mode = SourceMode::Redelivers;
            self.source.push(Some(number.into()), message);
        }
        self.acknowledged().await;
    }

    /// Collects the route's acknowledgements until none arrives for `QUIET_PERIOD`, and returns the
    /// total so far.
    async fn acknowledged(&mut self) -> usize {
        let mut acks = Vec::new();
        while (tokio::time::timeout(QUIET_PERIOD, self.source.acks(&mut acks)).await).is_ok() {}
        for ack in &acks {
            assert_eq!(ack.action, AckAction::Acknowledge);
            assert!(ack.outcome.reached().is_some(), "{:?}", ack.outcome);
        }
        self.acknowledged += acks.len();
        self.acknowledged
    }

    /// Waits until the route has acknowledged `count` messages in total.
    async fn wait_for_acknowledged(&mut self, count: usize) {
        let deadline = Instant::now() + MAX_DELAY;
        while self.acknowledged().await < count && Instant::now() < deadline {}
        assert_eq!(self.acknowledged, count);
    }

    async fn connect(&self, options: ConnectOptions) -> Client {
        Client::connect(self.server.addr, options).await
    }

    async fn subscriber(&self, options: ConnectOptions, filter: &str, qos: QoS) -> Client {
        let mut client = self.connect(options).await;
        assert!(!client.subscribe(filter, qos).await.is_error());
        client
    }

    async fn clean_subscriber(&self, id: &str, filter: &str) -> Client {
        self.subscriber(ConnectOptions::v5(id), filter, QoS::AtLeastOnce)
            .await
    }

    /// Creates an offline persistent session.
    async fn offline_subscriber(&self, filter: &str, qos: QoS) {
        let mut client = self
            .subscriber(persistent_options("sleeper"), filter, qos)
            .await;
        client.disconnect(ReasonCode::Success).await;
        let offline = || self.server.metrics.sessions_offline.get();
        wait_for("the session is offline", || offline() == 1).await;
    }

    async fn reconnect_subscriber(&self) -> Client {
        self.connect(persistent_options("sleeper")).await
    }

    fn dropped(&self) -> u64 {
        self.server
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

async fn receive(client: &mut Client, numbers: std::ops::Range<u8>) -> Vec<Publish> {
    let mut received = Vec::new();
    for number in numbers {
        let publish = tokio::time::timeout(MAX_DELAY, client.next_message()).await;
        let publish = publish.unwrap();
        assert_eq!(publish.payload[0], number);
        received.push(publish);
    }
    received
}

/// Receives and acknowledges exactly these messages, in order.
async fn consume(client: &mut Client, numbers: std::ops::Range<u8>) {
    for number in numbers {
        let publish = receive(client, number..number + 1).await.remove(0);
        if publish.qos != QoS::AtMostOnce {
            client.acknowledge(&publish).await;
        }
    }
    client.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn messages_wait_for_the_first_subscriber() {
    let mut route = RouteFixture::start(1000).await;
    route.send("cmd", 0..100, 1).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(&mut route.clean_subscriber("worker", "cmd").await, 0..100).await;
    assert_eq!(route.acknowledged().await, 100);
}

#[tokio::test]
async fn offline_session_receives_each_message_once() {
    for filter in ["cmd", "$share/g/cmd"] {
        let mut route = RouteFixture::start(1000).await;
        route.offline_subscriber(filter, QoS::AtLeastOnce).await;
        route.send("cmd", 0..10, 1).await;
        assert_eq!(route.acknowledged().await, 10);
        advance_clock(Duration::from_secs(120)).await;
        consume(&mut route.reconnect_subscriber().await, 0..10).await;
    }
}

#[tokio::test]
async fn v311_subscriber_gets_each_message_once_across_reconnects() {
    // Messages could overtake a SUBACK that waits for the store.
    let in_memory = |config: &mut Config| {
        config.listeners[0].options.mqtt.durable_sessions = DurableSessions::Process;
    };
    let mut route = RouteFixture::with(settings(), in_memory).await;
    let clean = || ConnectOptions::v4("clean");
    let non_clean = || ConnectOptions::v4("kept").not_clean();
    route.send("cmd", 0..20, 1).await;
    let mut crashing = route.subscriber(clean(), "cmd", QoS::AtLeastOnce).await;
    receive(&mut crashing, 0..1).await;
    drop(crashing);
    assert_eq!(route.acknowledged().await, 0);

    let mut resumed = route.subscriber(non_clean(), "cmd", QoS::AtLeastOnce).await;
    consume(&mut resumed, 0..20).await;
    resumed.disconnect(ReasonCode::Success).await;
    route.send("cmd", 20..30, 1).await;
    advance_clock(Duration::from_secs(120)).await;
    assert_eq!(route.acknowledged().await, 30);
    consume(&mut route.connect(non_clean()).await, 20..30).await;
}

#[tokio::test]
async fn offline_qos0_session_does_not_count_as_a_subscriber() {
    let mut route = RouteFixture::start(1000).await;
    route.offline_subscriber("cmd", QoS::AtMostOnce).await;
    route.send("cmd", 0..10, 1).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(&mut route.reconnect_subscriber().await, 0..10).await;
    assert_eq!(route.acknowledged().await, 10);
}

#[tokio::test]
async fn full_queue_holds_back_only_its_own_topic() {
    for filter in ["cmd/7", "$share/g/cmd/7"] {
        let mut route = RouteFixture::start(8).await;
        route.offline_subscriber(filter, QoS::AtLeastOnce).await;
        let mut online = route.clean_subscriber("awake", "cmd/8").await;
        route.send("cmd.7", 0..50, 1).await;
        route.send("cmd.8", 50..51, 1).await;
        consume(&mut online, 50..51).await;
        assert_eq!(route.acknowledged().await, 8 + 1);
        consume(&mut route.reconnect_subscriber().await, 0..50).await;
        assert_eq!((route.acknowledged().await, route.dropped()), (51, 0));
    }
}

#[tokio::test]
async fn full_offline_queue_does_not_affect_other_subscribers() {
    let mut route = RouteFixture::start(8).await;
    route.offline_subscriber("cmd", QoS::AtLeastOnce).await;
    let mut online = route.clean_subscriber("awake", "cmd").await;
    route.send("cmd", 0..50, 1).await;
    consume(&mut online, 0..50).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (50, 42));
    consume(&mut route.reconnect_subscriber().await, 0..8).await;
}

#[tokio::test]
async fn slow_subscriber_beside_a_fast_one_loses_nothing() {
    let mut route = RouteFixture::start(8).await;
    let mut fast = route.clean_subscriber("fast", "cmd").await;
    let slow = persistent_options("slow").receive_maximum(1);
    let mut slow = route.subscriber(slow, "cmd", QoS::AtLeastOnce).await;
    route.send("cmd", 0..100, 1).await;
    consume(&mut fast, 0..100).await;
    assert_eq!(route.acknowledged().await, 4, "half of the slow queue");
    consume(&mut slow, 0..100).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (100, 0));
}

#[tokio::test]
async fn session_resumed_with_a_full_queue_loses_nothing_more() {
    let mut route = RouteFixture::start(8).await;
    route.offline_subscriber("cmd", QoS::AtLeastOnce).await;
    let mut fast = route.clean_subscriber("fast", "cmd").await;
    route.send("cmd", 0..8, 1).await;
    let mut resumed = route.reconnect_subscriber().await;
    route.send("cmd", 8..100, 1).await;
    consume(&mut fast, 0..100).await;
    consume(&mut resumed, 0..100).await;
    assert_eq!((route.acknowledged().await, route.dropped()), (100, 0));
}

#[tokio::test]
async fn burst_to_a_qos_0_subscriber_loses_nothing() {
    let small =
        |config: &mut Config| config.listeners[0].options.mqtt.write_buffer = Size::new(4096);
    let mut route = RouteFixture::with(settings(), small).await;
    let mut reader = route
        .subscriber(ConnectOptions::v5("r"), "cmd", QoS::AtMostOnce)
        .await;
    route.send("cmd", 0..200, 1000).await;
    consume(&mut reader, 0..200).await;
    assert_eq!(route.acknowledged().await, 200);
}

#[tokio::test]
async fn unacknowledged_messages_go_to_the_next_subscriber() {
    for filter in ["cmd", "$share/g/cmd"] {
        let mut route = RouteFixture::start(1000).await;
        let mut first = route.clean_subscriber("first", filter).await;
        route.send("cmd", 0..100, 1).await;
        receive(&mut first, 0..20).await;
        drop(first);
        assert_eq!(route.acknowledged().await, 0);
        consume(&mut route.clean_subscriber("second", filter).await, 0..100).await;
        assert_eq!(route.acknowledged().await, 100);
    }
}

#[tokio::test]
async fn disconnect_causes_no_duplicate_for_other_subscribers() {
    let mut route = RouteFixture::start(1000).await;
    let mut staying = route.clean_subscriber("stays", "cmd").await;
    let leaving = route.clean_subscriber("leaves", "cmd").await;
    route.send("cmd", 0..10, 1).await;
    consume(&mut staying, 0..10).await;
    drop(leaving);
    assert_eq!(route.acknowledged().await, 10);
    staying.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn stalled_subscriber_blocks_no_others_and_gets_no_duplicate() {
    let mut route = RouteFixture::start(1000).await;
    let mut stalled = route.clean_subscriber("mute", "cmd/7").await;
    let mut online = route.clean_subscriber("awake", "cmd/8").await;
    // Send more messages than the route's `max_in_flight`.
    route.send("cmd.7", 0..200, 1).await;
    let unacked = receive(&mut stalled, 0..64).await;
    route.send("cmd.8", 200..201, 1).await;
    advance_clock(STALL_TIME).await;
    consume(&mut online, 200..201).await;
    advance_clock(STALL_TIME * 4).await;
    assert_eq!(route.acknowledged().await, 1);
    for publish in &unacked {
        stalled.acknowledge(publish).await;
    }
    consume(&mut stalled, 64..200).await;
    assert_eq!(route.acknowledged().await, 201);
}

#[tokio::test]
async fn slow_subscriber_blocks_no_others_and_gets_each_message_once() {
    for options in [
        ConnectOptions::v5("slow"),
        ConnectOptions::v4("slow"),
        persistent_options("slow"),
        ConnectOptions::v4("slow").not_clean(),
    ] {
        let mut route = RouteFixture::start(8).await;
        let mut slow = route.subscriber(options, "cmd/7", QoS::AtLeastOnce).await;
        let mut online = route.clean_subscriber("awake", "cmd/8").await;
        // Send more messages than the route's `max_in_flight`.
        route.send("cmd.7", 0..200, 1).await;
        route.send("cmd.8", 200..201, 1).await;
        // Each acknowledgement comes in time to avoid a stall.
        for number in 0..3 {
            let publish = receive(&mut slow, number..number + 1).await.remove(0);
            slow.acknowledge(&publish).await;
            route.acknowledged().await;
            advance_clock(Duration::from_secs(1)).await;
        }
        let command = tokio::time::timeout(Duration::from_secs(1), online.next_message()).await;
        online.acknowledge(&command.unwrap()).await;
        consume(&mut slow, 3..200).await;
        assert_eq!((route.acknowledged().await, route.dropped()), (201, 0));
    }
}

#[tokio::test]
async fn backlog_of_a_slow_subscriber_does_not_fill_the_window_of_the_source() {
    let with_spool = RouteSettings {
        can_spool: true,
        ..settings()
    };
    let mut route = RouteFixture::with(with_spool, |_| {}).await;
    let mut slow = route.clean_subscriber("slow", "cmd/7").await;
    let _awake = route.clean_subscriber("awake", "cmd/8").await;
    route.send("cmd.7", 0..100, 1).await;
    for number in 0..8 {
        let publish = receive(&mut slow, number..number + 1).await.remove(0);
        slow.acknowledge(&publish).await;
        route.acknowledged().await;
        advance_clock(Duration::from_secs(1)).await;
    }
    assert_eq!(route.acknowledged().await, 100, "the rest is in the spool");
    consume(&mut slow, 8..100).await;
}

#[tokio::test]
async fn subscriber_that_recovers_from_a_stall_loses_nothing_beside_a_fast_one() {
    for options in [ConnectOptions::v5("slow"), persistent_options("slow")] {
        let mut route = RouteFixture::start(8).await;
        let mut fast = route.clean_subscriber("fast", "cmd").await;
        let options = options.receive_maximum(1);
        let mut slow = route.subscriber(options, "cmd", QoS::AtLeastOnce).await;
        route.send("cmd", 0..1, 1).await;
        consume(&mut fast, 0..1).await;
        advance_clock(STALL_TIME).await;
        route.acknowledged().await;
        consume(&mut slow, 0..1).await;

        route.send("cmd", 1..100, 1).await;
        consume(&mut fast, 1..100).await;
        advance_clock(STALL_TIME).await;
        route.send("cmd", 100..200, 1).await;
        tokio::join!(consume(&mut slow, 1..200), consume(&mut fast, 100..200));
        assert_eq!((route.acknowledged().await, route.dropped()), (200, 0));
    }
}

#[tokio::test]
async fn new_subscriber_gets_the_messages_of_a_stalled_one() {
    let mut route = RouteFixture::start(1000).await;
    let mut half_open = route.clean_subscriber("before-reboot", "cmd").await;
    route.send("cmd", 0..10, 1).await;
    receive(&mut half_open, 0..10).await;
    advance_clock(STALL_TIME).await;
    assert_eq!(route.acknowledged().await, 0);
    consume(
        &mut route.clean_subscriber("after-reboot", "cmd").await,
        0..10,
    )
    .await;
    assert_eq!(route.acknowledged().await, 10);
    half_open.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn subscriber_that_leaves_beside_a_stalled_one_causes_no_busy_retry() {
    let mut route = RouteFixture::start(1000).await;
    let mut stalled = route.clean_subscriber("stalls", "cmd").await;
    let mut leaving = route.clean_subscriber("leaves", "cmd").await;
    route.send("cmd", 0..1, 1).await;
    receive(&mut stalled, 0..1).await;
    receive(&mut leaving, 0..1).await;
    drop(leaving);
    advance_clock(STALL_TIME).await;
    stalled.assert_silent_for(4 * QUIET_PERIOD).await;
    let counters = route.route_table.counters("out");
    let retries = RetryCause::ALL.iter().map(|cause| counters.retries(*cause));
    assert!(retries.sum::<u64>() < 20, "{counters:?}");
}

#[tokio::test]
async fn stalled_worker_does_not_hold_up_its_group() {
    let mut route = RouteFixture::start(1000).await;
    let options = ConnectOptions::v5("busy").receive_maximum(1);
    let mut busy = route
        .subscriber(options, "$share/g/jobs", QoS::AtLeastOnce)
        .await;
    route.send("jobs", 0..1, 1).await;
    let job = receive(&mut busy, 0..1).await;
    let mut idle = route.clean_subscriber("idle", "$share/g/jobs").await;
    advance_clock(STALL_TIME).await;
    busy.assert_silent_for(QUIET_PERIOD).await;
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
            queue.queue_messages = Some(Count::new(messages));
            queue.queue_full = full;
        };
        let mut route = RouteFixture::with(small, limit).await;
        let mut stalled = route.clean_subscriber("mute", "$share/g/jobs").await;
        let mut online = route.clean_subscriber("awake", "cmd").await;
        // More than the route's buffer holds.
        route.send("jobs", 0..250, 1).await;
        let unacked = receive(&mut stalled, 0..64).await;
        route.send("cmd", 250..251, 1).await;
        stalled.ping().await;
        advance_clock(STALL_TIME).await;
        consume(&mut online, 250..251).await;

        consume(
            &mut route.clean_subscriber("new", "$share/g/jobs").await,
            64..250,
        )
        .await;
        for publish in &unacked {
            stalled.acknowledge(publish).await;
        }
        let delivered = || route.route_table.counters("out").delivered;
        wait_for("all are delivered", || delivered() == 251).await;
        stalled.assert_silent_for(QUIET_PERIOD).await;
    }
}

#[tokio::test]
async fn jobs_of_a_stalled_worker_are_spooled_and_survive_its_group() {
    let with_spool = RouteSettings {
        can_spool: true,
        ..settings()
    };
    let mut route = RouteFixture::with(with_spool, |_| {}).await;
    let mut stalled = route.clean_subscriber("mute", "$share/g/jobs").await;
    route.send("jobs", 0..10, 1).await;
    receive(&mut stalled, 0..10).await;
    let mut other = route.clean_subscriber("other", "$share/g/jobs").await;
    advance_clock(STALL_TIME).await;
    // Otherwise a source that acknowledges in order would be blocked.
    route.wait_for_acknowledged(10).await;
    assert_eq!(route.route_table.counters("out").delivered, 0);

    other.unsubscribe(&["$share/g/jobs"]).await;
    drop(stalled);
    let in_flight = || route.route_table.counters("out").in_flight;
    wait_for("the messages return to the route", || in_flight() == 0).await;
    consume(
        &mut route.clean_subscriber("next", "$share/g/jobs").await,
        0..10,
    )
    .await;
}

#[tokio::test]
async fn spooled_messages_survive_an_absent_and_a_crashing_subscriber() {
    let store_first = RouteSettings {
        overflow: Overflow::Spill,
        spool: SpoolPlan {
            when: Spooling::Always,
            ..SpoolPlan::SPILL
        },
        can_spool: true,
        // The default for a publish/subscribe source.
        on_unroutable: Unroutable::Filter,
        ..settings()
    };
    let mut route = RouteFixture::with(store_first, |_| {}).await;
    route.send("cmd", 0..20, 1).await;
    route.wait_for_acknowledged(20).await;
    advance_clock(Duration::from_secs(60)).await;
    receive(&mut route.clean_subscriber("crashes", "cmd").await, 0..1).await;
    let sessions = || route.server.metrics.sessions.get();
    wait_for("its session ends", || sessions() == 0).await;
    consume(&mut route.clean_subscriber("returns", "cmd").await, 0..20).await;
}

#[tokio::test]
async fn messages_rejected_by_the_subscriber_are_dead_lettered() {
    for filter in ["cmd", "$share/g/cmd"] {
        let with_dead_letters = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            ..settings()
        };
        let mut route = RouteFixture::with(with_dead_letters, |_| {}).await;
        let mut worker = route.clean_subscriber("worker", filter).await;
        route.send("cmd", 0..200, 1).await;
        for number in 0..200 {
            let publish = receive(&mut worker, number..number + 1).await.remove(0);
            let reason = match number % 10 {
                0 => ReasonCode::NotAuthorized,
                _ => ReasonCode::Success,
            };
            let ack = Ack::new(publish.packet_id.unwrap(), reason);
            worker.send(&Packet::PubAck(ack)).await;
        }
        let counters = || route.route_table.counters("out");
        let settled = || (counters().delivered, counters().dead_lettered.total());
        wait_for("all messages are settled", || settled() == (180, 20)).await;
    }
}

#[tokio::test]
async fn long_topic_and_many_headers_reach_the_subscriber() {
    let mut route = RouteFixture::start(1000).await;
    let mut reader = route.clean_subscriber("reader", "#").await;
    let topic = "x".repeat(60_000);
    let mut message = envelope(&topic, b"");
    for number in 0..500 {
        message.headers.push("n", number.to_string()).unwrap();
    }
    route.source.push(None, message);
    route.acknowledged().await;
    let publish = reader.next_message().await;
    let headers = publish.properties.message.user_properties.iter().count();
    assert_eq!((publish.topic.as_str(), headers), (&*topic, 500));
}

#[tokio::test]
async fn message_too_large_for_its_only_subscriber_is_rejected() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    let server = TestServer::start(config, route_table).await;
    let mut small = Client::connect(server.addr, ConnectOptions::v5("small").max_packet(256)).await;
    small.subscribe("cmd", QoS::AtLeastOnce).await;
    let outcome = probe.push(envelope("cmd", &[0; 1000])).await;
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}
