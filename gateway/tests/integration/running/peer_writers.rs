//! Peers that write to a path beside routes, and the tools that follow a path.

use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use weida::{ClientTls, Identity, Pusher, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback};
use weida_testkit::{Gateway, TIMEOUT, eventually_some};

const WRITER: &str = "[[route]]
name = 'devices'
from = { listener = 'mqtt', topic = 'in/#' }
to = { weida = '/plant', topic = 'plant.{rest}' }";

const TOPIC_AT_READER: &str = "out/plant/7";

/// Longer than a removed route may take to deliver and to spool, with a `drain_timeout` of a second.
const BEYOND_DRAIN: Duration = Duration::from_secs(4);

/// Configures a gateway at whose path every peer may do anything by a wildcard, and `key` by name.
fn config(key: &str, routes: &str) -> String {
    base_config(&format!(
        "[store]\nmin_free_disk = '0B'
        [[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
        [[acl]]\nlistener = 'weida'\nprincipals = ['peer:{key}']\npublish = ['/plant']
        [[acl]]\nlistener = 'weida'\nprincipals = ['peer:*']\npublish = ['*']\nsubscribe = ['*']
        [[route]]\nname = 'archive'\nfrom = {{ weida = '/plant' }}
        to = {{ listener = 'mqtt', topic = 'out/{{topic}}' }}
        {routes}"
    ))
}

async fn gateway(key: &str, routes: &str) -> Gateway {
    Gateway::run(&config(key, routes)).await
}

async fn gateway_with_short_drain(key: &str, routes: &str) -> Gateway {
    let config = config(key, routes).replace("[gateway]", "[gateway]\ndrain_timeout = '1s'");
    Gateway::run(&config).await
}

struct Program {
    runtime: Runtime,
    tls: ClientTls,
    key: String,
}

impl Program {
    fn new() -> Self {
        let identity = Identity::generate().unwrap();
        Self {
            runtime: Runtime::new(RuntimeConfig::default()).unwrap(),
            key: identity.fingerprint().unwrap().to_string(),
            tls: ClientTls::new(Trust::by_address()).with_identity(identity),
        }
    }

    async fn pusher(&self, gateway: &Gateway) -> Pusher {
        let pusher = self.runtime.pusher(self.tls.clone());
        let url = format!("{}/plant", gateway.weida);
        pusher.connect(&url).await.unwrap();
        pusher
    }
}

async fn push(pusher: &Pusher, payload: &str) -> weida::Result<()> {
    let meta = TransferMeta::default().with_topic("plant.7");
    let confirmed = timeout(TIMEOUT, pusher.send_confirmed(meta, payload));
    confirmed.await.unwrap()
}

async fn archive(gateway: &Gateway) -> Client {
    let mut client = Client::connect(gateway.mqtt_port, "archive").await;
    client.subscribe("out/#").await;
    client
}

async fn push_to_archive(pusher: &Pusher, archive: &mut Client, payload: &str) {
    let (pushed, received) = tokio::join!(
        push(pusher, payload),
        archive.acknowledge_next(TOPIC_AT_READER)
    );
    pushed.unwrap();
    assert_eq!(received, payload);
}

async fn send_from_device(gateway: &Gateway, topic: &str, payload: &[u8]) -> Client {
    let mut device = Client::connect(gateway.mqtt_port, "device").await;
    let body = [&encode_string(topic), &[0, 1][..], payload].concat();
    device.send(&packet(0x32, &body)).await;
    device.expect_bytes(&puback(1)).await;
    device
}

#[tokio::test(flavor = "multi_thread")]
async fn named_peer_reaches_the_routes_and_peers_that_read_the_path() {
    let [named, other] = [(); 2].map(|()| Program::new());
    let only_named = format!("when = \"principal == 'peer:{}'\"\n{WRITER}", named.key);
    let gateway = gateway(&named.key, &only_named).await;
    gateway.stdout_of("check --strict");
    let mut archive = archive(&gateway).await;
    let subscriber = other.runtime.subscriber(other.tls.clone());
    subscriber.subscribe("plant.#").await.unwrap();
    let url = format!("{}/plant", gateway.weida);
    subscriber.connect(&url).await.unwrap();
    let status = "/api/v1/status";
    gateway.wait_for_page(status, "\"peers\":1", TIMEOUT).await;

    push(&other.pusher(&gateway).await, "x").await.unwrap_err();
    let pusher = named.pusher(&gateway).await;
    for payload in ["1", "2", "3"] {
        push_to_archive(&pusher, &mut archive, payload).await;
        let copy = timeout(TIMEOUT, subscriber.recv()).await.unwrap().unwrap();
        let producer = copy.meta().producer().unwrap().unverified().to_string();
        assert_eq!(producer, named.key);
        assert_eq!(copy.collect(8).await.unwrap(), payload.as_bytes());
    }
    let writers = &gateway.get("status").await["paths"][0]["writers"];
    assert_eq!(*writers, json!(["devices", "peers@plant"]));
    gateway.assert_counters_balance().await;
}

/// Runs a gateway that pushes its clients' messages to the path of `hub`, and lets it do that.
async fn site_of(hub: &Gateway) -> Gateway {
    let site = Gateway::run(&base_config(&format!(
        "[store]\nmin_free_disk = '0B'
        [[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 'plant/#' }}
        to = {{ weida = '{}/plant' }}",
        hub.weida
    )))
    .await;
    let key = site.get("status").await["fingerprint"].clone();
    let rule = format!(
        "principals = ['peer:{}', 'peer:sha256",
        key.as_str().unwrap()
    );
    hub.reload_with("principals = ['peer:sha256", &rule).await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_writes_over_its_link() {
    let hub = gateway(&Program::new().key, WRITER).await;
    let site = site_of(&hub).await;
    let mut archive = archive(&hub).await;
    let (_, received) = tokio::join!(
        send_from_device(&site, "plant/7", b"1"),
        archive.acknowledge_next(TOPIC_AT_READER)
    );
    assert_eq!(received, "1");
    let sessions = hub.get("sessions?listener=weida&sort=messages").await;
    assert_eq!(sessions["items"][0]["sent_messages"], 1, "{sessions}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_reload_adds_the_first_writer_or_removes_the_last() {
    let program = Program::new();
    let gateway = gateway(&program.key, &format!("{WRITER}\nenabled = false")).await;
    let mut archive = archive(&gateway).await;
    let pusher = program.pusher(&gateway).await;
    for _ in 0..2 {
        push_to_archive(&pusher, &mut archive, "alone").await;
        gateway
            .reload_with("enabled = false", "enabled = true")
            .await;
        push_to_archive(&pusher, &mut archive, "shared").await;
        let (_, received) = tokio::join!(
            send_from_device(&gateway, "in/7", b"device"),
            archive.acknowledge_next(TOPIC_AT_READER)
        );
        assert_eq!(received, "device");
        gateway
            .reload_with("enabled = true", "enabled = false")
            .await;
    }
    push_to_archive(&pusher, &mut archive, "alone").await;
    assert_eq!(gateway.wait_for_log("WEI015").await["path"], "/plant");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_and_peers_stay_when_the_last_writer_is_removed() {
    let program = Program::new();
    let sevens = "[[route]]\nname = 'sevens'\nfrom = { weida = '/plant', topic = '*.7' }
        to = { listener = 'mqtt', topic = 'sevens' }";
    let gateway = gateway(&program.key, &format!("{sevens}\n{WRITER}")).await;
    let mut archive = archive(&gateway).await;
    let mut sevens = Client::connect(gateway.mqtt_port, "sevens").await;
    sevens.subscribe("sevens").await;
    let subscriber = program.runtime.subscriber(program.tls.clone());
    subscriber.subscribe("#").await.unwrap();
    let url = format!("{}/plant", gateway.weida);
    subscriber.connect(&url).await.unwrap();
    let status = "/api/v1/status";
    gateway.wait_for_page(status, "\"peers\":1", TIMEOUT).await;
    let pusher = program.pusher(&gateway).await;

    gateway.reload_with(WRITER, "").await;
    gateway.stdout_of("check --strict");
    let ((), filtered) = tokio::join!(
        push_to_archive(&pusher, &mut archive, "1"),
        sevens.acknowledge_next("sevens")
    );
    assert_eq!(filtered, "1");
    let copy = timeout(TIMEOUT, subscriber.recv()).await.unwrap().unwrap();
    assert_eq!(copy.collect(8).await.unwrap(), b"1");
}

async fn push_unconfirmed(pusher: &Pusher, numbers: Range<usize>) {
    for number in numbers {
        let meta = TransferMeta::default().with_topic("plant.7");
        pusher.send_with(meta, number.to_string()).await.unwrap();
    }
}

async fn wait_until_received(gateway: &Gateway, route: &str, count: usize) {
    let page = format!("routes/{route}");
    let has_received = || async {
        let received = gateway.get(&page).await["received"].as_u64();
        received.filter(|received| *received >= count as u64)
    };
    let found = eventually_some(has_received, TIMEOUT).await;
    assert!(found.is_some(), "{}", gateway.get(&page).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_a_peer_stays_in_order_when_its_last_reader_takes_over() {
    const BACKLOG: usize = 200;
    let other = "[[route]]\nname = 'other'\nfrom = { weida = '/plant' }\nwhen = 'false'
        to = { listener = 'mqtt', topic = 'other' }";
    for (keys, removed) in [("", WRITER), ("overflow = 'block'", WRITER), ("", other)] {
        let program = Program::new();
        let gateway = gateway_with_short_drain(&program.key, &format!("{keys}\n{removed}")).await;
        gateway.stdout_of("routes pause archive");
        let pusher = program.pusher(&gateway).await;
        push_unconfirmed(&pusher, 0..BACKLOG).await;
        wait_until_received(&gateway, "peers@plant", BACKLOG).await;

        gateway.reload_with(removed, "").await;
        push_unconfirmed(&pusher, BACKLOG..2 * BACKLOG).await;
        if keys.is_empty() {
            // The reader spools the backlog, so that a restart cannot leave it behind.
            wait_until_received(&gateway, "archive", BACKLOG).await;
        } else {
            sleep(BEYOND_DRAIN).await;
        }
        let mut archive = archive(&gateway).await;
        gateway.stdout_of("routes resume archive");
        for number in 0..2 * BACKLOG {
            let received = archive.acknowledge_next(TOPIC_AT_READER).await;
            assert_eq!(received, number.to_string(), "{keys} {removed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_a_site_stays_in_order_when_the_last_writer_is_removed() {
    let keys = format!("overflow = 'block'\n{WRITER}");
    let hub = gateway_with_short_drain(&Program::new().key, &keys).await;
    let site = site_of(&hub).await;
    hub.stdout_of("routes pause archive");
    for number in 0..10 {
        if number == 5 {
            wait_until_received(&hub, "peers@plant", 5).await;
            hub.reload_with(WRITER, "").await;
        }
        let payload = number.to_string();
        send_from_device(&site, "plant/7", payload.as_bytes()).await;
    }
    sleep(BEYOND_DRAIN).await;
    let mut archive = archive(&hub).await;
    hub.stdout_of("routes resume archive");
    // The site may send again what was not confirmed, but nothing passes an earlier message.
    let mut next = 0;
    while next < 10 {
        let received = archive.acknowledge_next(TOPIC_AT_READER).await;
        let number: usize = received.parse().unwrap();
        assert!(number <= next, "{number} has passed {next}");
        next = number + 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn message_of_a_peer_outlasts_the_ticks_at_the_path_of_a_timer() {
    let program = Program::new();
    let timer = "when = 'topic == \"plant.7\"'
        [[route]]\nname = 'clock'\nfrom = { every = '1s' }\nto = { weida = '/plant' }";
    let gateway = gateway(&program.key, timer).await;
    let printed = gateway.stdout_of("check");
    let line = "from peers through /plant: at-least-once\n";
    assert!(printed.contains(line), "{printed}");
    let pusher = program.pusher(&gateway).await;
    let (pushed, received) = tokio::join!(push(&pusher, "1"), async {
        wait_until_received(&gateway, "peers@plant", 1).await;
        let ticks = gateway.get("routes/clock").await["received"].as_u64();
        wait_until_received(&gateway, "clock", ticks.unwrap() as usize + 2).await;
        let mut archive = archive(&gateway).await;
        archive.acknowledge_next(TOPIC_AT_READER).await
    });
    pushed.unwrap();
    assert_eq!(received, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_a_site_does_not_become_ticks_when_a_timer_is_the_first_writer() {
    let when = "when = 'topic == \"plant.7\"'";
    let timer = "[[route]]\nname = 'clock'\nfrom = { every = '1s' }\nto = { weida = '/plant' }";
    let hub = gateway(&Program::new().key, when).await;
    let site = site_of(&hub).await;
    send_from_device(&site, "plant/7", b"1").await;
    wait_until_received(&hub, "archive", 1).await;
    hub.reload_with(when, &format!("{when}\n{timer}")).await;
    wait_until_received(&hub, "clock", 4).await;
    let mut archive = archive(&hub).await;
    assert_eq!(archive.acknowledge_next(TOPIC_AT_READER).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn tap_of_a_path_names_a_stopped_writer_and_ignores_past_failures() {
    let routes = format!("{WRITER}\ntransform = 'json.temp'");
    let gateway = gateway(&Program::new().key, &routes).await;
    send_from_device(&gateway, "in/7", b"not JSON").await;
    let page = "/api/v1/routes/devices";
    gateway.wait_for_page(page, "\"failing\"", TIMEOUT).await;
    let first_note = || {
        let mut tap = gateway.command("tap /plant");
        let mut tap = tap.stderr(Stdio::piped()).spawn().unwrap();
        let mut notes = BufReader::new(tap.stderr.take().unwrap()).lines();
        let note = notes.find(|line| line.as_ref().unwrap().contains("tapping"));
        tap.kill().unwrap();
        tap.wait().unwrap();
        note.unwrap().unwrap()
    };
    let note = first_note();
    assert!(note.ends_with("which is running"), "{note}");
    gateway.stdout_of("routes pause devices");
    let note = first_note();
    assert!(note.contains("paused: the writer `devices`"), "{note}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tap_of_a_path_shows_all_writers_with_the_topics_there() {
    let program = Program::new();
    let gateway = gateway(&program.key, &format!("when = 'false'\n{WRITER}")).await;
    let mut tap = gateway.command("tap /plant --topic plant.7 --json -n 2");
    let mut tap = tap
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(tap.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("tapping /plant")));

    send_from_device(&gateway, "in/8", b"other topic").await;
    send_from_device(&gateway, "in/7", b"1").await;
    push(&program.pusher(&gateway).await, "2").await.unwrap();
    let printed = String::from_utf8(tap.wait_with_output().unwrap().stdout).unwrap();
    let summary = |line| {
        let record: Value = serde_json::from_str(line).unwrap();
        let input = &record["input"];
        json!([record["writer"], input["topic"], input["payload"]])
    };
    let expected = json!([["devices", "plant.7", "1"], ["peers@plant", "plant.7", "2"]]);
    assert_eq!(Value::from_iter(printed.lines().map(summary)), expected);

    let unknown = gateway.command("tap /plnat").output().unwrap();
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("/plnat"));
    assert!(!unknown.status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn route_test_follows_a_message_through_paths_to_each_reader() {
    let routes = format!(
        "{WRITER}\ntransform = 'json.temp'
        [[route]]\nname = 'eights'\nfrom = {{ weida = '/plant', topic = 'plant.8' }}
        to = {{ listener = 'mqtt', topic = 'eights' }}
        [[route]]\nname = 'hot'\nfrom = {{ weida = '/plant' }}\nwhen = 'json > 30'
        to = {{ weida = '/alarms', topic = 'hot' }}
        [[route]]\nname = 'pager'\nfrom = {{ weida = '/alarms' }}
        to = {{ listener = 'mqtt', topic = 'pager/{{topic}}' }}"
    );
    let gateway = gateway(&Program::new().key, &routes).await;
    let test = r#"routes test devices -t in/7 -m {"temp":35}"#;
    for options in ["--json", "--json --running"] {
        let printed = gateway.stdout_of(&format!("{test} {options}"));
        let result: Value = serde_json::from_str(&printed).unwrap();
        let summary = |reader: &Value| json!([reader["route"], reader["result"], reader["name"]]);
        let readers = result["readers"].as_array().unwrap();
        let all = readers.iter().chain([&readers[2]["readers"][0]]);
        let expected = json!([
            ["archive", "sent", TOPIC_AT_READER],
            ["eights", "no-match", null],
            ["hot", "sent", "hot"],
            ["pager", "sent", "pager/hot"],
        ]);
        assert_eq!(Value::from_iter(all.map(summary)), expected);
        assert_eq!(readers[0]["output"]["payload"], "35");
    }
    let printed = gateway.stdout_of(test);
    assert!(
        printed.contains("\n    reader pager: would be delivered\n"),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_sorted_by_what_their_clients_have_sent() {
    let program = Program::new();
    let gateway = gateway(&program.key, &format!("when = 'false'\n{WRITER}")).await;
    let pusher = program.pusher(&gateway).await;
    for _ in 0..3 {
        push(&pusher, "1").await.unwrap();
    }
    let _device = send_from_device(&gateway, "in/7", &[b'x'; 5000]).await;
    let listed = || async { gateway.get("sessions").await["items"].get(1).cloned() };
    eventually_some(listed, TIMEOUT).await.unwrap();
    for (order, protocol, field, value) in [
        ("messages", "weida", "sent_messages", 3),
        ("bytes", "mqtt", "sent_bytes", 5000),
    ] {
        let page = gateway.get(&format!("sessions?sort={order}&limit=1")).await;
        let mut firsts = vec![page["items"][0].clone()];
        let flags = format!("--sort {order} --json");
        for arguments in [format!("{flags} list"), format!("list {flags}"), flags] {
            let printed = gateway.stdout_of(&format!("sessions {arguments}"));
            let printed: Value = serde_json::from_str(&printed).unwrap();
            firsts.push(printed["sessions"][0].clone());
        }
        let cursor = page["cursor"].as_str().unwrap();
        let path = format!("sessions?sort={order}&cursor={cursor}");
        let rest = gateway.get(&path).await;
        assert_ne!(rest["items"][0]["protocol"], protocol);
        assert!(rest["items"][1].is_null() && rest["cursor"].is_null());
        for first in firsts {
            assert_eq!(first["protocol"], protocol);
            assert_eq!(first[field], value);
        }
    }
}
