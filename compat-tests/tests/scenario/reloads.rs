//! Another configuration for a running gateway: what may not be changes nothing, what may be costs nobody else anything.

use std::time::Duration;

use tokio::time::Instant;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Subscriber, Trust};
use weida_testkit::{Process, Signal, TestCa, eventually, free_address, free_port};
use weida_zmq::{Context, PushSocket};

use crate::at_least_once::{MESSAGES, publisher};
use crate::counting_peer::Peer;
use crate::killed::mosquitto;
use crate::world::{GENERATION, Gateway, PATIENCE, finish, reload, reloads};

async fn subscriber(port: u16, more: &[String]) -> Process {
    let port = port.to_string();
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-v", "-t", "#"])
        .args(["-p", &port])
        .args(more)
        .spawn()
        .await
        .unwrap();
    assert!(subscriber.line("Subscribed", PATIENCE).await.is_some());
    subscriber
}

/// A syntax error, a broker that is not there, an occupied port, a certificate that is none: nothing changes, each is named with its
/// file and line, and counted.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_12_a_bad_file_changes_nothing() {
    let admin = free_port();
    let good = format!(
        r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &good).await;
    let subscriber = subscriber(gateway.mqtt_port, &[]).await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    std::fs::write(folder.path().join("none.pem"), "no certificate").unwrap();
    let second = |rest: &str| {
        format!(
            "{good}[[listen]]\nname = \"second\"\nprotocol = \"mqtt\"\nauth = [\"anonymous\"]\n{rest}\n"
        )
    };
    // Lines of the good file, and then as many as stand in front of the mistake.
    let lines = good.lines().count();
    let bad = [
        ("a syntax error", format!("{good}[[listen\n"), lines + 1),
        (
            "an unknown broker",
            format!(
                "{good}[[route]]\nname = \"up\"\nfrom = {{ broker = \"nobody\", filter = \"#\" }}\nto = {{ listen = \"mqtt\" }}\n"
            ),
            lines + 3,
        ),
        (
            "an occupied port",
            second(&format!("bind = \"{taken}\"")),
            lines + 5,
        ),
        (
            "a bad certificate",
            second(
                "bind = \"127.0.0.1:0\"\ntls = { cert_file = \"none.pem\", key_file = \"none.pem\" }",
            ),
            lines + 6,
        ),
    ];
    for (number, (what, configuration, line)) in bad.iter().enumerate() {
        reload(&mut gateway, folder.path(), configuration);
        let rejected = reloads("rejected");
        gateway.metric_reaches(&rejected, (number + 1) as f64).await;
        let place = format!("gateway.toml:{line}");
        let said = || {
            let lines = gateway.process.stderr();
            let named = |it: &&String| it.contains("LIF022") && it.contains(&place);
            lines.iter().filter(named).count() > 0
        };
        assert!(
            eventually(said, PATIENCE).await,
            "{what}: {place} is not in {:#?}",
            gateway.process.stderr()
        );
        println!("{what}: rejected with {place}");
    }
    let audit = folder.path().join("data/audit.jsonl");
    let written = || {
        let text = std::fs::read_to_string(&audit).unwrap_or_default();
        let lines = text.lines().filter(|it| it.contains("\"rejected\""));
        lines.count() == bad.len()
    };
    assert!(
        eventually(written, PATIENCE).await,
        "an audit line for each"
    );
    assert_eq!(gateway.metric(GENERATION).await, Some(1.0));
    let succeeded = "weida_gateway_config_last_reload_success";
    assert_eq!(gateway.metric(succeeded).await, Some(0.0));
    let port = gateway.mqtt_port.to_string();
    let (code, _, said) = finish("mosquitto_pub", &["-p", &port, "-t", "a", "-m", "b"], b"").await;
    assert_eq!(code, Some(0), "{said}");
    assert!(subscriber.line("a b", PATIENCE).await.is_some());
    reload(&mut gateway, folder.path(), &good);
    gateway.metric_reaches(&reloads("unchanged"), 1.0).await;
    assert_eq!(gateway.metric(succeeded).await, Some(1.0));
}

