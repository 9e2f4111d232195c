//! Configuration reloads: an invalid file changes nothing, and a valid one does not disturb
//! unrelated routes.

mod listeners;

use std::time::Duration;

use tokio::time::Instant;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Subscriber, Trust};
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::gateway::{GENERATION, reloads_series};
use weida_testkit::{
    Gateway, Process, Signal, TIMEOUT, TestCa, eventually, free_address, free_port, run_command,
};
use weida_zmq::{Context, PushSocket};

use crate::scenario::at_least_once::{MESSAGES, publisher};
use crate::scenario::killed::mosquitto;

async fn subscriber(port: u16, extra: &[String]) -> Process {
    let port = port.to_string();
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-v", "-t", "#"])
        .args(["-p", &port])
        .args(extra)
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    subscriber
}

/// A syntax error, an unknown broker, an occupied port and an invalid certificate are each
/// rejected, logged with file and line, and counted.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_file_changes_nothing() {
    let admin = free_port();
    let good = format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &good).await;
    let subscriber = subscriber(gateway.mqtt_port, &[]).await;
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let occupied = occupied.local_addr().unwrap();
    std::fs::write(folder.path().join("none.pem"), "no certificate").unwrap();
    let second = |rest: &str| {
        format!(
            "{good}[[listener]]\nname = \"second\"\nprotocol = \"mqtt\"\nauth = [\"anonymous\"]\n\
             {rest}\n"
        )
    };
    // Each expected line number is relative to the end of the valid file.
    let lines = good.lines().count();
    let bad = [
        ("a syntax error", format!("{good}[[listen\n"), lines + 1),
        (
            "an unknown broker",
            format!(
                "{good}[[route]]\nname = \"up\"\nfrom = {{ broker = \"unknown\", topic = \"#\" }}\nto = {{ listener = \"mqtt\" }}\n"
            ),
            lines + 3,
        ),
        (
            "an occupied port",
            second(&format!("bind = \"{occupied}\"")),
            lines + 5,
        ),
        (
            "a bad certificate",
            second(
                "bind = \"127.0.0.1:0\"\n\
                 tls = { cert_file = \"none.pem\", key_file = \"none.pem\" }",
            ),
            lines + 6,
        ),
    ];
    for (number, (case, configuration, line)) in bad.iter().enumerate() {
        gateway.reload(configuration);
        let rejected = reloads_series("rejected");
        gateway
            .wait_for_metric(&rejected, (number + 1) as f64)
            .await;
        let location = format!("gateway.toml:{line}");
        let is_logged = || {
            let lines = gateway.process.stderr();
            let has_location = |line: &&String| line.contains("LIF022") && line.contains(&location);
            lines.iter().filter(has_location).count() > 0
        };
        assert!(
            eventually(is_logged, TIMEOUT).await,
            "{case}: {location} is not in {:#?}",
            gateway.process.stderr()
        );
        println!("{case}: rejected with {location}");
    }
    let audit = folder.path().join("data/audit.jsonl");
    let written = || {
        let text = std::fs::read_to_string(&audit).unwrap_or_default();
        let lines = text.lines().filter(|line| line.contains("\"rejected\""));
        lines.count() == bad.len()
    };
    assert!(eventually(written, TIMEOUT).await, "an audit line for each");
    assert_eq!(gateway.metric(GENERATION).await, Some(1.0));
    let succeeded = "weida_gateway_config_last_reload_success";
    assert_eq!(gateway.metric(succeeded).await, Some(0.0));
    let port = gateway.mqtt_port.to_string();
    let (code, _, stderr) =
        run_command("mosquitto_pub", &["-p", &port, "-t", "a", "-m", "b"], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(subscriber.wait_for_line("a b", TIMEOUT).await.is_some());
    gateway.reload(&good);
    gateway
        .wait_for_metric(&reloads_series("unchanged"), 1.0)
        .await;
    gateway.wait_for_metric(succeeded, 1.0).await;
}

