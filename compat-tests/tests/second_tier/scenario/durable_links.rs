//! Durable AMQP 1.0 links across gateway restarts.

use std::path::PathBuf;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_compat_tests::script;
use weida_testkit::{Gateway, TIMEOUT, free_port, run_command};

use crate::scenario::killed::{push_accepted, pusher};

/// The data directory and port that successive gateways share.
struct Harness {
    folder: PathBuf,
    port: u16,
}

impl Harness {
    async fn gateway(&self) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:{port}"
auth = ["anonymous"]
anonymous_sessions = true
amqp = {{ durable_terminus = "store" }}
[[route]]
name = "jobs"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "amqp", address = "/jobs" }}
ack_on = "accepted"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[[acl]]
principals = ["anonymous"]
listener = "amqp"
subscribe = ["/jobs"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            port = self.port,
            admin = free_port(),
        );
        Gateway::run_in(self.folder.clone(), &text).await
    }

    /// Resumes the link with a Proton receiver, and returns the numbers that it gets.
    async fn read(&self, count: &str) -> Vec<usize> {
        let script = script("amqp_proton.py");
        let url = format!("amqp://127.0.0.1:{}", self.port);
        let arguments = [&*script, "resume", &url, "jobs", count];
        let (code, out, err) = run_command("/usr/bin/python3", &arguments, b"").await;
        assert_eq!(code, Some(0), "{err}");
        out.lines().map(|line| line.parse().unwrap()).collect()
    }
}

/// The messages were reported as accepted, so only the gateway has them. After a restart and after
/// a crash, the receiver gets exactly the ones that it had not settled.
#[tokio::test(flavor = "multi_thread")]
async fn proton_receiver_resumes_after_restarts() {
    const COUNT: usize = 10;
    let harness = Harness {
        folder: tempfile::tempdir().unwrap().keep(),
        port: free_port(),
    };
    let mut gateway = harness.gateway().await;
    let pushing = async {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let pusher = pusher(&runtime, &gateway.weida).await.unwrap();
        for number in 0..COUNT {
            assert!(push_accepted(&pusher, number).await, "{number}");
        }
    };
    let (received, ()) = tokio::join!(harness.read("10"), pushing);
    assert_eq!(received, (0..COUNT).collect::<Vec<_>>());
    let odd: Vec<_> = (1..COUNT).step_by(2).collect();
    gateway.process.stop(TIMEOUT).await.unwrap();

    let mut gateway = harness.gateway().await;
    assert_eq!(harness.read("5").await, odd);
    gateway.process.kill().unwrap();

    let mut gateway = harness.gateway().await;
    assert_eq!(harness.read("0").await, odd);
    assert!(harness.read("0").await.is_empty(), "everything is settled");
    gateway.assert_counters_balance().await;
    gateway.process.stop(TIMEOUT).await.unwrap();
}

/// Pushes one message to `/down`, and returns the pusher's fingerprint.
pub(crate) async fn authenticated_push(gateway: &Gateway) -> String {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap().to_string();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity));
    pusher
        .connect(&format!("{}/down", gateway.weida))
        .await
        .unwrap();
    assert!(push_accepted(&pusher, 0).await);
    fingerprint
}

/// The receiver gets the pusher's fingerprint. When a second connection takes over the link
/// (`amqp:link:stolen`), the log has both addresses.
#[tokio::test(flavor = "multi_thread")]
async fn peer_is_reported_and_link_takeover_is_logged() {
    let harness = Harness {
        folder: tempfile::tempdir().unwrap().keep(),
        port: free_port(),
    };
    let gateway = harness.gateway().await;
    let script = script("amqp_proton.py");
    let url = format!("amqp://127.0.0.1:{}", harness.port);
    let arguments = [&*script, "twice", &url, "jobs"];
    let reading = run_command("/usr/bin/python3", &arguments, b"");
    let ((_, out, err), fingerprint) = tokio::join!(reading, authenticated_push(&gateway));
    assert_eq!(out, format!("{fingerprint}\namqp:link:stolen"), "{err}");
    let line = gateway
        .process
        .wait_for_line("taken over", TIMEOUT)
        .await
        .unwrap();
    let ports = line
        .split("127.0.0.1:")
        .skip(1)
        .map(|rest| rest.split('"').next());
    assert_eq!(
        ports.collect::<std::collections::BTreeSet<_>>().len(),
        2,
        "{line}"
    );
}