/// One route changes while another one moves messages as fast as it can and a third cannot deliver: the second loses nothing and nobody
/// is disconnected, and what the third had goes where the new configuration sends it.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_13_a_reload_under_load_costs_the_other_routes_nothing() {
    let (steady, mended) = (Peer::start().await, Peer::start().await);
    let url =
        |peer: &Peer, port: u16| format!("weida://{}@127.0.0.1:{port}/readings", peer.fingerprint);
    let admin = free_port();
    let configuration = |max: &str, failing: &str, changing: &str| {
        let steady = url(&steady, steady.address.port());
        format!(
            r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_message_bytes = "{max}"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
[[route]]
name = "steady"
from = {{ listen = "mqtt", filter = "plant/#", qos = 1 }}
to = {{ weida = "{steady}", pattern = "push" }}
[[route]]
name = "failing"
from = {{ listen = "mqtt", filter = "lost/#", qos = 1 }}
to = {{ weida = "{failing}", pattern = "push", topic = "plant.7.count" }}
[[route]]
name = "changing"
from = {{ listen = "mqtt", filter = "{changing}", qos = 1 }}
to = {{ weida = "/changing", pattern = "publish" }}
delivery = "at-most-once"
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let nobody = url(&mended, 1);
    let folder = tempfile::tempdir().unwrap();
    let first = configuration("1MiB", &nobody, "a/#");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &first).await;
    let port = gateway.mqtt_port.to_string();
    const LOST: usize = 40;
    let mut held = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", "lost/x", "-q", "1", "-l"])
        .spawn()
        .await
        .unwrap();
    for number in 0..LOST {
        held.write_stdin(format!("{number}\n").as_bytes()).unwrap();
    }
    let received = r#"weida_gateway_route_received_total{route="failing"}"#;
    gateway.metric_reaches(received, 10.0).await;
    let mut publisher = publisher(gateway.mqtt_port, Duration::from_secs(60)).await;
    assert!(eventually(|| steady.distinct() > MESSAGES / 5, PATIENCE).await);

    let begun = Instant::now();
    let found = url(&mended, mended.address.port());
    reload(
        &mut gateway,
        folder.path(),
        &configuration("2MiB", &found, "b/#"),
    );
    gateway.metric_reaches(GENERATION, 2.0).await;
    let took = begun.elapsed();
    let during = steady.distinct();
    assert!(took < Duration::from_secs(10), "{took:?}");

    let ended = publisher.wait(Duration::from_secs(60)).await.unwrap();
    assert_eq!(
        ended.expect("all are acknowledged").code(),
        Some(0),
        "{:?}",
        publisher.stderr()
    );
    assert!(eventually(|| steady.distinct() == MESSAGES, PATIENCE).await);
    let repeated = steady.seen().values().filter(|times| **times > 1).count();
    assert_eq!(repeated, 0, "the steady route has no duplicates");
    assert!(
        eventually(|| mended.distinct() == LOST, PATIENCE).await,
        "{} of {LOST} queued messages arrived at the corrected address",
        mended.distinct()
    );
    assert_eq!(gateway.address("mqtt").await, format!("127.0.0.1:{port}"));
    let closed = gateway.sum("listener_closed_total").await;
    println!(
        "reloaded in {took:?} after {during} of {MESSAGES} messages; {LOST} queued ones arrived; {closed} connections closed"
    );
    gateway.law_holds().await;
}

