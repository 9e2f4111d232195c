//! Every way to log in, and what happens when the server says no. [nats 8]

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
use weida_bridge::metrics::{BROKER_CONNECTS, BROKER_DISCONNECTS};
use weida_bridge::{ConnectionState, MemoryFabric, Outcome};
use weida_testkit::TestCa;

use crate::with_both;
use crate::world::{
    Client, Server, Table, Version, World, broker_of, consumes, durable, envelope, next, push,
    writes,
};

with_both! {
    nats_19_n12_each_login_opens_the_door_it_is_for;
    nats_8_a_new_password_counts_from_the_next_connection_on;
    nats_19_n12_certificates_are_checked_on_both_sides;
    nats_19_n12_a_credentials_file_is_good_until_it_ends;
}

pub(crate) fn password(user: &str, password: &str) -> String {
    format!("username = '{user}'\npassword = '{password}'")
}

fn nkey(user: &KeyPair) -> String {
    format!("nkey_seed = '{}'", user.seed().unwrap())
}

fn start(broker: &Table) -> (World, weida_bridge::memory::EgressProbe) {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    (
        World::start(broker, fabric, Vec::new(), vec![writes("out")]),
        out,
    )
}

async fn opens(broker: Table) {
    let (world, out) = start(&broker);
    assert_eq!(push(&out, envelope("a", "1")).await, Outcome::Receipt);
    world.stop().await;
}

async fn is_refused(broker: Table) {
    let (world, _out) = start(&broker);
    let refused =
        |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("credentials"));
    world.reaches("out", refused).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(
        world.count_with(&BROKER_DISCONNECTS, &[("reason", "refused")]),
        1,
        "a rejected login is not retried immediately"
    );
    world.stop().await;
}

async fn nats_19_n12_each_login_opens_the_door_it_is_for(version: Version) {
    let with = |server: &Server, login: &str| broker_of(server).with(login);
    let user = KeyPair::new_user();
    let users = format!(
        "authorization {{ users: [{{ user: gw, password: pw }}, {{ nkey: {} }}] }}",
        user.public_key()
    );
    let server = Server::start_with(version, &users).await;
    opens(with(&server, &password("gw", "pw"))).await;
    opens(with(&server, &nkey(&user))).await;
    let refused = [
        password("gw", "wrong"),
        String::new(),
        nkey(&KeyPair::new_user()),
    ];
    join_all(refused.map(|auth| is_refused(with(&server, &auth)))).await;
    let server = Server::start_with(version, "authorization { token: t0ken }").await;
    opens(with(&server, "token = 't0ken'")).await;
    is_refused(with(&server, "token = 'other'")).await;
}

/// Streams are reached over the same login, whatever it is, and with several filters where the server knows them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_18_20_a_login_is_good_for_streams_too() {
    let logins = [
        ("token: t0ken", "token = 't0ken'".to_owned()),
        ("user: gw, password: pw", password("gw", "pw")),
    ];
    for (asked, auth) in logins {
        let login = format!("authorization {{ {asked} }}");
        let server = Server::start_with(Version::Current, &login).await;
        let options = match auth.starts_with("token") {
            true => ConnectOptions::with_token("t0ken".to_owned()),
            false => ConnectOptions::with_user_and_password("gw".to_owned(), "pw".to_owned()),
        };
        let client = Client(options.connect(server.url()).await.unwrap());
        client.stream("ORDERS", &["orders.>"]).await;
        for name in ["a", "b", "c"] {
            client.keep(&format!("orders.{name}"), name).await;
        }
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let origin = durable("ORDERS", "weida")
            .with("provision = 'ensure'")
            .with("subject = ['orders.a', 'orders.c']");
        let broker = broker_of(&server).with(&auth);
        let source = consumes("in", origin);
        let world = World::start(&broker, fabric, vec![source], Vec::new());
        let arrived = [next(&probe).await.payload, next(&probe).await.payload];
        assert_eq!(arrived, ["a", "c"]);
        client.settled("ORDERS", "weida", 0).await;
        world.stop().await;
    }
}

