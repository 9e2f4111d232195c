//! Kafka as source and destination.

use std::time::Duration;

use base64::Engine as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::postgres::Postgres;
use weida_compat_tests::report;
use weida_testkit::gateway::base_config;
use weida_testkit::relay::Direction;
use weida_testkit::{Gateway, Process, TIMEOUT, bin, free_port, is_long, mosquitto, run_command};

use crate::kafka::{api, copies, expect_reason, expect_values, numbered, produce, receive, until};
use crate::postgres::fixture as postgres;

#[tokio::test(flavor = "multi_thread")]
async fn routes_from_and_to_kafka() {
    let kafka = &Kafka::start(1).await;
    tokio::join!(
        Box::pin(records_are_copied_unchanged(kafka)),
        Box::pin(only_committed_records_of_every_codec_are_read(kafka)),
        Box::pin(topics_may_come_late_grow_and_be_created_again(kafka, true)),
        Box::pin(renamed_route_continues_and_reports_deleted_records(kafka)),
        Box::pin(oversized_record_is_dead_lettered_alone(kafka)),
        Box::pin(topic_that_is_created_again_while_the_gateway_is_off_is_reported(kafka)),
        Box::pin(large_backlog_waits_in_kafka(kafka)),
        Box::pin(route_is_flowing_while_a_record_crosses_a_slow_line(kafka)),
        Box::pin(commands_know_kafka(kafka)),
        Box::pin(recipes_work(kafka)),
        Box::pin(record_is_written_to_the_topic_that_was_checked(kafka)),
    );
    tokio::join!(
        Box::pin(check_copies(kafka, "message.timestamp.before.max.ms")),
        Box::pin(source_resumes_after_its_connections_die_silently(kafka)),
    );
}

/// Only `compat-tests/long old-kafka` runs this.
#[tokio::test(flavor = "multi_thread")]
async fn routes_from_and_to_kafka_2_8() {
    let kafka = &Kafka::start_2_8().await;
    tokio::join!(
        Box::pin(records_are_copied_unchanged(kafka)),
        Box::pin(only_committed_records_of_every_codec_are_read(kafka)),
        Box::pin(topics_may_come_late_grow_and_be_created_again(kafka, false)),
        Box::pin(renamed_route_continues_and_reports_deleted_records(kafka)),
        Box::pin(oversized_record_is_dead_lettered_alone(kafka)),
        Box::pin(commands_know_kafka(kafka)),
    );
    Box::pin(check_copies(kafka, "message.timestamp.difference.max.ms")).await;
    report("routes from and to Kafka 2.8", "passed");
}

async fn check_copies(kafka: &Kafka, max_age: &str) {
    tokio::join!(
        Box::pin(copies::copy_keeps_partitions_unless_its_route_has_a_key(
            kafka
        )),
        Box::pin(copies::copy_has_the_time_that_the_broker_gave(kafka)),
        Box::pin(copies::refused_time_is_replaced_and_kept_in_a_header(
            kafka, max_age
        )),
        Box::pin(copies::timeout_counts_only_from_a_time_that_the_broker_gave(kafka)),
        Box::pin(copies::source_reads_a_list_and_a_pattern(kafka)),
        Box::pin(group_is_shared_with_a_stock_consumer(kafka)),
    );
}

/// Returns a configuration whose route copies the topic `NAME-in` to `NAME-out`.
pub(super) fn copy(kafka: &Kafka, route: &str, name: &str) -> String {
    base_config(&format!(
        "[store]\nmin_free_disk = '0B'
         [[broker]]\nname = 'kafka'\nurl = 'kafka://{}'
         [[route]]\nname = '{route}'
         from = {{ broker = 'kafka', topic = '{name}-in' }}
         to = {{ broker = 'kafka', topic = '{name}-out' }}",
        kafka.direct[0]
    ))
}

