//! Third-party clients against the AMQP 1.0 listener: python-qpid-proton and rhea (Node.js).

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
use weida_amqp::amqp10::config::listener::{Config, EgressRoute, IngressRoute, ListenerSettings};
use weida_engine::config::{AuthMethod, Parsed, ServerTlsConfig};
use weida_engine::{MemoryRouteTable, Outcome, Pattern, Reply};
use weida_testkit::TestCa;

use crate::amqp::harness::{TIMEOUT, envelope, parse_table, route};

/// Starts a listener with the routes `in`, `out` and `ask`.
async fn listen(route_table: &MemoryRouteTable, tasks: &mut JoinSet<()>) -> SocketAddr {
    listen_with(route_table, tasks, |_| {}).await
}

async fn listen_with(
    route_table: &MemoryRouteTable,
    tasks: &mut JoinSet<()>,
    configure: impl FnOnce(&mut Config),
) -> SocketAddr {
    let mut listener = ListenerSettings::new("amqp");
    listener.common.auth = vec![AuthMethod::Anonymous];
    let mut config = Config {
        listener,
        acl: vec![parse_table(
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
    configure(&mut config);
    let server = Server::new(config, &route_table.context()).unwrap();
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    let socket = socket.into_std().unwrap();
    tasks.spawn(async move { drop(server.run(socket, CancellationToken::new()).await) });
    addr
}

/// A client library, driven by its script in `clients/`.
#[derive(Debug, Clone, Copy)]
enum Client {
    Proton,
    Rhea,
}

const CLIENTS: [Client; 2] = [Client::Proton, Client::Rhea];

impl Client {
    /// Runs a job of the script, and returns its output lines.
    async fn run(self, job: &str, addr: SocketAddr, address: &str, count: usize) -> Vec<String> {
        self.run_with(job, addr, address, count, &json!({})).await
    }

    async fn run_with(
        self,
        job: &str,
        addr: SocketAddr,
        address: &str,
        count: usize,
        connect: &serde_json::Value,
    ) -> Vec<String> {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
        let cache = std::env::var_os("XDG_CACHE_HOME")
            .map(PathBuf::from)
            .or(home);
        let (program, script, addr) = match self {
            // The module is installed for Debian's system Python, because it needs Debian's C
            // library.
            Self::Proton => (
                "/usr/bin/python3",
                "amqp_proton.py",
                format!("amqp://{addr}"),
            ),
            Self::Rhea => ("node", "amqp_rhea.js", addr.to_string()),
        };
        let output = Command::new(program)
            .arg(scripts.join(script))
            .args([job, &addr, address, &count.to_string()])
            .env("CONNECT", connect.to_string())
            .env("NODE_PATH", cache.unwrap().join("weida/node/node_modules"))
            .kill_on_drop(true)
            .output();
        let output = timeout(TIMEOUT, output).await.unwrap().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{self:?} {job}: {stderr}");
        let lines = String::from_utf8(output.stdout).unwrap();
        lines.lines().map(str::to_owned).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_send_ten_thousand_messages() {
    const COUNT: usize = 10_000;
    for client in CLIENTS {
        let route_table = MemoryRouteTable::new();
        let mut tasks = JoinSet::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        route_table.add_ingress("ask", Outcome::Receipt);
        route_table.add_egress("out", 1);
        let addr = listen(&route_table, &mut tasks).await;
        let accepted = client.run("send", addr, "in", COUNT).await;
        assert_eq!(accepted, [COUNT.to_string()], "{client:?}");
        let mut seen = BTreeSet::new();
        while let Some(arrived) = probe.try_next() {
            assert_eq!(arrived.topic.as_str(), "eu.new");
            seen.insert(arrived.payload);
        }
        assert_eq!((seen.len(), probe.seen()), (COUNT, COUNT as u64));
    }
}

/// The script grants a credit of 1, 10 and 100.
#[tokio::test(flavor = "multi_thread")]
async fn clients_receive_as_much_as_their_credit_allows() {
    const COUNT: usize = 111;
    for client in CLIENTS {
        let route_table = MemoryRouteTable::new();
        let mut tasks = JoinSet::new();
        route_table.add_ingress("in", Outcome::Receipt);
        route_table.add_ingress("ask", Outcome::Receipt);
        let probe = route_table.add_egress("out", 256);
        let addr = listen(&route_table, &mut tasks).await;
        let mut settled = Vec::new();
        for number in 0..COUNT {
            let message = envelope("eu.new", &number.to_string());
            settled.push(probe.push(message));
        }
        let lines = client.run("receive", addr, "out", COUNT).await;
        let expected: Vec<_> = (0..COUNT)
            .map(|number| format!("eu.new {number}"))
            .collect();
        assert_eq!(lines, expected, "{client:?}");
        for settled in settled {
            assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_get_replies_and_unknown_addresses_are_refused() {
    for client in CLIENTS {
        let route_table = MemoryRouteTable::new();
        let mut tasks = JoinSet::new();
        route_table.add_ingress("in", Outcome::Receipt);
        let reply = Reply {
            payload: "4.2".into(),
            ..Reply::default()
        };
        route_table.add_ingress("ask", Outcome::Reply(Box::new(reply)));
        route_table.add_egress("out", 1);
        let addr = listen(&route_table, &mut tasks).await;
        let replies = client.run("call", addr, "ask", 3).await;
        assert_eq!(replies, ["4.2", "4.2", "4.2"], "{client:?}");
        let refused = client.run("refused", addr, "nowhere", 1).await;
        assert_eq!(refused, ["amqp:not-found", "amqp:not-found"], "{client:?}");
    }
}

/// ACL rules match the certificate's common name.
#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_authenticates() {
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
    let route_table = MemoryRouteTable::new();
    let mut tasks = JoinSet::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    route_table.add_ingress("ask", Outcome::Receipt);
    route_table.add_egress("out", 1);
    let addr = listen_with(&route_table, &mut tasks, |config| {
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
    let accepted = Client::Rhea
        .run_with("send", addr, "in", 10, &connect)
        .await;
    assert_eq!(accepted, ["10"]);
    assert_eq!(probe.seen(), 10);
}
