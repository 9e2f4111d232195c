//! Clients of others against the 1.0 listener: python-qpid-proton, the reference, and rhea of Node.js. [amqp 21 B-15]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp10::Server;
use weida_amqp::amqp10::config::{Config, EgressRoute, IngressRoute, ListenerSettings};
use weida_bridge::config::{AuthMethod, Parsed, ServerTlsConfig};
use weida_bridge::{MemoryFabric, Outcome, Pattern, Reply};
use weida_testkit::TestCa;

use crate::world::{PATIENCE, envelope, route, table};

/// A listener with the routes `in`, `out` and `ask`.
async fn listen(fabric: &MemoryFabric, tasks: &mut JoinSet<()>) -> SocketAddr {
    listen_with(fabric, tasks, |_| {}).await
}

async fn listen_with(
    fabric: &MemoryFabric,
    tasks: &mut JoinSet<()>,
    change: impl FnOnce(&mut Config),
) -> SocketAddr {
    let mut listener = ListenerSettings::new("amqp");
    listener.common.auth = vec![AuthMethod::Anonymous];
    let mut config = Config {
        listener,
        acl: vec![table(
            "principals = ['anonymous']\npublish = ['*']\nsubscribe = ['*']",
        )],
        ingress: vec![
            IngressRoute::new(route("in", Pattern::Push), "in"),
            IngressRoute::new(route("ask", Pattern::Request), "ask"),
        ],
        egress: vec![EgressRoute::new(route("out", Pattern::Pull), "out")],
        drain_timeout: Duration::from_secs(8),
        termini: None,
    };
    change(&mut config);
    let server = Server::new(config, &fabric.context()).unwrap();
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (addr, socket) = (socket.local_addr().unwrap(), socket.into_std().unwrap());
    tasks.spawn(async move { drop(server.run(socket, CancellationToken::new()).await) });
    addr
}

/// A library that does the jobs of its script.
#[derive(Debug, Clone, Copy)]
enum Client {
    Proton,
    Rhea,
}

const BOTH: [Client; 2] = [Client::Proton, Client::Rhea];

impl Client {
    /// The lines that a job prints.
    async fn run(self, job: &str, at: SocketAddr, address: &str, count: usize) -> Vec<String> {
        self.run_with(job, at, address, count, &json!({})).await
    }

    async fn run_with(
        self,
        job: &str,
        at: SocketAddr,
        address: &str,
        count: usize,
        connect: &serde_json::Value,
    ) -> Vec<String> {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
        let cache = std::env::var_os("XDG_CACHE_HOME")
            .map(PathBuf::from)
            .or(home);
        let (program, script, at) = match self {
            // Debian's own Python has the library, which needs a C library of Debian's.
            Self::Proton => ("/usr/bin/python3", "amqp_proton.py", format!("amqp://{at}")),
            Self::Rhea => ("node", "amqp_rhea.js", at.to_string()),
        };
        let ended = Command::new(program)
            .arg(scripts.join(script))
            .args([job, &at, address, &count.to_string()])
            .env("CONNECT", connect.to_string())
            .env("NODE_PATH", cache.unwrap().join("weida/node/node_modules"))
            .kill_on_drop(true)
            .output();
        let ended = timeout(PATIENCE, ended).await.unwrap().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "{self:?} {job}: {said}");
        let lines = String::from_utf8(ended.stdout).unwrap();
        lines.lines().map(str::to_owned).collect()
    }
}

/// [amqp 21 B-5]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b05_clients_send_ten_thousand() {
    const COUNT: usize = 10_000;
    for client in BOTH {
        let (fabric, mut tasks) = (MemoryFabric::new(), JoinSet::new());
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        fabric.add_ingress("ask", Outcome::Receipt);
        fabric.add_egress("out", 1);
        let at = listen(&fabric, &mut tasks).await;
        let accepted = client.run("send", at, "in", COUNT).await;
        assert_eq!(accepted, [COUNT.to_string()], "{client:?}");
        let mut seen = BTreeSet::new();
        while let Some(arrived) = probe.try_next() {
            assert_eq!(arrived.topic.as_str(), "eu.new");
            seen.insert(arrived.payload);
        }
        assert_eq!((seen.len(), probe.seen()), (COUNT, COUNT as u64));
    }
}

/// With a credit of 1, 10 and 100. [amqp 21 B-6]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b06_clients_read_as_much_as_they_ask_for() {
    const COUNT: usize = 111;
    for client in BOTH {
        let (fabric, mut tasks) = (MemoryFabric::new(), JoinSet::new());
        fabric.add_ingress("in", Outcome::Receipt);
        fabric.add_ingress("ask", Outcome::Receipt);
        let probe = fabric.add_egress("out", 256);
        let at = listen(&fabric, &mut tasks).await;
        let mut settled = Vec::new();
        for number in 0..COUNT {
            let message = envelope("eu.new", &number.to_string());
            settled.push(probe.push(message));
        }
        let lines = client.run("receive", at, "out", COUNT).await;
        let expected: Vec<_> = (0..COUNT)
            .map(|number| format!("eu.new {number}"))
            .collect();
        assert_eq!(lines, expected, "{client:?}");
        for settled in settled {
            assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
        }
    }
}

/// [amqp 21 B-7] [amqp 21 B-16]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b16_clients_ask_and_are_refused_what_is_not_there() {
    for client in BOTH {
        let (fabric, mut tasks) = (MemoryFabric::new(), JoinSet::new());
        fabric.add_ingress("in", Outcome::Receipt);
        let answer = Reply {
            payload: "4.2".into(),
            ..Reply::default()
        };
        fabric.add_ingress("ask", Outcome::Reply(Box::new(answer)));
        fabric.add_egress("out", 1);
        let at = listen(&fabric, &mut tasks).await;
        let answers = client.run("call", at, "ask", 3).await;
        assert_eq!(answers, ["4.2", "4.2", "4.2"], "{client:?}");
        let refused = client.run("refused", at, "nowhere", 1).await;
        assert_eq!(refused, ["amqp:not-found", "amqp:not-found"], "{client:?}");
    }
}

/// A client certificate is a login, and its common name a name for grants. [amqp 21 B-8]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b08_a_certificate_is_a_login() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let server = ca.server(&["localhost"]).unwrap();
    let (cert_file, key_file) = server.write_to(folder.path(), "server").unwrap();
    let tls = ServerTlsConfig {
        cert_file: cert_file.into(),
        key_file: key_file.into(),
        client_ca_file: Some(ca.write_to(folder.path()).unwrap().into()),
        client_crl_file: None,
        client_auth: None,
    };
    let (fabric, mut tasks) = (MemoryFabric::new(), JoinSet::new());
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    fabric.add_ingress("ask", Outcome::Receipt);
    fabric.add_egress("out", 1);
    let at = listen_with(&fabric, &mut tasks, |config| {
        config.listener.common.tls = Some(tls);
        config.listener.common.auth = vec![AuthMethod::ClientCert];
        config.acl[0].principals = vec![Parsed("cert-subject:CN=gate".parse().unwrap())];
    })
    .await;
    let client = ca.client("gate").unwrap();
    let connect = json!({
        "transport": "tls",
        "host": "localhost",
        "servername": "localhost",
        "ca": ca.pem(),
        "cert": client.cert_pem,
        "key": client.key_pem,
        "enable_sasl_external": true,
    });
    let accepted = Client::Rhea.run_with("send", at, "in", 10, &connect).await;
    assert_eq!(accepted, ["10"]);
    assert_eq!(probe.seen(), 10);
}
