//! Independent gateways that share the work of a real broker. See
//! `docs/operations/scaling.md#share-work-between-gateways`.

mod devices;
mod fixture;
mod source_contract;

use serde_json::json;
use weida_testkit::{TIMEOUT, TcpRelay, eventually};

use crate::workers::fixture::{BATCH, Fixture, Source, Worker};

const SHARED_SUBSCRIPTION: &str = "topic = 'in', shared = 'workers'";
const SHARED_CONSUMER: &str = "stream = 'IN', consumer = 'workers', provision = 'ensure'";

#[tokio::test]
async fn kafka_group_loses_nothing() {
    join_stop_kill_and_retire(Source::kafka().await, "topic = 'in', group = 'workers'").await;
}

#[tokio::test]
async fn jetstream_consumer_loses_nothing() {
    join_stop_kill_and_retire(Source::Nats, SHARED_CONSUMER).await;
}

#[tokio::test]
async fn rabbitmq_queue_loses_nothing() {
    join_stop_kill_and_retire(Source::rabbit().await, "queue = 'in'").await;
}

#[tokio::test]
async fn mqtt_shared_subscription_loses_nothing() {
    join_stop_kill_and_retire(Source::mqtt().await, SHARED_SUBSCRIPTION).await;
}

async fn join_stop_kill_and_retire(source: Source, from: &str) {
    // Mosquitto keeps the share of an absent member for that member.
    let others_take_over = !matches!(source, Source::Mqtt { .. });
    let mut fixture = Fixture::new(source).await;
    let relay = TcpRelay::start(fixture.destination(), 0).await.unwrap();
    let tables = fixture.tables(from, fixture.destination());
    let relayed = fixture.tables(from, relay.addr());
    let mut first = fixture.join(&tables).await;
    let mut second = fixture.join(&tables).await;
    let mut third = fixture.join(&relayed).await;
    fixture.expect_all("join").await;

    tokio::join!(fixture.send(), second.stop());
    fixture.send().await;
    if others_take_over {
        fixture.expect_all("stop").await;
    }
    second.start_again(&tables).await;
    fixture.send_until(&second, "route_delivered_total").await;
    fixture.expect_all("restart").await;

    // The worker dies with messages that never reach the destination.
    relay.freeze();
    fixture.send().await;
    fixture.send_until(&third, "route_in_flight").await;
    third.gateway.process.kill().unwrap();
    for _ in 0..10 {
        fixture.send().await;
    }
    if others_take_over {
        fixture.expect_all("kill").await;
    }

    third.start_again(&tables).await;
    fixture.send_until(&third, "route_delivered_total").await;
    tokio::join!(fixture.send(), third.retire());
    expect_no_share(&mut fixture, &third).await;
    third.stop().await;
    fixture.expect_all("removal").await;

    tokio::join!(first.stop(), second.stop());
    fixture.send().await;
    tokio::join!(first.start_again(&tables), second.start_again(&tables));
    fixture.expect_all("restart of all").await;
}

async fn expect_no_share(fixture: &mut Fixture, retired: &Worker) {
    let received = retired.gateway.sum("route_received_total").await;
    for _ in 0..5 {
        fixture.expect_all("retirement").await;
    }
    assert_eq!(retired.gateway.sum("route_received_total").await, received);
    assert_eq!(retired.api("status").await["state"], "retiring");
}

#[tokio::test]
async fn retirement_outlasts_a_reload() {
    for (source, from) in [
        (Source::Nats, SHARED_CONSUMER),
        (Source::Nats, "subject = 'in', queue = 'workers'"),
        (Source::mqtt().await, SHARED_SUBSCRIPTION),
    ] {
        let mut fixture = Fixture::new(source).await;
        let tables = fixture.tables(from, fixture.destination());
        let _staying = fixture.join(&tables).await;
        let mut leaving = fixture.join(&tables).await;
        leaving.retire().await;
        expect_no_share(&mut fixture, &leaving).await;
        leaving.reload(&tables.replace("'work'", "'added'")).await;
        expect_no_share(&mut fixture, &leaving).await;
    }
}