pub(super) async fn create_both(kafka: &Kafka, name: &str, partitions: u32) {
    for end in ["in", "out"] {
        let topic = format!("{name}-{end}");
        kafka.client.create(&topic, partitions).await;
    }
}

async fn records_are_copied_unchanged(kafka: &Kafka) {
    let client = &kafka.client;
    create_both(kafka, "same", 7).await;
    let headers = json!([
        ["tag", "b"],
        ["Content-Type", "text/plain"],
        ["binary", "\u{ff}\0"],
        ["null", null],
        ["tag", ""],
    ]);
    let key = |number: usize| format!("{}\u{fe}{number}", "k".repeat(number));
    let record = |number| json!({ "key": key(number), "value": "v", "headers": headers });
    let mut records = Vec::from_iter((0..20).map(record));
    records.push(json!({ "key": "deleted", "value": null }));
    records.push(json!({ "key": "empty", "value": "" }));
    records.push(json!({ "key": null, "value": "keyless" }));
    produce(client, "same-in", &records).await;
    let _gateway = Gateway::run(&copy(kafka, "r", "same")).await;

    let normalized = async |topic| {
        let mut received = receive(client, topic, records.len()).await;
        for record in &mut received {
            let headers = record["headers"].as_array_mut().unwrap();
            headers.retain(|header| header[0] != "weida-via");
        }
        received.sort_by_key(|record| record["key"].to_string());
        received
    };
    assert_eq!(normalized("same-out").await, normalized("same-in").await);
}

/// The oldest member leads the group: first librdkafka, and then the gateway.
async fn group_is_shared_with_a_stock_consumer(kafka: &Kafka) {
    let client = &kafka.client;
    let poll = move || client.call(json!(["poll", "mixed-in"]));
    let count = |polled: &Value| polled["partitions"].as_array().unwrap().len();
    let assert_is_shared = async |leader: &str| {
        let polled = until("one partition", poll, |polled| count(polled) == 1).await;
        let partition = polled["partitions"][0].as_u64().unwrap();
        let for_stock = format!("stock, led by {leader}");
        let records = [
            json!({ "partition": partition, "value": for_stock }),
            json!({ "partition": 1 - partition, "value": leader }),
        ];
        produce(client, "mixed-in", &records).await;
        expect_values(client, "mixed-out", &records[1..]).await;
        let polled = until("a record", poll, |polled| polled["values"][0].is_string()).await;
        assert_eq!(polled["values"], json!([for_stock]));
    };
    create_both(kafka, "mixed", 2).await;
    client.call(json!(["join", "mixed-in", "range"])).await;
    until("both partitions", poll, |polled| count(polled) == 2).await;
    let config = copy(kafka, "r", "mixed").replace("'mixed-in'", "'mixed-in', group = 'mixed-in'");
    let _gateway = Gateway::run(&config).await;
    assert_is_shared("librdkafka").await;
    client.call(json!(["join", "mixed-in", "roundrobin"])).await;
    assert_is_shared("the gateway").await;
}

/// The header `kafka.topic`, which a site can also send, names another topic than the message's.
async fn record_is_written_to_the_topic_that_was_checked(kafka: &Kafka) {
    let client = &kafka.client;
    create_both(kafka, "named", 1).await;
    let headers = json!([["weida-mqtt-topic", "named-out"]]);
    let records = [json!({ "key": "k", "value": "v", "headers": headers })];
    produce(client, "named-in", &records).await;
    let config = copy(kafka, "r", "named")
        .replace("'named-in'", "'named-in', restore_topic = true")
        .replace(
            ", topic = 'named-out' }",
            " }\nwhen = 'topic == \"named-out\"'",
        );
    let _gateway = Gateway::run(&config).await;
    expect_values(client, "named-out", &records).await;
}

