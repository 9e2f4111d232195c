//! Routes that meet at a path, in a gateway with a store and without a weida listener.

use std::net::TcpStream;

use serde_json::json;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, Signal, TIMEOUT, eventually_some, free_port};

use crate::common::running::MqttStream;

const TOPIC: &str = "plant/7/temp";

/// Returns a configuration with an MQTT listener, and a writer from there to `path`.
fn config(path: &str, rest: &str) -> String {
    format!(
        "gateway.data_dir = 'data'
         admin.bind = '127.0.0.1:0'
         acl = [{{ principals = ['anonymous'], publish = ['#'], subscribe = ['#'] }}]
         [[listener]]
         name = 'mqtt'
         protocol = 'mqtt'
         bind = '127.0.0.1:{}'
         auth = ['anonymous']
         [[route]]
         name = 'in'
         from = {{ listener = 'mqtt', topic = 'plant/#' }}
         to = {{ weida = '/plant', pattern = '{path}' }}
         {rest}",
        free_port()
    )
}

/// Returns a route that publishes what it reads at the listener, below its own name.
fn reader(name: &str, keys: &str) -> String {
    format!(
        "[[route]]\nname = '{name}'\nfrom = {{ weida = '/plant', {keys} }}
         to = {{ listener = 'mqtt', topic = '{name}/{{topic}}' }}\n"
    )
}

async fn subscriber(gateway: &Gateway, filter: &str) -> Client {
    let mut client = Client::connect(gateway.mqtt_port, filter).await;
    client.subscribe(filter).await;
    client
}

/// Publishes these numbers, and waits for their acknowledgements.
async fn send(gateway: &Gateway, numbers: std::ops::Range<u16>) {
    let mut device = Client::connect(gateway.mqtt_port, "device").await;
    for number in numbers {
        let packet = publish(TOPIC, number + 1, number.to_string().as_bytes());
        device.send(&packet).await;
        device.expect_bytes(&puback(number + 1)).await;
    }
}

async fn expect(client: &mut Client, topic: &str, numbers: std::ops::Range<u16>) {
    for number in numbers {
        assert_eq!(client.acknowledge_next(topic).await, number.to_string());
    }
}

