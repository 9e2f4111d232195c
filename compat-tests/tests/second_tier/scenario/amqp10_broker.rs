//! The gateway between an AMQP 1.0 broker and weida peers. The broker is a script built on rhea,
//! without persistence.

use std::path::{Path, PathBuf};

use weida::{Runtime, RuntimeConfig};
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, bin, eventually, free_port, run_command};

use crate::scenario::killed::{push_accepted, pusher};

/// The number of messages per direction, both before and after the broker's restart.
const COUNT: usize = 50;

async fn start_broker(port: u16) -> Process {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_node.js");
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let modules = cache.or(home).unwrap().join("weida/node/node_modules");
    let started = Process::builder("node")
        .arg(script)
        .arg(port.to_string())
        .env("NODE_PATH", modules)
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .spawn();
    started.await.unwrap()
}

/// Runs a job of the Proton client at an address of the broker, and returns its output lines.
async fn run_proton_client(job: &str, port: u16, address: &str) -> Vec<String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_proton.py");
    let url = format!("amqp://127.0.0.1:{port}");
    let count = COUNT.to_string();
    let arguments = [script.to_str().unwrap(), job, &url, address, &count];
    let (code, out, stderr) = run_command("/usr/bin/python3", &arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    out.lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_recover_after_a_broker_restart() {
    let peer = Peer::start().await;
    let port = free_port();
    let mut broker = start_broker(port).await;
    let folder = tempfile::tempdir().unwrap();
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
[[broker]]
name = "bus"
protocol = "amqp10"
url = "amqp://127.0.0.1:{port}"
reconnect = {{ min = "10ms", max = "200ms" }}
[[route]]
name = "in"
from = {{ broker = "bus", address = "in" }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push", topic = "plant.7.count" }}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "bus", address = "down" }}
ack_on = "accepted"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
        peer = peer.fingerprint,
        address = peer.address,
        admin = free_port(),
    );
    let gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let up = r#"weida_gateway_broker_up{broker="bus"}"#;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = pusher(&runtime, &gateway.weida).await.unwrap();
    for round in 0..2 {
        gateway.wait_for_metric(up, 1.0).await;
        assert_eq!(
            run_proton_client("send", port, "in").await,
            [COUNT.to_string()]
        );
        let has_all = || peer.seen().values().sum::<u32>() as usize >= COUNT * (round + 1);
        assert!(eventually(has_all, TIMEOUT).await, "{:?}", peer.seen());
        for number in 0..COUNT {
            assert!(push_accepted(&pusher, number).await, "{number}");
        }
        let read = run_proton_client("receive", port, "down").await;
        let sent = (0..COUNT).map(|number| format!("valves.7 {number}"));
        assert_eq!(read, sent.collect::<Vec<_>>());
        if round == 0 {
            broker.kill().unwrap();
            gateway.wait_for_metric(up, 0.0).await;
            broker = start_broker(port).await;
        }
    }
    let file = folder.path().join("gateway.toml");
    let arguments = ["-c", file.to_str().unwrap(), "check", "--connect"];
    let (code, out, stderr) = run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
    assert!(
        code == Some(0) && out.contains("broker bus: connected, AMQP 1.0"),
        "{out} {stderr}"
    );
    gateway.assert_counters_balance().await;
}
