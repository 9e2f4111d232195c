//! Runs the example programs. `cargo test --workspace` builds them; before a run with
//! `--test first_tier` alone, use `cargo build --workspace --examples`.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::mqttbytes::v5::{Packet, Publish, PublishProperties};
use rumqttc::v5::{AsyncClient, Event, EventLoop, MqttOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weida::{ClientTls, ConsumerOptions, Identity, Message, Runtime, RuntimeConfig, Trust};
use weida_testkit::gateway::base_config;
use weida_testkit::{
    Gateway, Process, Ready, TIMEOUT, bin, book, free_address, raw_mqtt, run_command,
};

#[tokio::test(flavor = "multi_thread")]
async fn peers_and_refuse_examples_run_to_completion() {
    for (name, expected) in [
        ("examples/peers", "reply: HELLO"),
        ("examples/refuse", "not allowed"),
        ("examples/refuse", "public.news"),
    ] {
        let mut example = Process::builder(bin(name).unwrap()).spawn().await.unwrap();
        assert!(
            example.wait_for_line(expected, TIMEOUT).await.is_some(),
            "{name}"
        );
        let ended = example.wait(TIMEOUT).await.unwrap();
        assert!(ended.is_some_and(|status| status.success()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn program_of_cargo_demo_delivers_messages_and_stops() {
    let config = include_str!("../../../../.cargo/config.toml");
    let config: toml::Table = config.parse().unwrap();
    let alias = config["alias"]["demo"].as_str().unwrap();
    let (_, arguments) = alias.split_once(" -- ").unwrap();
    let arguments =
        format!("{arguments} --json --mqtt 127.0.0.1:0 --weida 127.0.0.1:0 --admin 127.0.0.1:0");
    let builder = Gateway::builder().program(bin("examples/gateway").unwrap());
    let mut gateway = builder.arguments(arguments.split(' ')).start().await;
    let line: serde_json::Value = serde_json::from_str(&gateway.process.stdout()[0]).unwrap();
    assert!(line["demo"][0]["arrived"].is_string(), "{line}");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn example_bridges_both_ports_of_rumqttd() {
    let (code, stdout, stderr) = run_command(bin("examples/rumqttd").unwrap(), &[], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let received = stdout
        .lines()
        .filter_map(|line| Some(line.split_once(" received: ")?.1));
    assert_eq!(
        Vec::from_iter(received),
        ["plant.7.temp 21.5", "valves/7 open"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn example_admits_one_zeromq_subscriber_and_refuses_another() {
    let (code, stdout, stderr) = run_command(bin("examples/zeromq").unwrap(), &[], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(
        Vec::from_iter(stdout.lines()),
        [
            "admitted public.",
            "refused secret.",
            "received public.weather"
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_of_the_guide_gets_a_message_and_the_device_is_acknowledged() {
    let identity = Identity::generate().unwrap();
    let address = free_address().to_string();
    let gateway = Gateway::run(&base_config(&format!(
        "[[route]]\nname = 'readings'\nfrom = {{ listener = 'mqtt', topic = '#' }}
         to = {{ weida = 'weida://{}@{address}/readings' }}",
        identity.fingerprint().unwrap()
    )))
    .await;
    gateway.write("receiver.pem", &identity.to_pem().unwrap());
    let receiver = Process::builder(bin("examples/receiver").unwrap())
        .args([&gateway.fingerprint, &address])
        .current_dir(gateway.path(""));
    let receiver = receiver.spawn().await.unwrap();

    let mut device = TcpStream::connect(gateway.mqtt_address()).await.unwrap();
    let connect_and_publish =
        b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01d\x32\x0e\0\x06v1.0/t\0\x0121.5";
    device.write_all(connect_and_publish).await.unwrap();
    let connack_and_puback = tokio::time::timeout(TIMEOUT, device.read_u64())
        .await
        .unwrap();
    assert_eq!(connack_and_puback.unwrap(), 0x2002_0000_4002_0001);
    let line = receiver.wait_for_line("21.5", TIMEOUT).await;
    assert_eq!(line.unwrap(), "v1.0/t from anonymous: 21.5");

    let example = include_str!("../../../../weida/runtime/examples/receiver.rs");
    let code = &example[example.find("use ").unwrap()..example.find("#[expect").unwrap()];
    assert!(include_str!("../../../../docs/guides/rust-programs.md").contains(code));
}

async fn start_readings(gateway: &Gateway) -> Process {
    let example = Process::builder(bin("examples/readings").unwrap())
        .arg(format!("{}/plant", gateway.weida))
        .current_dir(gateway.path(""));
    example.spawn().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn readings_example_reads_the_path_of_the_demo() {
    let gateway = Gateway::quickstart(&["--demo"]).await;
    let example = start_readings(&gateway).await;
    let line = example.wait_for_line("21.5", TIMEOUT).await;
    assert_eq!(line.unwrap(), "plant/demo/temp: 21.5");
}

/// Stands in for Cargo: runs the example that `cargo run --example NAME --` or the alias names.
const CARGO: &str = r#"#!/bin/sh
if [ "$1" = gateway ]; then shift; set -- $GATEWAY_ALIAS "$@"; fi
[ "$1 $2 $4" = "run --example --" ] || exit 2
program="$EXAMPLES/$3"
shift 4
exec "$program" "$@"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn path_example_of_the_readme_works_when_it_is_pasted_whole() {
    let mut blocks = book::snippets().unwrap();
    blocks.retain(|block| block.location.starts_with("README"));
    let block = |text: &str| {
        let found = blocks.iter().find(|block| block.text.contains(text));
        found.unwrap().text.as_str()
    };
    let folder = tempfile::tempdir().unwrap();
    let mqtt = free_address();
    let config = block("[[route]]")
        .replace("127.0.0.1:1883", &mqtt.to_string())
        .replace("127.0.0.1:7443", &free_address().to_string());
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    std::fs::write(folder.path().join("cargo"), CARGO).unwrap();
    let aliases = include_str!("../../../../.cargo/config.toml");
    let aliases: toml::Table = aliases.parse().unwrap();
    let alias = aliases["alias"]["gateway"].as_str().unwrap();

    // The last command goes into the background too, so that the shell can pass on a SIGTERM.
    let script = format!(
        "shopt -s expand_aliases; alias cargo='sh cargo'; set -e\n\
         trap 'kill $(jobs -p); wait' EXIT\n{} &\nwait",
        block("--example readings").trim_end()
    );
    let shell = Process::builder("bash")
        .args(["-c", &script])
        .current_dir(folder.path())
        .env("GATEWAY_ALIAS", alias)
        .env(
            "EXAMPLES",
            bin("examples/gateway").unwrap().parent().unwrap(),
        )
        .env("XDG_STATE_HOME", folder.path().join("state"))
        .env("WEIDA_GATEWAY__ADMIN__BIND", free_address().to_string())
        .ready(Ready::Port(mqtt))
        .ready_within(TIMEOUT);
    let example = shell.spawn().await.unwrap();

    let mut device = raw_mqtt::Client::connect(mqtt.port(), "sensor").await;
    let body = [raw_mqtt::encode_string("plant/7/temp"), b"21.5".to_vec()].concat();
    let reading = raw_mqtt::packet(0x30, &body);
    // The program misses what is published before it has subscribed.
    let printed = async {
        loop {
            device.send(&reading).await;
            let line = example.wait_for_line("21.5", Duration::from_millis(100));
            if let Some(line) = line.await {
                break line;
            }
        }
    };
    let line = tokio::time::timeout(TIMEOUT, printed).await;
    assert_eq!(line.unwrap(), "plant/7/temp: 21.5");
}

#[test]
fn rust_of_the_readme_is_that_of_the_examples() {
    let examples = [
        include_str!("../../../../weida/runtime/examples/readings.rs"),
        include_str!("../../../../adapters/zmq/examples/refuse.rs"),
    ];
    let mut blocks = book::snippets().unwrap();
    blocks.retain(|block| block.location.starts_with("README") && block.language == "rust");
    assert_eq!(blocks.len(), examples.len());
    for (block, example) in blocks.iter().zip(examples) {
        let mut lines = example.lines().map(str::trim);
        for printed in block.text.lines().map(str::trim) {
            assert!(lines.any(|line| line == printed), "{printed}");
        }
    }
}

/// Starts an example that prints its URL, in the gateway's folder.
async fn start_server(name: &str, args: &[&str], gateway: &Gateway) -> (Process, String) {
    let server = Process::builder(bin(name).unwrap()).args(args);
    let server = server.current_dir(gateway.path("")).spawn().await.unwrap();
    let url = server.wait_for_line("weida://", TIMEOUT).await.unwrap();
    (server, url)
}

async fn connect_device(gateway: &Gateway, filter: &str) -> (AsyncClient, EventLoop) {
    let address = gateway.mqtt_address();
    let mut options = MqttOptions::new("device", address.ip().to_string(), address.port());
    options.set_connection_timeout(TIMEOUT.as_secs());
    let (device, mut events) = AsyncClient::new(options, 8);
    device.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    while !matches!(
        next_event(&mut events).await,
        Event::Incoming(Packet::SubAck(_))
    ) {}
    (device, events)
}

async fn next_event(events: &mut EventLoop) -> Event {
    let event = tokio::time::timeout(TIMEOUT, events.poll()).await;
    event.unwrap().unwrap()
}

async fn next_publish(events: &mut EventLoop) -> Publish {
    loop {
        if let Event::Incoming(Packet::Publish(publish)) = next_event(events).await {
            return publish;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_example_ends_when_its_device_has_the_command() {
    let route = "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
        [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\npublish = ['/commands']
        [[route]]\nname = 'commands'\nfrom.weida = '/commands'\nto.listener = 'mqtt'";
    let gateway = Gateway::run(&base_config(route)).await;
    let (_device, mut events) = connect_device(&gateway, "#").await;
    let url = format!("{}/commands", gateway.weida);
    let command = Process::builder(bin("examples/command").unwrap())
        .args([&url, "v1.0/open", "now"])
        .current_dir(gateway.path(""));
    let mut command = command.spawn().await.unwrap();
    let publish = next_publish(&mut events).await;
    assert_eq!([publish.topic, publish.payload], ["v1.0/open", "now"]);
    let ended = command.wait(TIMEOUT).await.unwrap();
    assert!(ended.is_some_and(|status| status.success()));
}

#[tokio::test(flavor = "multi_thread")]
async fn recipe_answers_mqtt_requests_from_rust() {
    let cookbook = include_str!("../../../../docs/cookbook.md");
    let (_, recipe) = cookbook
        .split_once("## Answer MQTT 5 requests from Rust\n")
        .unwrap();
    let example = include_str!("../../../../weida/runtime/examples/answer.rs");
    assert!(recipe.contains(&example[example.find("use std").unwrap()..]));

    let gateway = Gateway::run(&base_config("")).await;
    let args = ["127.0.0.1:0", &gateway.fingerprint];
    let (_answer, url) = start_server("examples/answer", &args, &gateway).await;
    let route = &recipe[recipe.find("[[route]]").unwrap()..];
    let route = route.split_once("```").unwrap().0;
    let placeholder = route.split('"').find(|text| text.starts_with("weida://"));
    let route = route
        .replace(placeholder.unwrap(), &url)
        .replace("devices", "mqtt");
    gateway
        .reload_with("[identity]", &format!("{route}\n[identity]"))
        .await;

    let (device, mut events) = connect_device(&gateway, "replies/7").await;
    let properties = PublishProperties {
        response_topic: Some("replies/7".to_owned()),
        ..PublishProperties::default()
    };
    let asked = device.publish_with_properties("ask/7", QoS::AtLeastOnce, false, "0", properties);
    asked.await.unwrap();
    assert_eq!(next_publish(&mut events).await.payload, "ask/7 took 0 s");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_example_gets_the_job_that_a_killed_queue_has_stored() {
    let gateway = Gateway::run(&base_config("")).await;
    let args = ["127.0.0.1:0"];
    let (mut queue, url) = start_server("examples/durable_queue", &args, &gateway).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let producer = runtime.queue_producer(new_peer());
    producer.connect(&url).await.unwrap();
    assert_eq!(
        producer.send(b"12").await.unwrap(),
        weida::Acknowledgement::Stored
    );
    queue.kill().unwrap();

    let (_queue, url) = start_server("examples/durable_queue", &args, &gateway).await;
    let worker = Process::builder(bin("examples/worker").unwrap()).arg(&url);
    let worker = worker.current_dir(gateway.path("")).spawn().await.unwrap();
    assert!(worker.wait_for_line("144", TIMEOUT).await.is_some());
    runtime.close_now().await;
}

const SERVICE_GUIDE: &str = include_str!("../../../../docs/guides/rust-programs.md");

/// Runs a guide's file from its weida listener on, at an address that a restart keeps.
async fn run_file_of(guide: &str) -> Gateway {
    let tables = &guide[guide.find("[[listener]]\nname = \"weida\"").unwrap()..];
    let (tables, _) = tables.split_once("```").unwrap();
    let address = free_address().to_string();
    let tables = tables.replace("127.0.0.1:7443", &address);
    Gateway::run(&base_config(&tables)).await
}

fn new_peer() -> ClientTls {
    ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_example_consumes_the_queue_of_its_guide() {
    let gateway = run_file_of(include_str!("../../../../docs/guides/queues.md")).await;
    let url = format!("{}/jobs", gateway.weida);
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let producer = runtime.queue_producer(new_peer());
    producer.connect(&url).await.unwrap();
    producer.send(b"12").await.unwrap();
    let worker = Process::builder(bin("examples/worker").unwrap()).arg(&url);
    let worker = worker.current_dir(gateway.path("")).spawn().await.unwrap();
    assert!(worker.wait_for_line("144", TIMEOUT).await.is_some());
    runtime.close_now().await;
}

async fn alarms(
    runtime: &Runtime,
    tls: ClientTls,
    gateway: &str,
) -> weida::Result<impl Stream<Item = weida::Result<Message>> + use<>> {
    let options = ConsumerOptions::default()
        .with_durable_name("alarms")
        .with_filter("plant.*.alarm");
    let consumer = runtime.queue_consumer(tls, options);
    consumer.connect(&format!("{gateway}/plant")).await?;
    Ok(consumer.messages())
}

#[tokio::test(flavor = "multi_thread")]
async fn function_of_the_service_guide_receives_only_alarms() {
    let printed = &SERVICE_GUIDE[SERVICE_GUIDE.find("async fn alarms").unwrap()..];
    let (printed, _) = printed.split_once("```").unwrap();
    assert!(include_str!("examples.rs").contains(printed));

    let gateway = run_file_of(SERVICE_GUIDE).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let stream = alarms(&runtime, new_peer(), &gateway.weida).await.unwrap();
    let mut device = raw_mqtt::Client::connect(gateway.mqtt_port, "").await;
    for topic in ["plant/7/temp", "plant/7/alarm"] {
        device.send(&raw_mqtt::publish(topic, 1, b"hot")).await;
        device.expect_bytes(&raw_mqtt::puback(1)).await;
    }
    let mut stream = Box::pin(stream);
    let first = tokio::time::timeout(TIMEOUT, stream.next()).await.unwrap();
    assert_eq!(first.unwrap().unwrap().topic(), Some("plant.7.alarm"));
    runtime.close_now().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_example_serves_browsers_and_loses_nothing_in_a_deployment() {
    let gateway = run_file_of(SERVICE_GUIDE).await;
    let start = async || {
        let service = Process::builder(bin("examples/service").unwrap())
            .args([&gateway.weida, "127.0.0.1:0"])
            .current_dir(gateway.path(""));
        let service = service.spawn().await.unwrap();
        let line = service.wait_for_line("listening", TIMEOUT).await.unwrap();
        (service, line.rsplit(' ').next().unwrap().to_owned())
    };
    let read_until = async |browser: &mut TcpStream, text: &str| {
        let mut seen = Vec::new();
        while !seen.ends_with(text.as_bytes()) {
            let byte = tokio::time::timeout(TIMEOUT, browser.read_u8()).await;
            seen.push(byte.unwrap().unwrap());
        }
    };
    let (device, mut events) = connect_device(&gateway, "cmd/#").await;
    let publish = async |events: &mut EventLoop, topic: &str, payload: &'static str| {
        device
            .publish(topic, QoS::AtLeastOnce, false, payload)
            .await
            .unwrap();
        while !matches!(next_event(events).await, Event::Incoming(Packet::PubAck(_))) {}
    };

    let (mut service, address) = start().await;
    let mut browsers = Vec::new();
    for _ in 0..2 {
        let mut browser = TcpStream::connect(&address).await.unwrap();
        let request = b"GET /readings HTTP/1.1\r\nHost: localhost\r\n\r\n";
        browser.write_all(request).await.unwrap();
        read_until(&mut browser, "text/event-stream").await;
        browsers.push(browser);
    }
    publish(&mut events, "plant/7/temp", "21.5").await;
    for browser in &mut browsers {
        read_until(browser, "data: 7 21.5").await;
    }
    assert!(service.stop(TIMEOUT).await.unwrap().success());
    // The last chunk shows that the response has ended properly.
    read_until(&mut browsers[0], "0\r\n\r\n").await;

    publish(&mut events, "plant/8/temp", "30").await;
    let (service, _) = start().await;
    let command = next_publish(&mut events).await;
    assert_eq!([command.topic, command.payload], ["cmd/8/fan", "on"]);
    let request = command.properties.unwrap();
    let properties = PublishProperties {
        correlation_data: request.correlation_data,
        ..PublishProperties::default()
    };
    let topic = request.response_topic.unwrap();
    let replied = device.publish_with_properties(topic, QoS::AtLeastOnce, false, "ok", properties);
    replied.await.unwrap();
    while !matches!(
        next_event(&mut events).await,
        Event::Incoming(Packet::PubAck(_))
    ) {}
    let line = service.wait_for_line("device \"8\" replied \"ok\"", TIMEOUT);
    assert!(line.await.is_some(), "{:?}", service.stdout());
}

#[tokio::test(flavor = "multi_thread")]
async fn service_example_stores_each_reading_once_although_both_sides_are_killed() {
    let mut gateway = run_file_of(SERVICE_GUIDE).await;
    let start = async |gateway: &Gateway| {
        let service = Process::builder(bin("examples/service").unwrap())
            .args([&gateway.weida, "127.0.0.1:0"])
            .current_dir(gateway.path(""));
        let service = service.spawn().await.unwrap();
        service.wait_for_line("listening", TIMEOUT).await.unwrap();
        service
    };
    let publish = async |gateway: &Gateway, device: &str, degrees: &str| {
        let mut client = raw_mqtt::Client::connect(gateway.mqtt_port, "").await;
        let topic = format!("plant/{device}/temp");
        client
            .send(&raw_mqtt::publish(&topic, 1, degrees.as_bytes()))
            .await;
        client.expect_bytes(&raw_mqtt::puback(1)).await;
    };

    // The device is offline, so the service stores this reading and never acknowledges it.
    let mut service = start(&gateway).await;
    publish(&gateway, "hot", "30").await;
    for kills_gateway in [false, true] {
        service
            .wait_for_line("did not reply", TIMEOUT)
            .await
            .unwrap();
        service.kill().unwrap();
        if kills_gateway {
            gateway.process.kill().unwrap();
            gateway.restart().await;
        }
        service = start(&gateway).await;
    }
    service
        .wait_for_line("did not reply", TIMEOUT)
        .await
        .unwrap();
    for _ in 0..2 {
        publish(&gateway, "cool", "20").await;
    }
    let table = || std::fs::read_to_string(gateway.path("readings.txt")).unwrap();
    weida_testkit::wait_until(|| table().matches(" cool 20").count() == 2).await;
    assert_eq!(table().matches(" hot 30").count(), 1);
}

#[test]
fn programs_of_the_daily_tasks_have_at_most_20_lines_in_main() {
    for example in [
        include_str!("../../../../weida/runtime/examples/command.rs"),
        include_str!("../../../../weida/runtime/examples/answer.rs"),
        include_str!("../../../../weida/runtime/examples/worker.rs"),
        include_str!("../../../../weida/broker/examples/durable_queue.rs"),
    ] {
        let (_, main) = example.split_once("async fn main").unwrap();
        let lines = main.lines().skip(1).take_while(|line| *line != "}");
        assert!(lines.count() <= 20, "{example}");
    }
}
