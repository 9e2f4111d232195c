//! Timers, and replies that continue as messages.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use tokio::time::timeout;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, publish};
use weida_testkit::{Gateway, TIMEOUT, eventually_some};

use crate::common::config::{diagnostics, load_with, repository_path};
use crate::common::running::{BlockingGateway, MQTT, wait_until};

/// A path, with the status and the body of its answers.
type Answer = (&'static str, u16, &'static str);

/// A web server that records the path and body of each request.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) address: SocketAddr,
    requests: Arc<Mutex<Vec<(String, String)>>>,
    /// Any other path gets an empty 200.
    answers: Arc<Mutex<Vec<Answer>>>,
}

impl Server {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
            answers: Arc::default(),
        };
        let own = server.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                own.serve(&stream);
            }
        });
        server
    }

    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let path = head.first()?.split(' ').nth(1)?;
        let length = head.iter().find_map(|line| {
            let line = line.to_ascii_lowercase();
            line.strip_prefix("content-length: ")?.parse().ok()
        });
        let mut body = String::new();
        reader
            .take(length.unwrap_or(0))
            .read_to_string(&mut body)
            .ok()?;
        let answers = self.answers.lock().clone();
        let answer = answers.iter().rfind(|answer| answer.0 == path);
        let (_, status, text) = answer.unwrap_or(&("", 200, ""));
        self.requests.lock().push((path.to_owned(), body));
        let length = text.len();
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}");
        write!(stream, "{head}\r\n\r\n{text}").ok()
    }

    pub(super) fn answer(&self, path: &'static str, status: u16, body: &'static str) {
        self.answers.lock().push((path, status, body));
    }

    pub(super) fn bodies(&self, path: &str) -> Vec<String> {
        let requests = self.requests.lock().clone().into_iter();
        Vec::from_iter(
            requests
                .filter(|request| request.0 == path)
                .map(|request| request.1),
        )
    }

    pub(super) fn config(&self, routes: &str) -> String {
        format!(
            "[[broker]]\nname = 'web'\nurl = 'http://{}'\n{routes}",
            self.address
        )
    }
}

const POLL: &str = "
[[route]]
name = 'poll'
from = { every = '200ms' }
to = { broker = 'web', method = 'GET', path = '/api' }
";

#[test]
fn failed_ticks_expire_and_only_successful_answers_become_messages() {
    let server = Server::start();
    server.answer("/api", 500, "sorry");
    let routes = format!(
        "{POLL}reply.to = {{ weida = '/lists' }}
        [[route]]\nname = 'rows'\nfrom.weida = '/lists'\nsplit = 'json'
        to = {{ broker = 'web', path = '/rows/{{topic}}' }}"
    );
    let gateway = BlockingGateway::run(&server.config(&routes));
    let counter = |name: &str| gateway.get("routes/poll")[name].as_u64();
    wait_until(|| counter("expired") >= Some(3) && !server.bodies("/api").is_empty());
    server.answer("/api", 200, "[1, 2]");
    wait_until(|| server.bodies("/rows/poll").len() >= 4);
    assert_eq!(server.bodies("/rows/poll")[..4], ["1", "2", "1", "2"]);
    assert_eq!(
        (counter("spooled_bytes"), counter("dead_lettered")),
        (Some(0), Some(0))
    );
}

#[test]
fn failing_reader_of_ticks_keeps_none_and_costs_the_other_reader_none() {
    let server = Server::start();
    server.answer("/broken", 500, "");
    let mut routes =
        "[[route]]\nname = 'clock'\nfrom.every = '300ms'\nto.weida = '/t'\n".to_owned();
    for name in ["broken", "healthy"] {
        routes += &format!(
            "[[route]]\nname = '{name}'\nfrom.weida = '/t'
            to = {{ broker = 'web', path = '/{name}' }}\n"
        );
    }
    let gateway = BlockingGateway::run(&server.config(&routes));
    wait_until(|| gateway.get("routes/broken")["expired"].as_u64() >= Some(8));
    let broken = gateway.get("routes/broken");
    assert!(
        broken["spooled_bytes"] == 0 && broken["dead_lettered"] == 0,
        "{broken}"
    );
    wait_until(|| server.bodies("/healthy").len() >= 8);
}

#[test]
fn answer_that_outcome_accepts_continues() {
    let server = Server::start();
    server.answer("/api", 409, "known");
    let poll = POLL.replace("'/api'", "'/api', outcome = 'status == 409 ? 200 : status'");
    let routes = format!("{poll}reply.to = {{ broker = 'web', path = '/next' }}");
    let _gateway = BlockingGateway::run(&server.config(&routes));
    wait_until(|| server.bodies("/next").contains(&"known".to_owned()));
}

