//! TLS, logins and permissions at Kafka.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http_body_util::Full;
use hyper::Response;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida_compat_tests::peers::kafka::{Kafka, Listener};
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TestCa, free_address};

use crate::kafka::{expect_reason, expect_values, numbered, produce};

const PASSWORD: &str = "s3cret,with=signs";
const TOKEN_LIFETIME: Duration = Duration::from_secs(10);

fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Issues the unsigned tokens that Kafka accepts by default, and counts them.
async fn serve_tokens(listener: TcpListener, issued: Arc<AtomicU32>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let issued = Arc::clone(&issued);
        let service = service_fn(move |_| {
            issued.fetch_add(1, Ordering::Relaxed);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            let expiry = (now + TOKEN_LIFETIME).as_secs_f64();
            let claims = json!({ "sub": "gateway", "iat": now.as_secs() - 1, "exp": expiry });
            let [header, claims] = [json!({ "alg": "none" }), claims]
                .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
            let body = json!({
                "access_token": format!("{header}.{claims}."),
                "token_type": "Bearer",
                "expires_in": TOKEN_LIFETIME.as_secs(),
            });
            let body = Full::new(bytes::Bytes::from(body.to_string()));
            std::future::ready(Ok::<_, hyper::Error>(Response::new(body)))
        });
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
    }
}