fn write_secret(path: &Path, secret: &str) {
    std::fs::write(path, format!("{secret}\n")).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

async fn nats_8_a_new_password_counts_from_the_next_connection_on(version: Version) {
    let login = |password: &str| format!("authorization {{ user: gw, password: {password} }}");
    let mut server = Server::start_with(version, &login("first")).await;
    let file = server.folder().join("password");
    write_secret(&file, "first");
    let keys = format!("username = 'gw'\npassword_file = {file:?}");
    let (world, out) = start(&broker_of(&server).with(&keys));
    assert_eq!(push(&out, envelope("a", "1")).await, Outcome::Receipt);
    write_secret(&file, "second");
    server.reconfigure(&login("second"));
    server.kill_and_start_again().await;
    let again = async { while push(&out, envelope("a", "2")).await != Outcome::Receipt {} };
    tokio::time::timeout(crate::world::PATIENCE, again)
        .await
        .unwrap();
    assert_eq!(
        world.count_with(&BROKER_DISCONNECTS, &[("reason", "refused")]),
        0
    );
    world.stop().await;
}

async fn nats_19_n12_certificates_are_checked_on_both_sides(version: Version) {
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
    // This one also takes the user's name from the certificate.
    let users = "authorization { users: [{ user: \"CN=gw\" }] }";
    let named = format!("{users}\n{}", tls("verify_and_map"));
    let naming = Server::start_with(version, &named).await;
    let (cert, key) = ca.client("gw").unwrap().write_to(&folder, "gw").unwrap();
    let url = |server: &Server| format!("url = 'tls://127.0.0.1:{}'", server.port);
    let broker = broker_of(&server).with(&url(&server)).with(&format!(
        "tls.ca_file = {ca_file:?}\ntls.cert_file = {cert:?}\ntls.key_file = {key:?}"
    ));
    let failed =
        |reach| matches!(reach, ConnectionState::Reconnecting(why) if why.contains("host name"));
    let (world, _out) = start(&broker);
    world.reaches("out", failed).await;
    world.stop().await;
    // The certificate is for a name, and the address is none.
    let broker = broker.with("tls.server_name = 'nats.example'");
    // A broker without routes connects through async-nats, which verifies the name itself.
    let idle = World::start(&broker, MemoryFabric::new(), Vec::new(), Vec::new());
    assert!(
        weida_testkit::eventually(|| idle.count(&BROKER_CONNECTS) == 1, crate::world::PATIENCE)
            .await
    );
    idle.stop().await;
    opens(broker.clone()).await;
    let broker = broker.with(&url(&naming));
    opens(broker.clone()).await;
    let other = ca.client("other").unwrap();
    let (cert, key) = other.write_to(&folder, "other").unwrap();
    let broker = broker.with(&format!("tls.cert_file = {cert:?}\ntls.key_file = {key:?}"));
    is_refused(broker).await;
}

/// A token that its holder's superior has signed.
fn token(signer: &KeyPair, holder: &KeyPair, claims: Value) -> String {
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

async fn nats_19_n12_a_credentials_file_is_good_until_it_ends(version: Version) {
    let (operator, account, user) = (
        KeyPair::new_operator(),
        KeyPair::new_account(),
        KeyPair::new_user(),
    );
    let of_operator = json!({ "name": "o", "nats": { "type": "operator", "version": 2 } });
    let no_limit = json!({
        "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1,
    });
    let of_account =
        json!({ "name": "a", "nats": { "type": "account", "version": 2, "limits": no_limit } });
    let config = format!(
        "operator: {}\nresolver: MEMORY\nresolver_preload: {{ {}: {} }}\njetstream: disabled",
        token(&operator, &operator, of_operator),
        account.public_key(),
        token(&operator, &account, of_account),
    );
    let server = Server::start_with(version, &config).await;
    let credentials = |exp: u64| {
        let of_user = json!({
            "name": "u", "exp": exp,
            "nats": { "type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1, "pub": {}, "sub": {} },
        });
        let file = format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            token(&account, &user, of_user),
            user.seed().unwrap(),
        );
        let path = server.folder().join(format!("{exp}.creds"));
        write_secret(&path, &file);
        broker_of(&server).with(&format!("creds_file = {path:?}"))
    };
    opens(credentials(4_000_000_000)).await;
    is_refused(credentials(1_700_000_001)).await;
}