async fn only_committed_records_of_every_codec_are_read(kafka: &Kafka) {
    let client = &kafka.client;
    create_both(kafka, "codecs", 1).await;
    for (codec, first) in [("gzip", 0), ("snappy", 100), ("lz4", 200), ("zstd", 300)] {
        let records = numbered(first..first + 100);
        let settings = json!({ "compression.type": codec });
        (client.call(json!(["produce", "codecs-in", records, settings]))).await;
    }
    let transactions = json!([
        [true, numbered(400..410)],
        [false, numbered(900..910)],
        [true, numbered(410..420)],
        [false, numbered(910..920)],
    ]);
    (client.call(json!(["transact", "codecs-in", transactions]))).await;
    let _gateway = Gateway::run(&copy(kafka, "r", "codecs")).await;
    expect_values(client, "codecs-out", &numbered(0..420)).await;

    // Each transaction ends with a marker.
    let groups = async || client.call(json!(["groups", "codecs-in"])).await;
    until("the commit", groups, |groups| groups[0]["committed"] == 444).await;
    assert_eq!(client.read("codecs-out").await, Ok(Vec::new()));
}

async fn topics_may_come_late_grow_and_be_created_again(kafka: &Kafka, has_topic_ids: bool) {
    let client = &kafka.client;
    let gateway = Gateway::run(&copy(kafka, "r", "late")).await;
    expect_reason(&gateway, "r", "the topic does not exist").await;
    assert_eq!(client.call(json!(["partitions", "late-in"])).await, 0);
    client.create("late-in", 1).await;
    produce(client, "late-in", &numbered(0..10)).await;
    expect_reason(&gateway, "r", "late-out").await;
    client.create("late-out", 1).await;
    expect_values(client, "late-out", &numbered(0..10)).await;

    client.call(json!(["grow", "late-in", 2])).await;
    let added = [json!({ "partition": 1, "value": "new partition" })];
    produce(client, "late-in", &added).await;
    expect_values(client, "late-out", &added).await;

    assert_eq!(gateway.sum("route_missed_total").await, 0.0);

    // The old offset lies inside the new topic.
    client.call(json!(["delete", "late-in"])).await;
    client.create("late-in", 2).await;
    produce(client, "late-in", &numbered(10..40)).await;
    expect_values(client, "late-out", &numbered(10..40)).await;
    if has_topic_ids {
        let missed = async || gateway.sum("route_missed_total").await;
        until("the gap", missed, |missed| *missed > 0.0).await;
    }
}

async fn renamed_route_continues_and_reports_deleted_records(kafka: &Kafka) {
    let client = &kafka.client;
    let folder = tempfile::tempdir().unwrap();
    let run = async |route| {
        let config = copy(kafka, route, "old").replace("[[route]]", "[[route]]\nid = 'first'");
        Gateway::run_in(folder.path().into(), &config).await
    };
    create_both(kafka, "old", 1).await;
    produce(client, "old-in", &numbered(0..10)).await;
    let mut gateway = run("first").await;
    expect_values(client, "old-out", &numbered(0..10)).await;
    assert!(gateway.process.stop(TIMEOUT).await.unwrap().success());
    let groups = client.call(json!(["groups", "old-in"])).await;
    assert_eq!(groups, json!([{ "members": 0, "committed": 10 }]));

    produce(client, "old-in", &numbered(10..40)).await;
    client.call(json!(["delete_records", "old-in", 25])).await;
    let gateway = run("second").await;
    expect_values(client, "old-out", &numbered(25..40)).await;
    assert_eq!(gateway.sum("route_missed_total").await, 15.0);
    let status = async || api(&gateway, "status").await["alarms"].to_string();
    until("the alarm", status, |alarms| alarms.contains("source_gap")).await;
}