#[test]
fn long_period_ticks_once_at_the_start_and_not_at_a_reload() {
    let server = Server::start();
    let daily = "[[route]]\nname = 'daily'\nfrom = { every = '365d' }
        transform = '\"old\"'\nto = { broker = 'web', path = '/daily' }";
    let gateway = BlockingGateway::run(&server.config(&format!("{POLL}{daily}")));
    wait_until(|| !server.bodies("/daily").is_empty());
    gateway.reload_with("old", "new");
    let polls = server.bodies("/api").len();
    wait_until(|| server.bodies("/api").len() > polls + 5);
    assert_eq!(server.bodies("/daily"), ["old"]);
}

#[test]
fn replies_wait_in_the_spool_without_repeating_their_calls() {
    let server = Server::start();
    server.answer("/score", 200, "7");
    server.answer("/scores/t", 503, "");
    let routes = "[[route]]\nname = 'score'\nfrom = { listener = 'mqtt', topic = '#' }
        to = { broker = 'web', path = '/score' }
        reply.to = { broker = 'web', path = '/scores/{topic}' }";
    let mut gateway = BlockingGateway::run(&format!("{MQTT}{}", server.config(routes)));
    let mut device = gateway.client("device");
    for _ in 0..3 {
        device.publish();
        device.receive(0x40);
    }
    let counter = |gateway: &BlockingGateway, route: &str, name: &str| {
        gateway.get(&format!("routes/{route}"))[name].as_u64()
    };
    wait_until(|| counter(&gateway, "score", "delivered") == Some(3));
    gateway.stop();
    server.answer("/scores/t", 200, "");
    gateway.start();
    wait_until(|| counter(&gateway, "score.reply", "delivered") == Some(3));
    assert_eq!(server.bodies("/score").len(), 3);
    assert!(server.bodies("/scores/t").iter().all(|body| body == "7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn recipe_enriches_a_reading_with_the_answer_of_an_api() {
    let page = std::fs::read_to_string(repository_path("docs/cookbook.md")).unwrap();
    let (_, section) = page.split_once("## Enrich messages").unwrap();
    let recipe = section.split("```").nth(1).unwrap();
    let api = Server::start();
    api.answer("/devices/7", 200, r#"{"site": "ulm", "owner": "ann"}"#);
    api.answer("/devices/8", 200, "{}");
    let broker = Gateway::run(&base_config("")).await;
    let recipe = recipe
        .trim_start_matches("toml")
        .replace("localhost", &broker.mqtt_address().to_string())
        .replace("inventory.example", &api.address.to_string());
    let mut device = Client::connect(broker.mqtt_port, "device").await;
    let mut display = Client::connect(broker.mqtt_port, "display").await;
    display.subscribe("enriched/#").await;
    // The request is the reading, whatever the route has made of it, and also at QoS 0.
    let gateway = Gateway::run(&base_config(&format!("{recipe}transform = '0'"))).await;
    let state = || async { gateway.get("routes/enrich").await["state"] == "idle" };
    let is_idle = || async { state().await.then_some(()) };
    assert!(eventually_some(is_idle, TIMEOUT).await.is_some());

    let reading = br#"{"temp": 21.5}"#;
    let at_qos_0 = packet(0x30, &[&encode_string("plant/7"), &reading[..]].concat());
    device.send(&publish("plant/8", 1, reading)).await;
    for sent in [publish("plant/7", 2, reading), at_qos_0] {
        device.send(&sent).await;
        let enriched = display.acknowledge_next("enriched/7").await;
        assert_eq!(enriched, r#"{"site":"ulm","temp":21.5}"#);
    }
    let page = "/api/v1/routes/enrich";
    gateway
        .wait_for_page(page, r#""dead_lettered":1"#, TIMEOUT)
        .await;
    assert!(
        gateway
            .stdout_of("routes dead list enrich")
            .contains("reply.transform")
    );
}

#[test]
fn token_in_the_path_of_the_url_is_shown_nowhere() {
    let server = Server::start();
    let target = "/bot123456:AAE-hunter2/sendMessage";
    server.answer(target, 404, "no /bot123456:AAE-hunter2/sendMessage here");
    let address = server.address.to_string();
    let config = server.config(&POLL.replace("/api", "/sendMessage"));
    let config = config.replace(&address, &format!("{address}/bot123456:AAE-hunter2"));
    let gateway = BlockingGateway::run(&config);
    let error = "/sendMessage with 404";
    wait_until(|| gateway.get("routes/poll").to_string().contains(error));
    let pages = ["status", "routes/poll", "brokers", "config"];
    let mut shown = Vec::from(pages.map(|page| gateway.get(page).to_string()));
    shown.extend(gateway.log().iter().map(ToString::to_string));
    shown.extend(["status", "check"].map(|command| gateway.started().stdout_of(command)));
    for text in shown {
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unordered_calls_of_one_topic_run_side_by_side() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let routes = format!(
        "[[broker]]\nname = 'web'\nurl = 'http://{}'\nhttp.request_timeout = '1h'
        [[route]]\nname = 'calls'\nfrom = {{ listener = 'mqtt', topic = 'in' }}
        to = {{ broker = 'web', ordered = false }}\nreply.to = {{ listener = 'mqtt', topic = 'out' }}",
        silent.local_addr().unwrap()
    );
    let gateway = Gateway::run(&base_config(&routes)).await;
    let mut device = Client::connect(gateway.mqtt_port, "device").await;
    for id in 1..=3 {
        device.send(&publish("in", id, b"x")).await;
    }
    expect_open_calls(&silent, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_devices_do_not_hold_up_the_later_parts_of_a_tick() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let devices = Vec::from_iter(0..24);
    let routes = format!(
        "[[broker]]\nname = 'web'\nurl = 'http://{}'\nhttp.request_timeout = '1h'
        [[route]]\nname = 'polls'\nfrom = {{ every = '1s' }}\nto = {{ broker = 'web' }}
        split = '{devices:?}'",
        silent.local_addr().unwrap()
    );
    let _gateway = Gateway::run(&base_config(&routes)).await;
    expect_open_calls(&silent, devices.len()).await;
}

async fn expect_open_calls(silent: &tokio::net::TcpListener, count: usize) {
    let mut calls = Vec::new();
    while calls.len() < count {
        let (stream, _) = timeout(TIMEOUT, silent.accept()).await.unwrap().unwrap();
        // The first connection only tests whether the server is there.
        if timeout(TIMEOUT, stream.peek(&mut [0]))
            .await
            .unwrap()
            .is_ok_and(|bytes| bytes > 0)
        {
            calls.push(stream);
        }
    }
}

#[test]
fn restart_keeps_the_qos_0_messages_that_wait_for_a_webhook() {
    let server = Server::start();
    server.answer("/in", 503, "");
    let routes = "[[route]]\nname = 'post'\nfrom = { listener = 'mqtt', topic = '#' }
        to = { broker = 'web', path = '/in' }";
    let config = format!("drain_timeout = '1s'\n{MQTT}{}", server.config(routes));
    let mut gateway = BlockingGateway::run(&config);
    let mut device = gateway.client("device");
    for _ in 0..3 {
        device.send(0x30, b"\0\x01t\0x");
    }
    wait_until(|| gateway.get("routes/post")["received"] == 3);
    drop(device);
    gateway.stop();
    server.answer("/in", 200, "");
    gateway.start();
    wait_until(|| gateway.get("routes/post")["delivered"] == 3);
}

#[test]
fn keys_that_cannot_work_are_refused_with_the_reason() {
    const TABLES: &str = "broker = [
        { name = 'web', url = 'http://localhost' }, { name = 'plant', url = 'mqtt://localhost' },
        { name = 'log', url = 'kafka://localhost' }]\n[[route]]\nname = 'r'\n";
    const TIMER: &str = "from = { every = '1s' }\n";
    const WEB: &str = "to = { broker = 'web' }\n";
    const REPLY: &str = "reply.to = { broker = 'plant' }\n";

    let batch = "to = { broker = 'web', batch = {} }\n";
    for (keys, reason) in [
        (["from = { every = '50ms' }\n", WEB, ""], "100"),
        (
            ["from = { every = '1s', topic = 'a' }\n", WEB, ""],
            "unknown key",
        ),
        ([TIMER, WEB, "overflow = 'spill'"], "the next tick"),
        ([TIMER, WEB, "dead_letter.to = 'store'"], "the next tick"),
        (
            [TIMER, "to = { broker = 'log', topic = 'a' }\n", REPLY],
            "does not reply",
        ),
        ([TIMER, WEB, "reply.transform = 'json'"], "needs `reply.to`"),
        (
            [
                TIMER,
                WEB,
                "reply = { to.broker = 'plant', transform = 'request.id' }",
            ],
            "request.json.NAME",
        ),
        ([TIMER, batch, REPLY], "a batch has one reply"),
        (
            ["from = { weida = '/a', pattern = 'reply' }\n", WEB, REPLY],
            "waits for each reply",
        ),
        (
            ["from = { broker = 'plant', topic = 'a' }\n", WEB, REPLY],
            "requests came from",
        ),
    ] {
        let found = diagnostics(load_with(&format!("{TABLES}{}", keys.concat()), &[]));
        let text = found.to_text(false);
        assert!(
            found.error_count() > 0 && text.contains(reason),
            "{keys:?}: {text}"
        );
    }
}
