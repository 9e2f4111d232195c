//! Interoperability with nats-py: a script publishes to the server and reads the messages back.

use weida::{ClientTls, Identity, TransferMeta, Trust};
use weida_compat_tests::{python, script};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, Ready, TIMEOUT, bin, free_port, run_command,
};

use super::runtime;

/// Starts a gateway from weida to the server.
async fn start_weida_to_nats(server: &NatsServer) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[route]]
name = "jobs"
from = {{ weida = "/jobs", pattern = "pull" }}
to = {{ broker = "n", subject = "out.{{topic}}", expect_stream = "OUT" }}
ack_on = "accepted"
[[route]]
name = "tele"
from = {{ weida = "/tele", pattern = "pull" }}
to = {{ broker = "n", subject = "there.{{topic}}", expect_stream = "THERE" }}
ack_on = "accepted"
delivery = "at-most-once"
ordering = "per-key"
[[route]]
name = "cfg"
from = {{ weida = "/cfg", pattern = "pull" }}
to = {{ broker = "n", bucket = "cfg", kv = "put" }}
ack_on = "accepted"
[[route]]
name = "price"
from = {{ weida = "/price", pattern = "reply" }}
to = {{ broker = "n", subject = "price.get", reply = "first" }}
delivery = "at-most-once"
timeout = "10s"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/jobs", "/tele", "/cfg", "/price"]
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await
}

/// Starts a gateway from the server to the next gateway, and to a weida peer that replies.
async fn start_nats_to_weida(server: &NatsServer, next: &Gateway, echo: &str) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "n"
protocol = "nats"
url = "{server}"
[[route]]
name = "jobs"
from = {{ broker = "n", stream = "IN", consumer = "weida", provision = "ensure" }}
to = {{ weida = "{next}/jobs", pattern = "push" }}
[[route]]
name = "tele"
from = {{ broker = "n", subject = "tele.>" }}
to = {{ weida = "{next}/tele", pattern = "push" }}
ack_on = "accepted"  # without it weida does not guarantee order (W019)
delivery = "at-most-once"
overflow = "drop-newest"
ordering = "per-key"
[[route]]
name = "cfg"
from = {{ broker = "n", subject = "set.>" }}
to = {{ weida = "{next}/cfg", pattern = "push", topic = "{{rest}}" }}
delivery = "at-most-once"
overflow = "drop-newest"
[[route]]
name = "ask"
from = {{ broker = "n", subject = "ask" }}
to = {{ weida = "{echo}", pattern = "request" }}
delivery = "at-most-once"
timeout = "10s"
[admin]
bind = "127.0.0.1:{admin}"
"##,
        server = server.url(),
        next = next.weida,
        admin = free_port()
    ))
    .await
}

/// Covers streams, subjects, requests in both directions and a bucket.
#[tokio::test(flavor = "multi_thread")]
async fn nats_py_messages_round_trip() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let client = script("nats_peer.py");
    let url = server.url();
    let (code, _, stderr) = run_command(python(), &[&client, "prepare", &url], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let folder = tempfile::tempdir().unwrap();
    let echo = Process::builder(bin("weida").unwrap())
        .args(["serve", "--echo", "--identity"])
        .arg(folder.path().join("peer.pem"))
        .arg("weida://127.0.0.1:0/ask")
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let echo_url = echo
        .wait_for_line("weida://sha256:", TIMEOUT)
        .await
        .unwrap();
    let second = start_weida_to_nats(&server).await;
    let first = start_nats_to_weida(&server, &second, &echo_url).await;
    let mut client = Process::builder(python())
        .args([&client, "run", &url])
        .spawn()
        .await
        .unwrap();
    let is_ready = client.wait_for_line("answering", TIMEOUT * 3).await;
    assert!(is_ready.is_some(), "{:#?}", client.stderr());
    let runtime = runtime();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let requester = runtime.requester(tls);
    let price = format!("{}/price", second.weida);
    requester.connect(&price).await.unwrap();
    let meta = TransferMeta::default().with_topic("tea");
    let reply = requester.request_with(meta, b"tea?").await.unwrap();
    assert_eq!(reply.collect(64).await.unwrap(), b"re tea?");
    let ended = client.wait(TIMEOUT).await.unwrap().unwrap();
    assert!(ended.success(), "{:#?}", client.stderr());
    first.assert_counters_balance().await;
    second.assert_counters_balance().await;
}