async fn topic_that_is_created_again_while_the_gateway_is_off_is_reported(kafka: &Kafka) {
    let client = &kafka.client;
    let folder = tempfile::tempdir().unwrap();
    let config = copy(kafka, "r", "again");
    let only_new = config.replace("topic = 'again-in'", "topic = 'again-in', start = 'new'");
    assert_ne!(only_new, config);
    create_both(kafka, "again", 1).await;
    for (round, config, is_recreated) in [
        (0, &config, false),
        (1, &config, true),
        (2, &config, false),
        (3, &only_new, true),
    ] {
        if is_recreated {
            client.call(json!(["delete", "again-in"])).await;
            client.create("again-in", 1).await;
        }
        let records = numbered(round * 10..round * 10 + 10);
        produce(client, "again-in", &records).await;
        let mut gateway = Gateway::run_in(folder.path().into(), config).await;
        expect_values(client, "again-out", &records).await;
        let missed = gateway.sum("route_missed_total").await;
        assert_eq!(missed, f64::from(is_recreated), "round {round}");
        assert!(gateway.process.stop(TIMEOUT).await.unwrap().success());
    }
}

async fn oversized_record_is_dead_lettered_alone(kafka: &Kafka) {
    let client = &kafka.client;
    client.create("size-in", 1).await;
    let config = json!({ "max.message.bytes": "5000" });
    client.call(json!(["create", "size-out", 1, config])).await;
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut record = |bytes| {
        let noise = Vec::from_iter((0..bytes).map(|_| rng.random::<u8>()));
        json!({ "key": "k", "value": base64::prelude::BASE64_STANDARD.encode(noise) })
    };
    let mut records = Vec::from_iter((0..60).map(|n| record(if n < 30 { 2000 } else { 10 })));
    records.insert(7, record(20_000));
    produce(client, "size-in", &records).await;
    let gateway = Gateway::run(&copy(kafka, "r", "size")).await;
    records.remove(7);
    expect_values(client, "size-out", &records).await;
    let status = async || api(&gateway, "routes/r").await;
    let has_one = |status: &Value| status["dead_letters"] == 1;
    until("the dead letter", status, has_one).await;
}

async fn route_is_flowing_while_a_record_crosses_a_slow_line(kafka: &Kafka) {
    let client = &kafka.client;
    client.create("slow-in", 1).await;
    client.create("slow-out", 1).await;
    produce(
        client,
        "slow-in",
        &[json!({ "value": "x".repeat(900_000) })],
    )
    .await;
    let relay = &kafka.relays[0];
    relay.faults(|faults| faults.line_rate = Some(16_000));
    let config =
        copy(kafka, "r", "slow").replace("to = { broker = 'kafka'", "to = { broker = 'far'");
    let far = format!(
        "[[broker]]\nname = 'far'\nurl = 'kafka://{}'\nkafka.compression = 'none'",
        relay.addr()
    );
    let gateway = Gateway::run(&format!("{config}\n{far}")).await;
    // This takes longer than the report at the start of the upload lasts.
    let sent = async || relay.forwarded(Direction::Up);
    until("the upload", sent, |bytes| *bytes > 400_000).await;
    let status = api(&gateway, "routes/r").await;
    assert_eq!(status["state"], "flowing", "{status}");
    assert_eq!(status["delivered"], 0);
}

async fn source_resumes_after_its_connections_die_silently(kafka: &Kafka) {
    let client = &kafka.client;
    client.create("dead-in", 1).await;
    client.create("dead-out", 1).await;
    let relay = &kafka.relays[0];
    relay.faults(|faults| faults.line_rate = None);
    let config =
        copy(kafka, "r", "dead").replace("from = { broker = 'kafka'", "from = { broker = 'far'");
    let far = format!("[[broker]]\nname = 'far'\nurl = 'kafka://{}'", relay.addr());
    let gateway = Gateway::run(&format!("{config}\n{far}")).await;
    produce(client, "dead-in", &numbered(0..1)).await;
    expect_values(client, "dead-out", &numbered(0..1)).await;

    relay.half_open();
    produce(client, "dead-in", &[json!({ "value": "after" })]).await;
    let read = async || client.read("dead-out").await.unwrap();
    let has_resumed =
        |records: &Vec<Value>| records.iter().any(|record| record["value"] == "after");
    until("the next record", read, has_resumed).await;
    drop(gateway);
}