/// A certificate that is another one on disk is shown to whoever comes from the reload on; who is connected stays.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_14_a_renewed_certificate_is_used_without_a_restart() {
    let (before, after) = (TestCa::new().unwrap(), TestCa::new().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let serve = |authority: &TestCa| {
        let own = authority.server(&["localhost", "127.0.0.1"]).unwrap();
        own.write_to(folder, "server").unwrap()
    };
    let trusts = |authority: &TestCa, name: &str| {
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
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
tls = {{ cert_file = {cert:?}, key_file = {key:?} }}
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    let mut gateway = Gateway::run_in(folder.to_owned(), &configuration).await;
    let (old, new) = (trusts(&before, "old.pem"), trusts(&after, "new.pem"));
    let stays = subscriber(gateway.mqtt_port, &old).await;
    let port = gateway.mqtt_port.to_string();
    let publish = async |trusted: &[String], text: &str| {
        let mut arguments = vec!["-p", &port, "-q", "1", "-t", "t", "-m", text];
        arguments.extend(trusted.iter().map(String::as_str));
        finish("mosquitto_pub", &arguments, b"").await.0
    };
    assert_ne!(publish(&new, "early").await, Some(0));
    serve(&after);
    gateway.process.signal(Signal::Hup).unwrap();
    assert!(gateway.process.line("LIF020", PATIENCE).await.is_some());
    assert_ne!(publish(&old, "late").await, Some(0), "the old one is gone");
    assert_eq!(publish(&new, "renewed").await, Some(0));
    assert!(stays.line("t renewed", PATIENCE).await.is_some());
}

/// Routes and settings of an existing broker change while messages come from it: its session stays, and none is lost.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_4_a_broker_goes_on_under_another_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let free = free_address();
    let _mosquitto = mosquitto(folder.path(), free.port()).await;
    let (peer, admin) = (Peer::start().await, free_port());
    let configuration = |keep_alive: u32, more: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listen]]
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
from = {{ broker = "b", filter = "plant/#", qos = 1 }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push" }}
{more}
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
    gateway.metric_reaches(granted, 1.0).await;
    let mut publisher = publisher(free.port(), Duration::from_secs(60)).await;
    let another = "[[route]]\nname = \"more\"\nfrom = { broker = \"b\", filter = \"office/#\", qos = 1 }\nto = { weida = \"/office\", pattern = \"publish\" }\ndelivery = \"at-most-once\"";
    for (round, (keep_alive, more)) in [(30, another), (20, another), (20, "")]
        .into_iter()
        .enumerate()
    {
        let share = MESSAGES * (round + 1) / 5;
        assert!(eventually(|| peer.distinct() > share, PATIENCE).await);
        reload(
            &mut gateway,
            folder.path(),
            &configuration(keep_alive, more),
        );
        gateway.metric_reaches(GENERATION, (round + 2) as f64).await;
    }
    let ended = publisher.wait(Duration::from_secs(60)).await.unwrap();
    assert_eq!(ended.unwrap().code(), Some(0), "{:?}", publisher.stderr());
    let all = eventually(|| peer.distinct() == MESSAGES, PATIENCE).await;
    assert!(all, "{} of {MESSAGES}", peer.distinct());
    let connects = gateway.metric(connects).await;
    println!("all of {MESSAGES} arrived over {connects:?} connections to the broker");
    assert!(connects >= Some(4.0), "{connects:?}");
    gateway.law_holds().await;
}

/// A weida listener, a ZeroMQ socket and a broker come with one reload and go with the next one; whoever is connected elsewhere notices nothing.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_4_listeners_and_brokers_come_and_go() {
    let folder = tempfile::tempdir().unwrap();
    let free = free_address();
    let _mosquitto = mosquitto(folder.path(), free.port()).await;
    let admin = free_port();
    let configuration = |more: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listen]]