/// One route changes while a second is under load and a third cannot deliver. The second loses
/// nothing, and the third's backlog goes to its new destination.
#[tokio::test(flavor = "multi_thread")]
async fn reload_under_load_does_not_affect_other_routes() {
    let steady = Peer::start().await;
    let fixed = Peer::start().await;
    let url =
        |peer: &Peer, port: u16| format!("weida://{}@127.0.0.1:{port}/readings", peer.fingerprint);
    let admin = free_port();
    let configuration = |max: &str, failing: &str, changing: &str| {
        let steady = url(&steady, steady.address.port());
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_message_bytes = "{max}"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
[[route]]
name = "steady"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{steady}", pattern = "push" }}
[[route]]
name = "failing"
from = {{ listener = "mqtt", topic = "lost/#", qos = 1 }}
to = {{ weida = "{failing}", pattern = "push", topic = "plant.7.count" }}
[[route]]
name = "changing"
from = {{ listener = "mqtt", topic = "{changing}", qos = 1 }}
to = {{ weida = "/changing", pattern = "publish" }}
delivery = "at-most-once"
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let unreachable = url(&fixed, 1);
    let folder = tempfile::tempdir().unwrap();
    let first = configuration("1MiB", &unreachable, "a/#");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &first).await;
    let port = gateway.mqtt_port.to_string();
    const QUEUED: usize = 40;
    let mut blocked = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", "lost/x", "-q", "1", "-l"])
        .spawn()
        .await
        .unwrap();
    for number in 0..QUEUED {
        blocked
            .write_stdin(format!("{number}\n").as_bytes())
            .unwrap();
    }
    let received = r#"weida_gateway_route_received_total{route="failing"}"#;
    gateway.wait_for_metric(received, 10.0).await;
    let mut publisher = publisher(gateway.mqtt_port, Duration::from_secs(60)).await;
    assert!(eventually(|| steady.distinct() > MESSAGES / 5, TIMEOUT).await);

    let start = Instant::now();
    let reachable = url(&fixed, fixed.address.port());
    gateway.reload(&configuration("2MiB", &reachable, "b/#"));
    gateway.wait_for_metric(GENERATION, 2.0).await;
    let elapsed = start.elapsed();
    let during = steady.distinct();
    assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");

    let ended = publisher.wait(Duration::from_secs(60)).await.unwrap();
    assert_eq!(
        ended.expect("all are acknowledged").code(),
        Some(0),
        "{:?}",
        publisher.stderr()
    );
    assert!(eventually(|| steady.distinct() == MESSAGES, TIMEOUT).await);
    let repeated = steady.seen().values().filter(|count| **count > 1).count();
    assert_eq!(repeated, 0, "the steady route has no duplicates");
    assert!(
        eventually(|| fixed.distinct() == QUEUED, TIMEOUT).await,
        "{} of {QUEUED} queued messages arrived at the corrected address",
        fixed.distinct()
    );
    assert_eq!(gateway.address("mqtt").await, format!("127.0.0.1:{port}"));
    let closed = gateway.sum("listener_closed_total").await;
    println!(
        "reloaded in {elapsed:?} after {during} of {MESSAGES} messages; {QUEUED} queued ones \
         arrived; {closed} connections closed"
    );
    gateway.assert_counters_balance().await;
}

/// New connections get the new certificate, and existing ones stay open.
#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let before = TestCa::new().unwrap();
    let after = TestCa::new().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let serve = |authority: &TestCa| {
        let server_cert = authority.server(&["localhost", "127.0.0.1"]).unwrap();
        server_cert.write_to(folder, "server").unwrap()
    };
    let trust_arguments = |authority: &TestCa, name: &str| {
        let file = folder.join(name);
        std::fs::write(&file, authority.pem()).unwrap();
        [
            "--cafile".to_owned(),
            file.to_str().unwrap().to_owned(),
            "-h".into(),
            "localhost".into(),
        ]
    };
    let (cert, key) = serve(&before);
    let admin = free_port();
    let configuration = format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
tls = {{ cert_file = {cert:?}, key_file = {key:?} }}
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    let mut gateway = Gateway::run_in(folder.to_owned(), &configuration).await;
    let old = trust_arguments(&before, "old.pem");
    let new = trust_arguments(&after, "new.pem");
    let existing = subscriber(gateway.mqtt_port, &old).await;
    let port = gateway.mqtt_port.to_string();
    let publish = async |trusted: &[String], text: &str| {
        let mut arguments = vec!["-p", &port, "-q", "1", "-t", "t", "-m", text];
        arguments.extend(trusted.iter().map(String::as_str));
        run_command("mosquitto_pub", &arguments, b"").await.0
    };
    assert_ne!(publish(&new, "early").await, Some(0));
    serve(&after);
    gateway.process.signal(Signal::Hup).unwrap();
    assert!(
        gateway
            .process
            .wait_for_line("LIF020", TIMEOUT)
            .await
            .is_some()
    );
    assert_ne!(
        publish(&old, "late").await,
        Some(0),
        "the old certificate is no longer served"
    );
    assert_eq!(publish(&new, "renewed").await, Some(0));
    assert!(existing.wait_for_line("t renewed", TIMEOUT).await.is_some());
}