/// The destination is missing for long enough that the route leaves its group. The records are
/// small in Kafka and large in memory.
async fn large_backlog_waits_in_kafka(kafka: &Kafka) {
    let client = &kafka.client;
    let (partitions, copies) = if is_long() { (1000, 20) } else { (10, 400) };
    client.create("lag-in", partitions).await;
    let value = "x".repeat(100_000);
    for partition in 0..partitions {
        let records = json!([{ "partition": partition, "value": value, "copies": copies }]);
        let settings = json!({ "compression.type": "zstd" });
        (client.call(json!(["produce", "lag-in", records, settings]))).await;
    }
    let gateway = Gateway::run(&copy(kafka, "r", "lag")).await;
    let total = partitions * copies;
    let status = async || api(&gateway, "routes/r").await;
    let is_returned = |status: &Value| status["requeued"] != 0 && status["lag"] == total;
    until("the lag", status, is_returned).await;
    assert_eq!(gateway.sum("route_lag").await, f64::from(total));
    let groups = async || client.call(json!(["groups", "lag-in"])).await;
    let has_left = |groups: &Value| *groups == json!([{ "members": 0, "committed": 0 }]);
    until("leaving the group", groups, has_left).await;
    assert_eq!(gateway.sum("kafka_assignments_total").await, 1.0);

    client.create("lag-out", 1).await;
    let status = async || api(&gateway, "routes/r").await;
    let is_draining = |status: &Value| status["lag"].as_u64() < Some(u64::from(total) - 300);
    until("the backlog", status, is_draining).await;
    let peak = gateway.process.peak_resident_bytes().unwrap() >> 20;
    let label = format!("memory with a backlog in {partitions} Kafka partitions");
    report(&label, &format!("{peak} MiB"));
    assert!(peak < 256, "{peak} MiB");
}

async fn commands_know_kafka(kafka: &Kafka) {
    let client = &kafka.client;
    let folder = tempfile::tempdir().unwrap();
    let program = bin("weida-gateway").unwrap();
    let file = folder.path().join("g.toml");
    client.create("cli-in", 3).await;
    std::fs::write(&file, copy(kafka, "r", "cli")).unwrap();
    let check = ["--config", file.to_str().unwrap(), "check", "--connect"];
    let (code, stdout, stderr) = run_command(&program, &check, b"").await;
    let output = stdout + &stderr;
    assert_ne!(code, Some(0), "{output}");
    assert!(
        output.contains("`cli-in` exists (partitions: 3)"),
        "{output}"
    );
    assert!(
        output.contains("`cli-out`: the topic does not exist"),
        "{output}"
    );

    client.create("cli-out", 1).await;
    produce(client, "cli-in", &numbered(0..5)).await;
    let url = format!("kafka://{}", kafka.direct[0]);
    let bridge = Process::builder(program)
        .args(["bridge", "--from", &url, "--topic", "cli-in"])
        .args(["--to", &url, "--to-topic", "cli-out"])
        .args(["--admin", &format!("127.0.0.1:{}", free_port())])
        .arg("--data-dir")
        .arg(folder.path().join("bridge"))
        .grace(Duration::from_secs(12));
    let _bridge = bridge.spawn().await.unwrap();
    expect_values(client, "cli-out", &numbered(0..5)).await;
}

