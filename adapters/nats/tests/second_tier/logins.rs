//! Tests of all authentication methods, and of rejected logins.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use async_nats::ConnectOptions;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use nkeys::KeyPair;
use serde_json::{Value, json};
use weida_engine::metrics::{BROKER_CONNECTS, BROKER_DISCONNECTS};
use weida_engine::{MemoryRouteTable, Outcome};
use weida_testkit::{TestCa, eventually};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, broker_config, durable, envelope, next,
    push, stream_source, subject_sink,
};
use crate::with_both;

with_both! {
    password_nkey_and_token_logins_work;
    certificates_are_verified_on_both_sides;
    credentials_file_works_until_its_jwt_expires;
}

pub(crate) fn password(user: &str, password: &str) -> String {
    format!("username = '{user}'\npassword = '{password}'")
}

fn nkey(user: &KeyPair) -> String {
    format!("nkey_seed = '{}'", user.seed().unwrap())
}

fn start(broker: &Table) -> (Fixture, weida_engine::adapter::memory::EgressProbe) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    (
        Fixture::start(broker, route_table, Vec::new(), vec![subject_sink("out")]),
        out,
    )
}

async fn assert_connects(broker: Table) {
    let (fixture, out) = start(&broker);
    assert_eq!(push(&out, envelope("a", "1")).await, Outcome::Receipt);
    fixture.stop().await;
}

async fn assert_rejected(broker: Table) {
    let (fixture, _out) = start(&broker);
    fixture.wait_failed("out", "credentials").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(
        fixture.count_with(&BROKER_DISCONNECTS, &[("reason", "refused")]),
        1,
        "a rejected login is not retried immediately"
    );
    fixture.stop().await;
}