/// A broker's routes and settings change while messages arrive from it. Its session persists, and
/// no message is lost.
#[tokio::test(flavor = "multi_thread")]
async fn broker_session_survives_reloads() {
    let folder = tempfile::tempdir().unwrap();
    let free = free_address();
    let _mosquitto = mosquitto(folder.path(), free.port()).await;
    let peer = Peer::start().await;
    let admin = free_port();
    let configuration = |keep_alive: u32, extra: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{free}"
mqtt = {{ keep_alive = "{keep_alive}s" }}
[[route]]
name = "up"
from = {{ broker = "b", topic = "plant/#", qos = 1 }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push" }}
{extra}
[admin]
bind = "127.0.0.1:{admin}"
"##,
            peer = peer.fingerprint,
            address = peer.address,
        )
    };
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &configuration(30, "")).await;
    let connects = r#"weida_gateway_broker_connects_total{broker="b"}"#;
    let granted = r#"weida_gateway_mqtt_suback_total{broker="b",code="0x01"}"#;
    gateway.wait_for_metric(granted, 1.0).await;
    let mut publisher = publisher(free.port(), Duration::from_secs(60)).await;
    let another = "[[route]]\nname = \"more\"\n\
                   from = { broker = \"b\", topic = \"office/#\", qos = 1 }\n\
                   to = { weida = \"/office\", pattern = \"publish\" }\n\
                   delivery = \"at-most-once\"";
    for (round, (keep_alive, extra)) in [(30, another), (20, another), (20, "")]
        .into_iter()
        .enumerate()
    {
        let share = MESSAGES * (round + 1) / 5;
        assert!(eventually(|| peer.distinct() > share, TIMEOUT).await);
        gateway.reload(&configuration(keep_alive, extra));
        gateway
            .wait_for_metric(GENERATION, (round + 2) as f64)
            .await;
    }
    let ended = publisher.wait(Duration::from_secs(60)).await.unwrap();
    assert_eq!(ended.unwrap().code(), Some(0), "{:?}", publisher.stderr());
    let has_all = eventually(|| peer.distinct() == MESSAGES, TIMEOUT).await;
    assert!(has_all, "{} of {MESSAGES}", peer.distinct());
    // The last message can arrive before the connection that the last reload opens.
    gateway.wait_for_metric(connects, 4.0).await;
    let connects = gateway.metric(connects).await;
    println!("all of {MESSAGES} arrived over {connects:?} connections to the broker");
    gateway.assert_counters_balance().await;
}

