//! Links of AMQP 1.0 clients that outlive their connections, and the gateway. [amqp 8]

use std::path::PathBuf;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_testkit::free_port;

use crate::killed::{pusher, told};
use crate::world::{Gateway, PATIENCE, finish, script};

/// What every gateway after the other finds again.
struct World {
    folder: PathBuf,
    port: u16,
}

impl World {
    async fn gateway(&self) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listen]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:{port}"
auth = ["anonymous"]
anonymous_sessions = true
amqp = {{ durable_terminus = "store" }}
[[route]]
name = "jobs"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listen = "amqp", address = "/jobs" }}
ack_on = "accepted"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/down"]
[[grant]]
who = ["anonymous"]
listen = "amqp"
subscribe = ["/jobs"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            port = self.port,
            admin = free_port(),
        );
        Gateway::run_in(self.folder.clone(), &text).await
    }

    /// The numbers that a proton reader gets which comes back.
    async fn read(&self, count: &str) -> Vec<usize> {
        let (script, url) = (
            script("amqp_proton.py"),
            format!("amqp://127.0.0.1:{}", self.port),
        );
        let arguments = [&*script, "resume", &url, "jobs", count];
        let (code, out, err) = finish("/usr/bin/python3", &arguments, b"").await;
        assert_eq!(code, Some(0), "{err}");
        out.lines().map(|line| line.parse().unwrap()).collect()
    }
}

/// Whoever pushed them heard that they are accepted, so the gateway alone has them: after a restart, and after a crash, the reader gets
/// what it had not settled, and nothing else. [amqp 21 B-11]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b11_a_proton_reader_goes_on_after_restarts() {
    const COUNT: usize = 10;
    let world = World {
        folder: tempfile::tempdir().unwrap().keep(),
        port: free_port(),
    };
    let mut gateway = world.gateway().await;
    let pushing = async {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let pusher = pusher(&runtime, &gateway.weida).await.unwrap();
        for number in 0..COUNT {
            assert!(told(&pusher, number).await, "{number}");
        }
    };
    let (got, ()) = tokio::join!(world.read("10"), pushing);
    assert_eq!(got, (0..COUNT).collect::<Vec<_>>());
    let odd: Vec<_> = (1..COUNT).step_by(2).collect();
    gateway.process.stop(PATIENCE).await.unwrap();

    let mut gateway = world.gateway().await;
    assert_eq!(world.read("5").await, odd);
    gateway.process.kill().unwrap();

    let mut gateway = world.gateway().await;
    assert_eq!(world.read("0").await, odd);
    assert!(world.read("0").await.is_empty(), "everything is settled");
    gateway.law_holds().await;
    gateway.process.stop(PATIENCE).await.unwrap();
}

/// Pushes one message to `/down` until it is accepted; the key that the pusher proved.
pub(crate) async fn proved_push(gateway: &Gateway) -> String {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let proved = identity.fingerprint().unwrap().to_string();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity));
    pusher
        .connect(&format!("{}/down", gateway.weida))
        .await
        .unwrap();
    assert!(told(&pusher, 0).await);
    proved
}

/// A reader is told which key a pusher proved, and the log has both addresses of a link that is taken over. [weida S8-32] [weida S8-35]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_s8_32_amqp_s8_35_peers_are_named_and_takeovers_logged() {
    let world = World {
        folder: tempfile::tempdir().unwrap().keep(),
        port: free_port(),
    };
    let gateway = world.gateway().await;
    let (script, url) = (
        script("amqp_proton.py"),
        format!("amqp://127.0.0.1:{}", world.port),
    );
    let arguments = [&*script, "twice", &url, "jobs"];
    let reading = finish("/usr/bin/python3", &arguments, b"");
    let ((_, out, err), proved) = tokio::join!(reading, proved_push(&gateway));
    assert_eq!(out, format!("{proved}\namqp:link:stolen"), "{err}");
    let line = gateway.process.line("taken over", PATIENCE).await.unwrap();
    let ports = line
        .split("127.0.0.1:")
        .skip(1)
        .map(|it| it.split('"').next());
    assert_eq!(
        ports.collect::<std::collections::BTreeSet<_>>().len(),
        2,
        "{line}"
    );
}