async fn password_nkey_and_token_logins_work(version: Version) {
    let with = |server: &Server, login: &str| broker_config(server).with(login);
    let user = KeyPair::new_user();
    let users = format!(
        "authorization {{ users: [{{ user: gw, password: pw }}, {{ nkey: {} }}] }}",
        user.public_key()
    );
    let server = Server::start_with(version, &users).await;
    assert_connects(with(&server, &password("gw", "pw"))).await;
    assert_connects(with(&server, &nkey(&user))).await;
    let refused = [
        password("gw", "wrong"),
        String::new(),
        nkey(&KeyPair::new_user()),
    ];
    join_all(refused.map(|auth| assert_rejected(with(&server, &auth)))).await;
    let server = Server::start_with(version, "authorization { token: t0ken }").await;
    assert_connects(with(&server, "token = 't0ken'")).await;
    assert_rejected(with(&server, "token = 'other'")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_work_for_jetstream() {
    let logins = [
        ("token: t0ken", "token = 't0ken'".to_owned()),
        ("user: gw, password: pw", password("gw", "pw")),
    ];
    for (rule, auth) in logins {
        let login = format!("authorization {{ {rule} }}");
        let server = Server::start_with(Version::Current, &login).await;
        let options = if auth.starts_with("token") {
            ConnectOptions::with_token("t0ken".to_owned())
        } else {
            ConnectOptions::with_user_and_password("gw".to_owned(), "pw".to_owned())
        };
        let client = TestClient(options.connect(server.url()).await.unwrap());
        client.create_stream("ORDERS", &["orders.>"]).await;
        for name in ["a", "b", "c"] {
            client.stream_publish(&format!("orders.{name}"), name).await;
        }
        let from = durable("ORDERS", "weida")
            .with("provision = 'ensure'")
            .with("subject = ['orders.a', 'orders.c']");
        let broker = broker_config(&server).with(&auth);
        let source = stream_source("in", from);
        let (fixture, probe) = Fixture::with_source(&broker, source);
        let arrived = [next(&probe).await.payload, next(&probe).await.payload];
        assert_eq!(arrived, ["a", "c"]);
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        fixture.stop().await;
    }
}

fn write_secret(path: &Path, secret: &str) {
    std::fs::write(path, format!("{secret}\n")).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

async fn certificates_are_verified_on_both_sides(version: Version) {
    let ca = TestCa::new().unwrap();
    let folder = tempfile::tempdir().unwrap().keep();
    let ca_file = ca.write_to(&folder).unwrap();
    let (cert, key) = ca
        .server(&["nats.example"])
        .unwrap()
        .write_to(&folder, "server")
        .unwrap();
    let tls = |check: &str| {
        format!(
            "tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca_file:?}, {check}: true }}"
        )
    };
    let server = Server::start_with(version, &tls("verify")).await;
    // This server also takes the user name from the client certificate.
    let users = "authorization { users: [{ user: \"CN=gw\" }] }";
    let named = format!("{users}\n{}", tls("verify_and_map"));
    let mapping_server = Server::start_with(version, &named).await;
    let (cert, key) = ca.client("gw").unwrap().write_to(&folder, "gw").unwrap();
    let url = |server: &Server| format!("url = 'tls://127.0.0.1:{}'", server.port);
    let broker = broker_config(&server).with(&url(&server)).with(&format!(
        "tls.ca_file = {ca_file:?}\ntls.cert_file = {cert:?}\ntls.key_file = {key:?}"
    ));
    let (fixture, _out) = start(&broker);
    fixture.wait_reconnecting("out", "host name").await;
    fixture.stop().await;
    // The certificate is issued for a host name, but the URL has an IP address.
    let broker = broker.with("tls.server_name = 'nats.example'");
    // A broker without routes connects through async-nats, which verifies the name itself.
    let idle = Fixture::start(&broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    assert!(eventually(|| idle.count(&BROKER_CONNECTS) == 1, TIMEOUT).await);
    idle.stop().await;
    assert_connects(broker.clone()).await;
    let broker = broker.with(&url(&mapping_server));
    assert_connects(broker.clone()).await;
    let other = ca.client("other").unwrap();
    let (cert, key) = other.write_to(&folder, "other").unwrap();
    let broker = broker.with(&format!("tls.cert_file = {cert:?}\ntls.key_file = {key:?}"));
    assert_rejected(broker).await;
}

/// Returns a JWT for `holder`, signed by `signer`.
fn sign_jwt(signer: &KeyPair, holder: &KeyPair, claims: Value) -> String {
    let mut all =
        json!({ "iat": 1_700_000_000, "iss": signer.public_key(), "sub": holder.public_key() });
    all.as_object_mut()
        .unwrap()
        .extend(claims.as_object().unwrap().clone());
    let part = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
    let signed = format!(
        "{}.{}",
        part(&json!({ "typ": "JWT", "alg": "ed25519-nkey" })),
        part(&all)
    );
    let signature = signer.sign(signed.as_bytes()).unwrap();
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

async fn credentials_file_works_until_its_jwt_expires(version: Version) {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let operator_claims = json!({ "name": "o", "nats": { "type": "operator", "version": 2 } });
    let no_limit = json!({
        "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1,
        "wildcards": true, "conn": -1, "leaf": -1,
    });
    let account_claims =
        json!({ "name": "a", "nats": { "type": "account", "version": 2, "limits": no_limit } });
    let config = format!(
        "operator: {}\nresolver: MEMORY\nresolver_preload: {{ {}: {} }}\njetstream: disabled",
        sign_jwt(&operator, &operator, operator_claims),
        account.public_key(),
        sign_jwt(&operator, &account, account_claims),
    );
    let server = Server::start_with(version, &config).await;
    let credentials = |exp: u64| {
        let user_claims = json!({
            "name": "u", "exp": exp,
            "nats": {
                "type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1,
                "pub": {}, "sub": {},
            },
        });
        let file = format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            sign_jwt(&account, &user, user_claims),
            user.seed().unwrap(),
        );
        let path = server.dir().join(format!("{exp}.creds"));
        write_secret(&path, file.trim_end());
        broker_config(&server).with(&format!("creds_file = {path:?}"))
    };
    assert_connects(credentials(4_000_000_000)).await;
    // A broker without routes connects like a route from a stream.
    let broker = credentials(4_000_000_000);
    let idle = Fixture::start(&broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    let has_connected = || idle.count(&BROKER_CONNECTS) > 0;
    assert!(eventually(has_connected, TIMEOUT).await);
    idle.stop().await;
    assert_rejected(credentials(1_700_000_001)).await;
}
