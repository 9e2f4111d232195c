//! Reloads that replace the adapter of a ZeroMQ socket or an AMQP listener at the same address.

use std::time::Duration;

use weida_compat_tests::counting_peer::Peer;
use weida_testkit::gateway::GENERATION;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, eventually, free_port};
use weida_zmq::{Context, PushSocket};

use crate::scenario::rabbit::proton;

/// The route, a socket option and a limit change in turn. The port stays the same, and the peer
/// reconnects automatically.
#[tokio::test(flavor = "multi_thread")]
async fn a_zeromq_socket_keeps_its_port_and_its_peers() {
    let admin = free_port();
    let configuration = |topic: &str, rcvhwm: u32, limit: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[limits]
max_message_bytes = "{limit}"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
auth = ["anonymous"]
zmq = {{ rcvhwm = {rcvhwm} }}
[[route]]
name = "work"
from = {{ socket = "jobs" }}
to = {{ listener = "mqtt", topic = "{topic}" }}
delivery = "at-most-once"
[[acl]]
principals = ["anonymous"]
listener = "jobs"
publish = [""]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let first = configuration("one", 100, "1MiB");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &first).await;
    let port = gateway.mqtt_port.to_string();
    let reader = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-v", "-t", "#"])
        .args(["-p", &port])
        .spawn()
        .await
        .unwrap();
    assert!(reader.wait_for_line("Subscribed", TIMEOUT).await.is_some());
    let jobs = gateway.address("jobs").await;
    let push = PushSocket::new(&Context::new()).unwrap();
    push.connect(format!("tcp://{jobs}")).unwrap();
    push.send("first").await.unwrap();
    assert!(reader.wait_for_line("one first", TIMEOUT).await.is_some());
    let accepted = r#"weida_gateway_listener_accepted_total{listener="jobs"}"#;
    let rounds = [
        ("two", 100, "1MiB"),
        ("two", 50, "1MiB"),
        ("two", 50, "2MiB"),
    ];
    for (round, (topic, rcvhwm, limit)) in rounds.into_iter().enumerate() {
        gateway.reload(&configuration(topic, rcvhwm, limit));
        let generation = f64::from(u32::try_from(round + 2).unwrap());
        gateway.wait_for_metric(GENERATION, generation).await;
        assert_eq!(gateway.address("jobs").await, jobs);
        // Messages in the old connection's buffers are lost, as in a network failure.
        let expected = format!("two {round}");
        let arrives = async {
            loop {
                push.send(round.to_string()).await.unwrap();
                let soon = reader.wait_for_line(&expected, Duration::from_millis(100));
                if soon.await.is_some() {
                    break;
                }
            }
        };
        let arrives = tokio::time::timeout(TIMEOUT, arrives).await;
        assert!(
            arrives.is_ok(),
            "round {round}: {:?}",
            gateway.process.stderr()
        );
    }
    let counted = gateway.metric(accepted).await;
    // The first round edits only the route, which keeps the connection.
    assert!(
        counted >= Some(3.0),
        "the counter survives reloads: {counted:?}"
    );
    // This reload does not affect the socket, so no peer is disconnected.
    let acl_rule =
        "[[acl]]\nprincipals = [\"user:ann\"]\nlistener = \"mqtt\"\nsubscribe = [\"a\"]\n";
    let same = configuration("two", 50, "2MiB") + acl_rule;
    gateway.reload(&same);
    gateway.wait_for_metric(GENERATION, 5.0).await;
    push.send("last").await.unwrap();
    assert!(reader.wait_for_line("two last", TIMEOUT).await.is_some());
    assert_eq!(gateway.metric(accepted).await, counted);
    gateway.assert_counters_balance().await;
}

/// A limit, the ACL rules and the route change while a client sends. The port stays the same, and
/// every message that the client retries until it is accepted arrives.
#[tokio::test(flavor = "multi_thread")]
async fn an_amqp_listener_keeps_its_port_and_loses_nothing() {
    // The client sends one at a time, and waits for each outcome.
    const MESSAGES: usize = 60;
    let peer = Peer::start().await;
    let admin = free_port();
    let configuration = |bytes: &str, address: &str, max_hops: u32| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_message_bytes = "{bytes}"
[[route]]
name = "up"
from = {{ listener = "amqp", address = "/up" }}
to = {{ weida = "weida://{key}@{at}/readings", pattern = "push", topic = "plant.7.count" }}
max_hops = {max_hops}
[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["/up", "{address}"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            key = peer.fingerprint,
            at = peer.address,
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let first = configuration("1MiB", "/a", 4);
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &first).await;
    let amqp = gateway.address("amqp").await;
    let port = amqp.rsplit_once(':').unwrap().1.parse().unwrap();
    let client = proton("deliver", port, "up", MESSAGES);
    let client = client.ready(Ready::Started).spawn().await.unwrap();
    let rounds = [("2MiB", "/a", 4), ("2MiB", "/b", 4), ("2MiB", "/b", 3)];
    for (round, (bytes, address, max_hops)) in rounds.into_iter().enumerate() {
        let share = MESSAGES * (round + 1) / 5;
        assert!(eventually(|| peer.distinct() > share, TIMEOUT).await);
        let next = configuration(bytes, address, max_hops);
        gateway.reload(&next);
        let generation = f64::from(u32::try_from(round + 2).unwrap());
        gateway.wait_for_metric(GENERATION, generation).await;
        assert_eq!(gateway.address("amqp").await, amqp);
    }
    let sent = client
        .wait_for_line(&MESSAGES.to_string(), TIMEOUT * 2)
        .await;
    assert!(sent.is_some(), "{:?}", client.stderr());
    let has_all = eventually(|| peer.distinct() == MESSAGES, TIMEOUT).await;
    assert!(has_all, "{} of {MESSAGES}", peer.distinct());
    gateway.assert_counters_balance().await;
}