/// Runs the cookbook's recipes with local addresses and no login.
async fn recipes_work(kafka: &Kafka) {
    let client = &kafka.client;
    let port = free_port();
    let broker_folder = tempfile::tempdir().unwrap();
    let _mosquitto = mosquitto::start(broker_folder.path(), port, mosquitto::ANONYMOUS).await;
    let mqtt = async |program: &str, arguments: &str| {
        let arguments = format!("-h 127.0.0.1 -p {port} -q 1 {arguments}");
        let arguments = Vec::from_iter(arguments.split(' '));
        run_command(program, &arguments, b"").await.1
    };
    let run = async |title: &str| {
        let page = include_str!("../../../../docs/cookbook.md");
        let block = page.split_once(title).unwrap().1.split("```").nth(1);
        let skipped = ["toml", "username", "password"];
        let lines = block.unwrap().lines();
        let lines = lines.filter(|line| !skipped.iter().any(|key| line.starts_with(key)));
        let cluster = format!("kafka://{}", kafka.direct[0]);
        let config = (Vec::from_iter(lines).join("\n"))
            .replace("mqtt://localhost", &format!("mqtt://127.0.0.1:{port}"))
            .replace("kafkas://kafka.example:9093", &cluster);
        Gateway::run(&base_config(&format!(
            "[store]\nmin_free_disk = '0B'\n{config}"
        )))
        .await
    };

    client.create("readings", 3).await;
    let _writer = run("Write MQTT messages to Kafka").await;
    let publish = async || {
        mqtt("mosquitto_pub", "-t plant/7/temp -m 21.5").await;
        client.read("readings").await.unwrap()
    };
    let records = until("a reading", publish, |records| !records.is_empty()).await;
    assert_eq!(records[0]["key"], "plant/7/temp");

    client.create("commands", 3).await;
    let keyless = json!({ "key": null, "value": "stop" });
    let command = json!({ "key": "pump-7", "value": "start" });
    produce(client, "commands", &[keyless, command]).await;
    let session = "-c -i pump -t devices/#";
    mqtt("mosquitto_sub", &format!("{session} -E")).await;
    let reader = run("Send Kafka records to MQTT devices").await;
    let status = async || api(&reader, "routes/commands").await;
    let is_done = |route: &Value| route["delivered"] == 1 && route["dead_lettered"] == 1;
    until("the commands", status, is_done).await;
    let seen = mqtt("mosquitto_sub", &format!("{session} -v -C 1")).await;
    assert_eq!(seen, "devices/pump-7 start");

    client.create("orders", 3).await;
    let order = |id| json!({ "value": json!({ "id": id, "total": 9.5 }).to_string() });
    produce(client, "orders", &[1, 1, 2].map(order)).await;
    let db = Postgres::start("").await;
    let config = postgres::follow(postgres::recipe("Store Kafka records in PostgreSQL"), &db).await;
    let cluster = format!("kafka://{}", kafka.direct[0]);
    let config = config.replace("kafkas://kafka.example:9093", &cluster);
    let _orders = postgres::builder(&config).start().await;
    postgres::expect_rows(&db, "TABLE orders ORDER BY id", &["1||9.5", "2||9.5"]).await;

    client.create("shop.public.customers", 1).await;
    let change = |op, id, name: Option<&str>| {
        let row = json!({ "id": id, "name": name });
        let side = if op == "d" { "before" } else { "after" };
        json!({ "key": "k", "value": json!({ "op": op, side: row }).to_string() })
    };
    let changes = [
        change("r", 1, Some("Ann")),
        change("d", 1, None),
        json!({ "key": "k", "value": null }),
        change("c", 2, Some("Bo")),
        change("u", 2, Some("Bob")),
    ];
    produce(client, "shop.public.customers", &changes).await;
    let config = postgres::follow(
        postgres::recipe("Copy a table from Debezium to PostgreSQL"),
        &db,
    )
    .await;
    let config = config.replace("kafkas://kafka.example:9093", &cluster);
    let copy = postgres::builder(&config).start().await;
    let query = "SELECT id, name, deleted FROM customers ORDER BY id";
    postgres::expect_rows(&db, query, &["1|Ann|t", "2|Bob|f"]).await;
    let route = api(&copy, "routes/customers").await;
    assert_eq!([&route["filtered"], &route["dead_lettered"]], [1, 0]);
}