name = "one"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
{more}
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
[[grant]]
who = ["peer:*"]
subscribe = ["/up"]
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let more = format!(
        r##"
[[listen]]
name = "two"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{free}"
[[route]]
name = "out"
from = {{ listen = "mqtt", filter = "out/#", qos = 1 }}
to = {{ broker = "b" }}
[[listen]]
name = "jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "jobs"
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
    let subscribe = async |at: &str| {
        let subscriber = runtime.subscriber(tls.clone());
        subscriber.subscribe("#").await.unwrap();
        subscriber.connect(at).await.unwrap();
        subscriber
    };
    let at = gateway_url(&gateway.fingerprint, &gateway.address("one").await);
    let stays = subscribe(&at).await;
    let port = gateway.mqtt_port.to_string();
    let publish = async |topic: &str, payload: &str| {
        let publish = ["-p", &port, "-q", "1", "-t", topic, "-m", payload];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    };
    // A fan-out keeps nothing for a subscription that does not stand yet.
    let hears = async |subscriber: &Subscriber, payload: &str| {
        let heard = async {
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
        let heard = tokio::time::timeout(PATIENCE, heard).await;
        assert!(heard.is_ok(), "{payload} was not received");
    };
    hears(&stays, "before").await;

    reload(&mut gateway, folder.path(), &configuration(&more));
    gateway.metric_reaches(GENERATION, 2.0).await;
    let at = gateway_url(&gateway.fingerprint, &gateway.address("two").await);
    let new = subscribe(&at).await;
    hears(&new, "new").await;
    hears(&stays, "still").await;
    let reader = subscriber(free.port(), &[]).await;
    publish("out/x", "there").await;
    assert!(reader.line("out/x there", PATIENCE).await.is_some());
    let push = PushSocket::new(&Context::new()).unwrap();
    let jobs = gateway.address("jobs").await;
    push.connect(format!("tcp://{jobs}")).unwrap();
    push.send("dig").await.unwrap();
    assert!(reader.line("out/jobs dig", PATIENCE).await.is_some());

    reload(&mut gateway, folder.path(), &configuration(""));
    gateway.metric_reaches(GENERATION, 3.0).await;
    let gone = eventually(|| new.connection_stats().is_empty(), PATIENCE).await;
    assert!(gone, "the listener has closed its connections");
    let is_open = || std::net::TcpStream::connect(&jobs).is_ok();
    assert!(eventually(|| !is_open(), PATIENCE).await, "{jobs} is open");
    hears(&stays, "after").await;
    let broker = r#"weida_gateway_broker_up{broker="b"}"#;
    assert_eq!(gateway.metric(broker).await, None);
    let one = &stays.connection_stats()[0];
    println!(
        "2 reloads, {} reconnects of the existing subscriber",
        one.redials
    );
    assert_eq!(one.redials, 0);
    gateway.law_holds().await;
}

/// A route whose broker never came is sent to clients instead: what waited for the broker is theirs, and nobody waits for it any more.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_4_a_route_leaves_a_broker_that_never_came() {
    let folder = tempfile::tempdir().unwrap();
    let absent = free_address();
    let admin = free_port();
    let configuration = |to: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "in"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ {to} }}
{}
[[grant]]
who = ["anonymous"]
listen = "mqtt"
subscribe = ["#"]
[[grant]]
who = ["peer:*"]
publish = ["/in"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            match to.starts_with("broker") {
                true => format!(
                    "[[broker]]\nname = \"b\"\nprotocol = \"mqtt\"\nurl = \"mqtt://{absent}\""
                ),
                false => String::new(),
            }
        )
    };
    let text = configuration("broker = \"b\"");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let reader = subscriber(gateway.mqtt_port, &[]).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let pusher = runtime.pusher(tls);
    let at = format!("{}/in", gateway.weida);
    pusher.connect(&at).await.unwrap();
    let push = async |payload: &'static str| {
        let meta = weida::TransferMeta::default().with_topic("w");
        pusher.send_with(meta, payload.as_bytes()).await.unwrap();
    };
    push("early").await;
    let received = r#"weida_gateway_route_received_total{route="in"}"#;
    gateway.metric_reaches(received, 1.0).await;
    reload(
        &mut gateway,
        folder.path(),
        &configuration("listen = \"mqtt\""),
    );
    gateway.metric_reaches(GENERATION, 2.0).await;
    push("late").await;
    for payload in ["early", "late"] {
        let line = reader.line(&format!("w {payload}"), PATIENCE).await;
        assert!(line.is_some(), "{payload}: {:?}", reader.stdout());
    }
    gateway.law_holds().await;
}

fn gateway_url(fingerprint: &str, address: &str) -> String {
    format!("weida://{fingerprint}@{address}/up")
}
