//! Tests that the usual first mistakes in a broker's `url` and `tls` are named for every protocol,
//! with the same remedy in the status and in `check --connect`.

use std::sync::Arc;

use rustls::server::WebPkiClientVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep};
use tokio_rustls::TlsAcceptor;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, TestCa, free_address};

/// The protocol, its schemes without and with TLS, and the keys of a route to it.
const PROTOCOLS: [(&str, [&str; 2], &str); 7] = [
    ("mqtt", ["mqtt", "mqtts"], ""),
    ("amqp091", ["amqp", "amqps"], "to.exchange = 'a'"),
    ("amqp10", ["amqp", "amqps"], "to.address = 'a'"),
    ("nats", ["nats", "tls"], ""),
    ("kafka", ["kafka", "kafkas"], "to.topic = 'a'"),
    ("postgres", ["postgres", "postgres"], "to.table = 'a'"),
    ("http", ["http", "https"], ""),
];

const NATS_INFO: &[u8] = b"INFO {\"headers\":true,\"max_payload\":1024}\r\n";
const NATS_TLS_INFO: &[u8] =
    b"INFO {\"headers\":true,\"max_payload\":1024,\"tls_required\":true}\r\n";

/// A server that answers the first bytes of its protocol, and closes the connection on others.
#[derive(Clone)]
struct Server {
    protocol: &'static str,
    tls: Option<TlsAcceptor>,
    /// Whether TLS starts after a greeting, as is usual for NATS and PostgreSQL.
    upgrades: bool,
}

impl Server {
    async fn start(self, tasks: &mut JoinSet<()>) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(self.clone().serve(socket));
            }
        });
        port
    }

    async fn serve(self, mut socket: tokio::net::TcpStream) -> Option<()> {
        match (&self.tls, self.protocol) {
            (None, _) => self.answer(&mut socket).await?,
            (Some(_), "nats") if self.upgrades => socket.write_all(NATS_TLS_INFO).await.ok()?,
            (Some(_), "postgres") if self.upgrades => {
                socket.read_u64().await.ok()?;
                socket.write_all(b"S").await.ok()?;
            }
            (Some(_), _) => {}
        }
        if let Some(acceptor) = &self.tls {
            match acceptor.accept(socket).into_fallible().await {
                Ok(mut stream) => return self.answer(&mut stream).await,
                Err((_, plain)) => socket = plain,
            }
        }
        // A reset could discard the answer.
        socket.shutdown().await.ok()?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink())
            .await
            .ok()
            .map(drop)
    }

    async fn answer(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Option<()> {
        if self.protocol == "nats" {
            stream.write_all(NATS_INFO).await.ok()?;
        }
        let mut request = Vec::with_capacity(4096);
        stream.read_buf(&mut request).await.ok()?;
        let answer = match (self.protocol, &request[..]) {
            ("mqtt", [0x10, ..]) => b"\x20\x02\0\x02".to_vec(),
            ("amqp091" | "amqp10", _) => b"AMQP\0\0\x09\x01".to_vec(),
            ("nats", _) => b"-ERR 'Unknown Protocol Operation'\r\n".to_vec(),
            ("kafka", [0, 0, _, _, 0, 18, _, _, id @ ..]) => [b"\0\0\0\x04", &id[..4]].concat(),
            ("postgres", [0, 0, 0, 8, ..]) => b"N".to_vec(),
            ("http", [b'O' | b'P', ..]) => b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n".to_vec(),
            _ => Vec::new(),
        };
        stream.write_all(&answer).await.ok()?;
        stream.flush().await.ok()
    }
}