async fn wait_for_field(gateway: &Gateway, path: &str, field: &str, expected: serde_json::Value) {
    let has_value = || async { (gateway.get(path).await[field] == expected).then_some(()) };
    let found = eventually_some(has_value, TIMEOUT).await;
    assert!(found.is_some(), "{field}: {}", gateway.get(path).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_reader_spools_and_holds_up_nobody() {
    let subscribe = "pattern = 'subscribe'";
    let readers =
        reader("live", subscribe) + &reader("late", subscribe) + "on_unroutable = 'retry'";
    let mut gateway = Gateway::run(&config("publish", &readers)).await;
    let mut live = subscriber(&gateway, "live/#").await;
    gateway.stdout_of("routes pause late");
    tokio::join!(
        send(&gateway, 0..20),
        expect(&mut live, "live/plant/7/temp", 0..20)
    );
    wait_for_field(&gateway, "routes/late", "queued", json!(20)).await;
    let paths = &gateway.get("status").await["paths"];
    let path = json!({
        "path": "/plant", "kind": "publish", "writers": ["in"], "readers": ["live", "late"],
        "peers": 0,
    });
    assert_eq!(*paths, json!([path]));
    assert!(
        gateway
            .stdout_of("status")
            .contains("/plant  publish  in       live, late  0")
    );

    gateway.signal(Signal::Kill);
    gateway.wait_for_exit(TIMEOUT).await;
    gateway.restart().await;
    let mut late = subscriber(&gateway, "late/#").await;
    gateway.stdout_of("routes resume late");
    expect(&mut late, "late/plant/7/temp", 0..20).await;
    gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_of_a_reader_is_replayed_only_there() {
    let subscribe = "pattern = 'subscribe'";
    let readers =
        reader("live", subscribe) + &reader("late", subscribe) + "on_unroutable = 'dead-letter'";
    let gateway = Gateway::run(&config("publish", &readers)).await;
    let mut live = subscriber(&gateway, "live/#").await;
    tokio::join!(
        send(&gateway, 0..1),
        expect(&mut live, "live/plant/7/temp", 0..1)
    );
    wait_for_field(&gateway, "routes/late", "dead_letters", json!(1)).await;

    let mut late = subscriber(&gateway, "late/#").await;
    gateway.stdout_of("routes dead replay late");
    expect(&mut late, "late/plant/7/temp", 0..1).await;
    // A second copy would arrive before this message.
    tokio::join!(
        send(&gateway, 1..2),
        expect(&mut live, "live/plant/7/temp", 1..2),
        expect(&mut late, "late/plant/7/temp", 1..2)
    );
}

fn mqtt5_subscriber(gateway: &Gateway) -> MqttStream {
    let mut out = MqttStream::new(TcpStream::connect(gateway.mqtt_address()).unwrap());
    assert_eq!(out.connect("out"), 0);
    out.send(0x82, b"\0\x01\0\0\x05out/#\0");
    out.receive(0x90);
    out
}

/// An MQTT 5 subscriber receives the rest of the time as the Message Expiry Interval.
fn assert_expires_in_an_hour(message: &[u8]) {
    let after_topic = &message[2 + usize::from(message[1])..];
    let [_length, 0x02, 0, 0, high, low, ..] = *after_topic else {
        panic!("the first property is not the expiry: {message:?}");
    };
    let seconds = u16::from_be_bytes([high, low]);
    assert!((3000..=3600).contains(&seconds), "{seconds}");
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_of_a_writer_binds_its_readers() {
    let routes = format!("timeout = '1h'\n{}", reader("out", "pattern = 'subscribe'"));
    let gateway = Gateway::run(&config("publish", &routes)).await;
    let mut out = mqtt5_subscriber(&gateway);
    let mut device = Client::connect(gateway.mqtt_port, "device").await;
    device.send(&publish(TOPIC, 1, b"x")).await;
    assert_expires_in_an_hour(&out.receive(0x30));
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_of_a_queues_writer_binds_the_earlier_backlog_of_its_consumer() {
    let direct = "from = { listener = 'mqtt', topic = 'plant/#' }\noverflow = 'spill'";
    let consumer = "from = { weida = '/plant', pattern = 'queue' }\noverflow = 'spill'";
    let routes = format!(
        "timeout = '1h'
         [[route]]
         name = 'out'
         to = {{ listener = 'mqtt', topic = 'out/{{topic}}' }}
         {direct}"
    );
    let gateway = Gateway::run(&config("queue", &routes).replacen("plant/#", "other/#", 1)).await;
    gateway.stdout_of("routes pause out");
    send(&gateway, 0..1).await;
    gateway.reload_with(direct, consumer).await;
    let mut out = mqtt5_subscriber(&gateway);
    gateway.stdout_of("routes resume out");
    assert_expires_in_an_hour(&out.receive(0x30));
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_reader_keeps_what_its_writer_was_holding_for_it() {
    let subscribe = "pattern = 'subscribe'";
    let blocks = "on_unroutable = 'retry'\noverflow = 'block'";
    let readers = reader("live", subscribe) + &reader("old", subscribe) + blocks;
    let gateway = Gateway::run(&config("publish", &readers)).await;
    let mut live = subscriber(&gateway, "live/#").await;
    tokio::join!(send(&gateway, 0..1), async {
        expect(&mut live, "live/plant/7/temp", 0..1).await;
        gateway.reload_with("name = 'old'", "name = 'new'").await;
    });
    gateway
        .wait_for_page("/api/v1/status", "spool_orphaned", TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_stores_what_it_has_in_memory_when_its_writer_becomes_lossy() {
    let out = reader("out", "pattern = 'subscribe'") + "on_unroutable = 'retry'\n";
    // This key keeps the message from the reader's spool until the reload.
    let before = format!("{out}overflow = 'block'");
    for overflow in ["", "overflow = 'drop-oldest'"] {
        let mut gateway = Gateway::run(&config("publish", &before)).await;
        send(&gateway, 0..1).await;
        wait_for_field(&gateway, "routes/out", "queued", json!(1)).await;
        let after = format!("delivery = 'at-most-once'\n{overflow}\n{out}");
        gateway.reload_with(&before, &after).await;
        wait_for_field(&gateway, "routes/in", "delivered", json!(1)).await;

        gateway.signal(Signal::Kill);
        gateway.wait_for_exit(TIMEOUT).await;
        gateway.restart().await;
        let mut out = subscriber(&gateway, "out/#").await;
        expect(&mut out, "out/plant/7/temp", 0..1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_waits_for_a_subscriber_after_its_writer_has_stopped_asking_for_that() {
    let broker = Gateway::run(&base_config("")).await;
    let retry = "on_unroutable = 'retry'\n";
    let routes = format!(
        "{retry}{}[[route]]\nname = 'far'\nfrom.weida = '/plant'\nto.broker = 'far'
         [[broker]]\nname = 'far'\nurl = 'mqtt://{}'",
        reader("near", "pattern = 'subscribe'"),
        broker.mqtt_address()
    );
    let mut gateway = Gateway::run(&config("publish", &routes)).await;
    send(&gateway, 0..3).await;
    wait_for_field(&gateway, "routes/in", "delivered", json!(3)).await;
    gateway.stop().await;
    gateway.edit(retry, "");
    gateway.restart().await;
    for (name, host, topic) in [
        ("near", &gateway, "near/plant/7/temp"),
        ("far", &broker, TOPIC),
    ] {
        let has_tried = || async {
            let route = gateway.get(&format!("routes/{name}")).await;
            route["reason"]
                .as_str()?
                .to_lowercase()
                .contains("subscriber")
                .then_some(())
        };
        assert!(
            eventually_some(has_tried, TIMEOUT).await.is_some(),
            "{name}"
        );
        expect(&mut subscriber(host, topic).await, topic, 0..3).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_a_queue_moves_to_the_published_path_that_replaces_it() {
    let queue = "pattern = 'queue'";
    let topic = "topic = 'site.{topic}'";
    let config = config("queue", "").replace(queue, &format!("{topic}, {queue}"));
    let mut gateway = Gateway::run(&config).await;
    send(&gateway, 0..5).await;
    wait_for_field(&gateway, "routes/in", "delivered", json!(5)).await;
    gateway.stop().await;
    let readers = ["a", "b"].map(|name| reader(name, "pattern = 'subscribe'"));
    gateway.edit(
        ", pattern = 'queue' }",
        &format!("}}\n{}", readers.concat()),
    );
    gateway.restart().await;
    let mut a = subscriber(&gateway, "a/#").await;
    let mut b = subscriber(&gateway, "b/#").await;
    gateway.stdout_of("spool move queue:/plant --to /plant");
    expect(&mut a, "a/site/plant/7/temp", 0..5).await;
    expect(&mut b, "b/site/plant/7/temp", 0..5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn route_consumes_a_queue_across_a_pause_a_reload_and_a_retirement() {
    let gateway = Gateway::run(&config("queue", &reader("out", "pattern = 'queue'"))).await;
    send(&gateway, 0..10).await;
    gateway.stdout_of("routes pause out");
    send(&gateway, 10..20).await;
    gateway
        .reload_with("name = 'out'", "name = 'out'\nmax_in_flight = 3")
        .await;
    let mut worker = subscriber(&gateway, "out/#").await;
    gateway.request("POST", "retire").await;
    gateway.stdout_of("routes resume out");
    expect(&mut worker, "out/plant/7/temp", 0..20).await;
    wait_for_field(&gateway, "retire", "state", json!("retired")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_subscription_collects_messages_while_its_route_is_disabled() {
    let readers = reader("a", "subscription = 'a'") + &reader("b", "subscription = 'b'");
    let mut gateway = Gateway::run(&config("subscriptions", &readers)).await;
    gateway
        .wait_for_page("/api/v1/queues", "\"b\"", TIMEOUT)
        .await;
    gateway
        .wait_for_page("/api/v1/queues", "\"a\"", TIMEOUT)
        .await;
    gateway
        .reload_with("name = 'b'", "name = 'b'\nenabled = false")
        .await;
    let mut a = subscriber(&gateway, "a/#").await;
    tokio::join!(
        send(&gateway, 0..10),
        expect(&mut a, "a/plant/7/temp", 0..10)
    );
    gateway.stop().await;
    gateway.edit("enabled = false", "");
    gateway.restart().await;
    let mut b = subscriber(&gateway, "b/#").await;
    expect(&mut b, "b/plant/7/temp", 0..10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_subscriptions_all_get_the_backlog_of_their_writer() {
    let waits = "overflow = 'spill'\non_unroutable = 'retry'";
    let mut gateway = Gateway::run(&config("subscriptions", waits)).await;
    send(&gateway, 0..20).await;
    gateway.stop().await;
    let names = ["a", "b", "c", "d"];
    let readers = names.map(|name| reader(name, &format!("subscription = '{name}'")));
    gateway.edit(waits, &format!("{waits}\n{}", readers.concat()));
    gateway.restart().await;
    for name in names {
        let mut client = subscriber(&gateway, &format!("{name}/#")).await;
        expect(&mut client, &format!("{name}/{TOPIC}"), 0..20).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_subscription_applies_while_its_route_waits_for_a_confirmation() {
    let narrow = "subscription = 's', topic = 'plant.1'";
    let gateway = Gateway::run(&config("subscriptions", &reader("out", narrow))).await;
    let mut silent = subscriber(&gateway, "out/plant/1").await;
    let mut device = Client::connect(gateway.mqtt_port, "first").await;
    device.send(&publish("plant/1", 1, b"x")).await;
    silent.expect_publish("out/plant/1", b"x").await;

    gateway.reload_with(narrow, "subscription = 's'").await;
    send(&gateway, 0..5).await;
    wait_for_field(&gateway, "routes/in", "delivered", json!(6)).await;
}

#[test]
fn check_prints_the_guarantee_from_each_outer_source() {
    let nats = "[[broker]]\nname = 'nats'\nurl = 'nats://localhost'
        [[route]]\nname = 'live'\nfrom = { broker = 'nats', subject = 'plant.>' }
        to = { weida = '/plant' }\n";
    let routes = nats.to_owned() + &reader("out", "pattern = 'subscribe'");
    let gateway = Gateway::builder().config(&config("publish", &routes));
    let printed = gateway.stdout_of("check");
    for line in [
        "\n  out: from listener mqtt through /plant: at-least-once\n",
        "\n  out: from broker nats through /plant: at-most-once (",
        "\n  out: messages wait in the spool",
    ] {
        assert!(printed.contains(line), "{printed}");
    }
}

#[test]
fn check_prints_the_ordering_unit_of_each_writer() {
    let kafka = "[[broker]]\nname = 'kafka'\nurl = 'kafka://localhost'
        [[route]]\nname = 'log'\nfrom = { broker = 'kafka', topic = 'plant' }
        to = { weida = '/plant' }";
    let out = reader("out", "pattern = 'subscribe'");
    for (mqtt_keys, kafka_keys, unit) in [
        ("enabled = false", "", "record key"),
        ("enabled = false", "ordering_key = '{topic}'", "key"),
        ("", "", "record key or topic, depending on the source"),
    ] {
        let routes = format!("{mqtt_keys}\n{kafka}\n{kafka_keys}\n{out}");
        let gateway = Gateway::builder().config(&config("publish", &routes));
        let printed = gateway.stdout_of("check");
        let statement = format!("ordered per {unit}");
        let mut lines = printed.lines().filter_map(|line| line.split_once(": "));
        let is_about_reader = |routes: &str| routes.ends_with(" out") || routes == "  all routes";
        assert!(
            lines.any(|(routes, text)| is_about_reader(routes) && text.starts_with(&statement)),
            "{printed}"
        );
    }
}