/// Starts a broker with a listener for each kind of login. `folder` gets the client's files.
async fn start(folder: &Path) -> (Kafka, [SocketAddr; 6]) {
    let ca = TestCa::new().unwrap();
    let server = ca.server(&["127.0.0.1"]);
    let client = ca.client("gateway");
    let server = server.unwrap();
    let client = client.unwrap();
    for (name, text) in [
        ("ca.pem", ca.pem()),
        ("other-ca.pem", TestCa::new().unwrap().pem()),
        ("server.pem", &(server.key_pem + &server.cert_pem)),
        ("client.crt", &client.cert_pem),
        ("client.key", &client.key_pem),
        ("password", PASSWORD),
        ("wrong", "not-the-password"),
    ] {
        write_private(&folder.join(name), text);
    }
    let mut listeners = [
        ("SCRAM", "SASL_PLAINTEXT"),
        ("CLEAR", "SASL_PLAINTEXT"),
        ("SECURE", "SASL_SSL"),
        ("MUTUAL", "SSL"),
        ("TOKEN", "SASL_PLAINTEXT"),
        ("HIDDEN", "PLAINTEXT"),
    ]
    .map(|(name, protocol)| {
        let address = free_address();
        Listener {
            name,
            protocol,
            address,
            advertised: address,
        }
    });
    listeners[5].advertised = free_address();
    let folder = folder.display();
    let modules = "org.apache.kafka.common.security";
    let plain = format!("{modules}.plain.PlainLoginModule required user_plain=\"{PASSWORD}\";");
    let scram = format!("{modules}.scram.ScramLoginModule required;");
    let properties = format!(
        "ssl.keystore.type=PEM
         ssl.keystore.location={folder}/server.pem
         ssl.truststore.type=PEM
         ssl.truststore.location={folder}/ca.pem
         listener.name.mutual.ssl.client.auth=required
         listener.name.scram.sasl.enabled.mechanisms=SCRAM-SHA-512,SCRAM-SHA-256
         listener.name.scram.scram-sha-512.sasl.jaas.config={scram}
         listener.name.scram.scram-sha-256.sasl.jaas.config={scram}
         listener.name.clear.sasl.enabled.mechanisms=PLAIN
         listener.name.clear.plain.sasl.jaas.config={plain}
         listener.name.secure.sasl.enabled.mechanisms=PLAIN
         listener.name.secure.plain.sasl.jaas.config={plain}
         listener.name.token.sasl.enabled.mechanisms=OAUTHBEARER
         listener.name.token.oauthbearer.sasl.jaas.config={modules}.oauthbearer.OAuthBearerLoginModule \
             required unsecuredLoginStringClaim_sub=\"broker\";
         listener.name.token.oauthbearer.connections.max.reauth.ms=3600000
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
         allow.everyone.if.no.acl.found=true
         super.users=User:ANONYMOUS"
    );
    let kafka = Kafka::start_with(1, &listeners, &properties).await;
    (kafka, listeners.map(|listener| listener.address))
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_work_and_failures_name_their_cause() {
    let folder = tempfile::tempdir().unwrap();
    let (kafka, [scram, clear, secure, mutual, token, hidden]) = start(folder.path()).await;
    let client = &kafka.client;
    let issuer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let issued = Arc::default();
    let oauth = format!(
        "oauth = {{ token_url = 'http://{}/token', client_id = 'gateway', \
         client_secret_file = 'password' }}",
        issuer.local_addr().unwrap()
    );
    let mut server = JoinSet::new();
    server.spawn(serve_tokens(issuer, Arc::clone(&issued)));

    client
        .call(json!(["set_password", "scram", PASSWORD]))
        .await;
    for (kind, name) in [
        ("TOPIC", "no-read-in"),
        ("TOPIC", "no-write-out"),
        ("GROUP", "no-group"),
    ] {
        (client.call(json!(["allow", "scram", "DESCRIBE", kind, name]))).await;
    }
    let login = |user: &str, file: &str| format!("username = '{user}'\npassword_file = '{file}'\n");
    let as_scram = &*login("scram", "password");
    let as_plain = &*login("plain", "password");
    let tls = "tls.ca_file = 'ca.pem'\n";
    let certificate = "tls.cert_file = 'client.crt'\ntls.key_file = 'client.key'";
    // The name, the address, the broker's keys, and the words of the error.
    let cases: &[(&str, String, &[&str], &str)] = &[
        ("scram", format!("kafka://{scram}"), &[as_scram], ""),
        (
            "plain-tls",
            format!("kafkas://{secure}"),
            &[as_plain, tls],
            "",
        ),
        (
            "plain-named",
            format!("kafka://{clear}"),
            &[as_plain, "kafka.mechanism = 'PLAIN'"],
            "",
        ),
        (
            "certificate",
            format!("kafkas://{mutual}"),
            &[tls, certificate],
            "",
        ),
        ("oauth", format!("kafka://{token}"), &[&oauth], ""),
        (
            "plain-unnamed",
            format!("kafka://{clear}"),
            &[as_plain],
            "PLAIN needs kafkas://",
        ),
        (
            "wrong",
            format!("kafka://{scram}"),
            &[&login("scram", "wrong")],
            "refused the login",
        ),
        (
            "no-login",
            format!("kafka://{scram}"),
            &[],
            "may need a login",
        ),
        (
            "no-certificate",
            format!("kafkas://{mutual}"),
            &[tls],
            "client certificate",
        ),
        (
            "untrusted",
            format!("kafkas://{mutual}"),
            &["tls.ca_file = 'other-ca.pem'"],
            "certificate",
        ),
        (
            "hidden",
            format!("kafka://{hidden}"),
            &[],
            "advertised.listeners",
        ),
        (
            "no-read",
            format!("kafka://{scram}"),
            &[as_scram],
            "access to the topic is denied",
        ),
        (
            "no-write",
            format!("kafka://{scram}"),
            &[as_scram],
            "access to the topic is denied",
        ),
        (
            "no-group",
            format!("kafka://{scram}"),
            &[as_scram],
            "consumer group is denied",
        ),
    ];
    let mut config = "[store]\nmin_free_disk = '0B'\n".to_owned();
    for (name, url, keys, error) in cases {
        config += &format!(
            "[[broker]]\nname = '{name}'\nurl = '{url}'\nreconnect.max = '2s'\n{}
             [[route]]\nname = '{name}'
             from = {{ broker = '{name}', topic = '{name}-in', group = '{name}' }}
             to = {{ broker = '{name}', topic = '{name}-out' }}\n",
            keys.concat()
        );
        if error.is_empty() || error.contains("denied") {
            client.create(&format!("{name}-in"), 1).await;
            client.create(&format!("{name}-out"), 1).await;
            produce(client, &format!("{name}-in"), &numbered(0..5)).await;
        }
    }
    let gateway = Gateway::run_in(folder.path().into(), &base_config(&config)).await;
    let started = Instant::now();
    for (name, _, _, error) in cases {
        match *error {
            "" => expect_values(client, &format!("{name}-out"), &numbered(0..5)).await,
            error => expect_reason(&gateway, name, error).await,
        }
    }

    for (operation, kind, name) in [
        ("READ", "TOPIC", "no-read-in"),
        ("WRITE", "TOPIC", "no-write-out"),
        ("READ", "GROUP", "no-group"),
    ] {
        (client.call(json!(["allow", "scram", operation, kind, name]))).await;
    }
    let mut number = 5;
    while started.elapsed() < TOKEN_LIFETIME * 3 / 2 || number < 7 {
        let records = numbered(number..number + 1);
        client.call(json!(["produce", "oauth-in", records])).await;
        number += 1;
        sleep(Duration::from_millis(300)).await;
    }
    // A login with a token that has just expired causes copies.
    let mut values = Vec::new();
    while values.len() < (5..number).len() {
        for record in crate::kafka::receive(client, "oauth-out", 1).await {
            let value: u32 = record["value"].as_str().unwrap().parse().unwrap();
            values.extend((value >= 5 && !values.contains(&value)).then_some(value));
        }
    }
    assert_eq!(values, Vec::from_iter(5..number));
    assert!(issued.load(Ordering::Relaxed) >= 2);
    for name in ["no-read", "no-write", "no-group"] {
        expect_values(client, &format!("{name}-out"), &numbered(0..5)).await;
    }
    assert!(!gateway.process.stderr().concat().contains(PASSWORD));
}