/// Returns the TLS of a server that requires a client certificate from `ca`.
fn mutual_tls(ca: &TestCa, version: &'static SupportedProtocolVersion) -> TlsAcceptor {
    let provider = Arc::new(weida_testkit::crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().to_vec().into()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let certificate = ca.server(&["127.0.0.1"]).unwrap();
    let key = PrivatePkcs8KeyDer::from(certificate.key_der);
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![certificate.cert_der.into()], key.into());
    Arc::new(config.unwrap()).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_names_the_mistake_and_its_remedy() {
    const TRUST: &str = "tls.ca_file = 'ca.pem'";
    const STRANGER: &str = "tls = { ca_file = 'ca.pem', cert_file = 'cert', key_file = 'key' }";

    let ca = TestCa::new().unwrap();
    let [tls12, tls13] = [&TLS12, &TLS13].map(|version| mutual_tls(&ca, version));
    let mut tasks = JoinSet::new();
    let mut config = String::new();
    let mut expected = Vec::new();
    for (protocol, schemes, to) in PROTOCOLS {
        let server = |protocol, tls: Option<&TlsAcceptor>, upgrades| Server {
            protocol,
            tls: tls.cloned(),
            upgrades,
        };
        let (other, other_name) = match protocol {
            "mqtt" | "nats" | "http" => ("amqp091", "protocol: AMQP"),
            "amqp091" => ("nats", "protocol: NATS"),
            _ => ("mqtt", "protocol: MQTT"),
        };
        let mut mistakes = vec![
            ("tls", server(protocol, None, false), TRUST, "TLS", "`url`"),
            (
                "plain",
                server(protocol, Some(&tls13), false),
                "",
                "expects TLS",
                "`url`",
            ),
            (
                "other",
                server(other, None, false),
                "",
                other_name,
                "port in `url`",
            ),
            (
                "missing12",
                server(protocol, Some(&tls12), true),
                TRUST,
                "requires a client",
                "tls.cert_file",
            ),
            (
                "missing13",
                server(protocol, Some(&tls13), true),
                TRUST,
                "requires a client",
                "tls.cert_file",
            ),
            (
                "rejected",
                server(protocol, Some(&tls13), true),
                STRANGER,
                "rejected the client",
                "tls.cert_file",
            ),
        ];
        if protocol != "http" {
            mistakes.push((
                "page",
                server("http", None, false),
                "",
                "management page",
                "port in `url`",
            ));
        }
        for (mistake, server, keys, cause, remedy) in mistakes {
            let name = format!("{protocol}-{mistake}");
            let scheme = schemes[usize::from(!keys.is_empty())];
            let port = server.start(&mut tasks).await;
            let user = if protocol == "postgres" {
                "username = 'a'"
            } else {
                ""
            };
            // A NATS client waits for a greeting, which these servers never send.
            let is_silent = protocol == "nats" && ["plain", "other", "page"].contains(&mistake);
            let timeout = if is_silent { "2s" } else { "1h" };
            config += &format!(
                "[[broker]]\nname = '{name}'\nprotocol = '{protocol}'
                url = '{scheme}://127.0.0.1:{port}'\nconnect_timeout = '{timeout}'
                reconnect = {{ min = '100ms', max = '1s' }}\n{user}\n{keys}
                [[route]]\nname = '{name}'\nfrom = {{ listener = 'mqtt', topic = 'a' }}
                to.broker = '{name}'\n{to}\n"
            );
            expected.push((name, cause, remedy));
        }
    }
    let builder = Gateway::builder().config(&base_config(&config));
    let stranger = TestCa::new().unwrap().client("stranger").unwrap();
    builder.write("ca.pem", ca.pem());
    builder.write("cert", &stranger.cert_pem);
    builder.write("key", &stranger.key_pem);
    let gateway = builder.start().await;
    // An HTTP route sends nothing by itself.
    let mut client = weida_testkit::raw_mqtt::Client::connect(gateway.mqtt_port, "a").await;
    client
        .send(&weida_testkit::raw_mqtt::packet(0x32, b"\0\x01a\0\x01a"))
        .await;

    let deadline = Instant::now() + TIMEOUT * 2;
    let mut unconfirmed = Vec::new();
    for (name, cause, remedy) in &expected {
        let route = loop {
            let route = gateway.get(&format!("routes/{name}")).await;
            let has =
                |key: &str, text: &str| route[key].as_str().is_some_and(|own| own.contains(text));
            if has("reason", cause) && has("remedy", remedy) {
                break route;
            }
            assert!(
                Instant::now() < deadline,
                "{name}: {} {}",
                route["reason"],
                route["remedy"]
            );
            sleep(Duration::from_millis(100)).await;
        };
        unconfirmed.push((name, *cause, route["remedy"].clone()));
    }

    // On a busy machine, a diagnosis can run out of time.
    let deadline = Instant::now() + TIMEOUT * 2;
    while !unconfirmed.is_empty() {
        let mut check = tokio::process::Command::from(gateway.command("check --connect"));
        let errors = String::from_utf8(check.output().await.unwrap().stderr).unwrap();
        unconfirmed.retain(|(name, cause, remedy)| {
            let start = format!("broker {name}: ");
            let mut lines = errors.lines().skip_while(|line| !line.contains(&start));
            let has_cause = lines.next().is_some_and(|line| line.contains(*cause));
            let help = lines.next().and_then(|line| line.strip_prefix("  help: "));
            !has_cause || help != remedy.as_str()
        });
        let may_retry = Instant::now() < deadline;
        assert!(
            unconfirmed.is_empty() || may_retry,
            "{unconfirmed:?}: {errors}"
        );
    }
}

/// These two protocols have no `tls` table, and other first mistakes.
#[tokio::test(flavor = "multi_thread")]
async fn zeromq_and_weida_name_the_mistake_and_its_remedy() {
    let mut tasks = JoinSet::new();
    let other = Server {
        protocol: "nats",
        tls: None,
        upgrades: false,
    };
    let other = format!("127.0.0.1:{}", other.start(&mut tasks).await);
    let [null, plain] = [(); 2].map(|()| free_address());
    let hub = format!(
        "[[listener]]\nname = 'null'\nprotocol = 'zmq'\npattern = 'pub'\nbind = 'tcp://{null}'
        auth = ['anonymous']
        [[listener]]\nname = 'plain'\nprotocol = 'zmq'\npattern = 'pull'\nbind = 'tcp://{plain}'
        auth = ['password']\n[[credential]]\nfile = 'users'
        [[listener]]\nname = 'peers'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
        [[acl]]\nprincipals = ['peer:*']\nlistener = 'peers'\npublish = ['*']
        [[route]]\nname = 'in'\nfrom.weida = '/in'\nto.listener = 'null'"
    );
    let hub = Gateway::builder().config(&base_config(&hub));
    hub.write("users", "");
    let hub = hub.start().await;
    let (key, address) = hub.weida.split_once('@').unwrap();
    let stranger = format!("weida://sha256:{}", "ab".repeat(32));
    let mistakes = [
        (format!("tcp://{other}"), "not a ZMTP", "another protocol"),
        (format!("tcp://{null}"), "socket type", "Set `pattern`"),
        (format!("tcp://{plain}"), "mechanism", "`plain = true`"),
        (format!("{key}@{other}/in"), "over TCP", "another protocol"),
        (format!("{stranger}@{address}/in"), "untrusted", "restore"),
        (
            format!("{key}@{address}/typo"),
            "no route",
            "correct the path",
        ),
    ];
    let mut config = String::new();
    for (number, (url, ..)) in mistakes.iter().enumerate() {
        config += &format!(
            "[[route]]\nname = 'r{number}'\nfrom = {{ listener = 'mqtt', topic = 'a' }}\n"
        );
        config += &if url.starts_with("tcp") {
            format!(
                "to.broker = 'r{number}'
                [[broker]]\nname = 'r{number}'\nprotocol = 'zmq'\npattern = 'push'\nurl = '{url}'\n"
            )
        } else {
            format!("to.weida = '{url}'\n")
        };
    }
    let gateway = Gateway::builder()
        .config(&base_config(&config))
        .start()
        .await;
    let mut client = weida_testkit::raw_mqtt::Client::connect(gateway.mqtt_port, "a").await;
    client
        .send(&weida_testkit::raw_mqtt::packet(0x32, b"\0\x01a\0\x01a"))
        .await;
    let mut check = tokio::process::Command::from(gateway.command("check --connect"));
    let errors = String::from_utf8(check.output().await.unwrap().stderr).unwrap();
    let lines = Vec::from_iter(errors.lines());
    for (number, (url, cause, remedy)) in mistakes.iter().enumerate() {
        let explains = |pair: &[&str]| pair[0].contains(cause) && pair[1].contains(remedy);
        assert!(lines.windows(2).any(explains), "{url}: {errors}");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let route = gateway.get(&format!("routes/r{number}")).await;
            let [reason, advice] = ["reason", "remedy"].map(|key| route[key].to_string());
            if explains(&[&reason, &advice]) {
                break;
            }
            assert!(Instant::now() < deadline, "{url}: {reason} {advice}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}