#[tokio::test]
async fn retire_fails_until_the_spool_is_delivered() {
    let mut fixture = Fixture::new(Source::Nats).await;
    let relay = TcpRelay::start(fixture.destination(), 0).await.unwrap();
    relay.freeze();
    let spilling = fixture.tables(SHARED_CONSUMER, relay.addr()) + "overflow = 'spill'";
    let mut leaving = Worker::spawn(&spilling).await;
    fixture.send_until(&leaving, "route_queued").await;
    let (code, output) = leaving.command(&["retire", "--timeout", "1s"]).await;
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("route work:"), "{output}");
    assert!(output.contains("messages are not delivered"), "{output}");

    relay.thaw();
    leaving.retire().await;
    leaving.gateway.process.kill().unwrap();
    let _staying = Worker::start(&spilling).await;
    fixture.expect_all("removal").await;
}

#[tokio::test]
async fn route_that_a_reload_removes_gets_no_share() {
    let mut fixture = Fixture::new(Source::mqtt().await).await;
    let tables = fixture.tables(SHARED_SUBSCRIPTION, fixture.destination());
    let _staying = fixture.join(&tables).await;
    for remaining_tables in [fixture.source_table(), String::new()] {
        let mut leaving = fixture.join(&tables).await;
        fixture.expect_all("join").await;
        let before = fixture.source.unsubscribes();
        leaving.reload(&remaining_tables).await;
        assert!(eventually(|| fixture.source.unsubscribes() > before, TIMEOUT).await);
        fixture.expect_all("reload").await;
    }
}

#[tokio::test]
async fn new_kafka_group_skips_only_old_records() {
    skip_only_old_messages(Source::kafka().await, "topic = 'in', start = 'new'").await;
}

#[tokio::test]
async fn new_jetstream_consumer_skips_only_old_messages() {
    skip_only_old_messages(Source::Nats, "stream = 'IN', start = 'new'").await;
}

async fn skip_only_old_messages(source: Source, from: &str) {
    let mut fixture = Fixture::new(source).await;
    let tables = fixture.tables(from, fixture.destination());
    fixture.send().await;
    fixture.missing.clear();
    let mut worker = Worker::start(&tables).await;
    if matches!(fixture.source, Source::Kafka(_)) {
        // This comes before the worker joins the group.
        let committed = worker
            .gateway
            .process
            .wait_for_line("starts at the end", TIMEOUT);
        committed.await.unwrap();
    } else {
        worker.wait_until_connected().await;
    }
    worker.gateway.process.kill().unwrap();
    fixture.send().await;
    worker.start_again(&tables).await;
    fixture.expect_all("kill before the first message").await;

    worker.stop().await;
    fixture.send().await;
    if let Source::Kafka(kafka) = &fixture.source {
        kafka.client.call(json!(["grow", "in", 7])).await;
        let records = json!([{ "partition": 6, "value": "9999" }]);
        kafka
            .client
            .call(json!(["produce", "in", records, {}]))
            .await;
        fixture.missing.insert(9999);
    }
    worker.start_again(&tables).await;
    fixture.expect_all("restart").await;
    assert_eq!(fixture.arrived.first(), Some(&BATCH));
}

#[tokio::test]
async fn commands_for_other_gateways_are_not_a_loss() {
    let mut fixture = Fixture::new(Source::Nats).await;
    let route = "[[route]]\nname = 'work'
        from = { broker = 'source', stream = 'IN' }
        to = { listener = 'mqtt' }
        on_unroutable = 'drop'";
    let mut worker = Worker::start(&(fixture.source_table() + route)).await;
    // A new gateway warns if the stream has messages before its consumer exists.
    worker.wait_until_connected().await;
    fixture.send_until(&worker, "route_filtered_total").await;
    assert_eq!(worker.gateway.sum("route_dropped_total").await, 0.0);
    let route = worker.api("routes/work").await;
    assert_eq!(route["state"], "flowing", "{route}");
    assert!(route["reason"].is_null(), "{route}");
    let status = worker.api("status").await;
    assert_eq!(status["state"], "ready");
    assert_eq!(status["alarms"], json!([]));
    let (code, output) = worker.command(&["check"]).await;
    assert_eq!(code, Some(0));
    assert!(!output.contains("warning["), "{output}");
    worker.stop().await;
    let mut lines = worker.gateway.process.stderr();
    // Every unoptimized build logs this warning.
    lines.retain(|line| !line.contains("LIF015"));
    let log = lines.join("\n").to_lowercase();
    assert!(
        log.contains("\"info\"") && !log.contains("\"warn\""),
        "{log}"
    );
}