/// One reload adds a weida listener, a ZeroMQ socket and a broker, and the next removes them. Other
/// connections are not affected.
#[tokio::test(flavor = "multi_thread")]
async fn listeners_and_brokers_can_be_added_and_removed() {
    let folder = tempfile::tempdir().unwrap();
    let free = free_address();
    let _mosquitto = mosquitto(folder.path(), free.port()).await;
    let admin = free_port();
    let configuration = |extra: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "one"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
{extra}
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
[[acl]]
principals = ["peer:*"]
subscribe = ["/up"]
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let extra = format!(
        r##"
[[listener]]
name = "two"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{free}"
[[route]]
name = "out"
from = {{ listener = "mqtt", topic = "out/#", qos = 1 }}
to = {{ broker = "b" }}
[[listener]]
name = "jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "jobs"
publish = [""]
[[route]]
name = "work"
from = {{ socket = "jobs" }}
to = {{ broker = "b", topic = "out/jobs" }}
delivery = "at-most-once"
"##
    );
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &configuration("")).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let subscribe = async |url: &str| {
        let subscriber = runtime.subscriber(tls.clone());
        subscriber.subscribe("#").await.unwrap();
        subscriber.connect(url).await.unwrap();
        subscriber
    };
    let url = gateway_url(&gateway.fingerprint, &gateway.address("one").await);
    let existing = subscribe(&url).await;
    let port = gateway.mqtt_port.to_string();
    let publish = async |topic: &str, payload: &str| {
        let publish = ["-p", &port, "-q", "1", "-t", topic, "-m", payload];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    };
    // A pub/sub route drops messages until the subscription is active.
    let wait_until_received = async |subscriber: &Subscriber, payload: &str| {
        let received = async {
            loop {
                publish("plant/x", payload).await;
                let soon = tokio::time::timeout(Duration::from_millis(300), subscriber.recv());
                if let Ok(copy) = soon.await
                    && copy.unwrap().collect(64).await.unwrap() == payload.as_bytes()
                {
                    break;
                }
            }
        };
        let received = tokio::time::timeout(TIMEOUT, received).await;
        assert!(received.is_ok(), "{payload} was not received");
    };
    wait_until_received(&existing, "before").await;

    gateway.reload(&configuration(&extra));
    gateway.wait_for_metric(GENERATION, 2.0).await;
    let url = gateway_url(&gateway.fingerprint, &gateway.address("two").await);
    let new = subscribe(&url).await;
    wait_until_received(&new, "new").await;
    wait_until_received(&existing, "still").await;
    let reader = subscriber(free.port(), &[]).await;
    publish("out/x", "there").await;
    assert!(reader.wait_for_line("out/x there", TIMEOUT).await.is_some());
    let push = PushSocket::new(&Context::new()).unwrap();
    let jobs = gateway.address("jobs").await;
    push.connect(format!("tcp://{jobs}")).unwrap();
    push.send("dig").await.unwrap();
    assert!(
        reader
            .wait_for_line("out/jobs dig", TIMEOUT)
            .await
            .is_some()
    );

    gateway.reload(&configuration(""));
    gateway.wait_for_metric(GENERATION, 3.0).await;
    let is_closed = eventually(|| new.connection_stats().is_empty(), TIMEOUT).await;
    assert!(is_closed, "the listener has closed its connections");
    let is_open = || std::net::TcpStream::connect(&jobs).is_ok();
    assert!(eventually(|| !is_open(), TIMEOUT).await, "{jobs} is open");
    wait_until_received(&existing, "after").await;
    let broker = r#"weida_gateway_broker_up{broker="b"}"#;
    // The broker stays until the routes that were removed with it have ended.
    let is_gone = || async { gateway.metric(broker).await.is_none().then_some(()) };
    let is_gone = weida_testkit::eventually_some(is_gone, TIMEOUT).await;
    assert!(is_gone.is_some(), "the removed broker still has metrics");
    let one = &existing.connection_stats()[0];
    println!(
        "2 reloads, {} reconnects of the existing subscriber",
        one.redials
    );
    assert_eq!(one.redials, 0);
    gateway.assert_counters_balance().await;
}

/// A route's unreachable broker is replaced by a listener, whose clients get the backlog.
#[tokio::test(flavor = "multi_thread")]
async fn backlog_follows_a_route_to_its_new_destination() {
    let folder = tempfile::tempdir().unwrap();
    let absent = free_address();
    let admin = free_port();
    let configuration = |to: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "in"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ {to} }}
{}
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
subscribe = ["#"]
[[acl]]
principals = ["peer:*"]
publish = ["/in"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            if to.starts_with("broker") {
                format!("[[broker]]\nname = \"b\"\nprotocol = \"mqtt\"\nurl = \"mqtt://{absent}\"")
            } else {
                String::new()
            }
        )
    };
    let text = configuration("broker = \"b\"");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let reader = subscriber(gateway.mqtt_port, &[]).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let pusher = runtime.pusher(tls);
    let url = format!("{}/in", gateway.weida);
    pusher.connect(&url).await.unwrap();
    let push = async |payload: &'static str| {
        let meta = weida::TransferMeta::default().with_topic("w");
        pusher.send_with(meta, payload.as_bytes()).await.unwrap();
    };
    push("early").await;
    let received = r#"weida_gateway_route_received_total{route="in"}"#;
    gateway.wait_for_metric(received, 1.0).await;
    gateway.reload(&configuration("listener = \"mqtt\""));
    gateway.wait_for_metric(GENERATION, 2.0).await;
    push("late").await;
    for payload in ["early", "late"] {
        let line = reader.wait_for_line(&format!("w {payload}"), TIMEOUT).await;
        assert!(line.is_some(), "{payload}: {:?}", reader.stdout());
    }
    gateway.assert_counters_balance().await;
}

fn gateway_url(fingerprint: &str, address: &str) -> String {
    format!("weida://{fingerprint}@{address}/up")
}
