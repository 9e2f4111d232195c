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
use weida_bridge::{ConnectionState, MemoryFabric, Outcome};
use weida_nats::client::{Auth, Broker, Provision, Secret, StreamOrigin};
use weida_nats::metrics::Ended;
use weida_testkit::TestCa;

use crate::with_both;
use crate::world::{
    Client, Server, Version, World, broker_of, consumes, envelope, next, push, subject, writes,
};

with_both! {
    nats_19_n12_each_login_opens_the_door_it_is_for;
    nats_8_a_new_password_counts_from_the_next_connection_on;
    nats_19_n12_certificates_are_checked_on_both_sides;
    nats_19_n12_a_credentials_file_is_good_until_it_ends;
}

pub(crate) fn password(user: &str, password: &str) -> Auth {
    Auth::Password {
        user: user.into(),
        password: text(password),
    }
}

fn text(secret: &str) -> Secret {
    Secret::Text(secret.to_owned().into())
}

fn start(broker: Broker) -> (World, weida_bridge::memory::EgressProbe) {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    (
        World::start(broker, fabric, Vec::new(), vec![writes("out")]),
        out,
    )
}

async fn opens(broker: Broker) {
    let (world, out) = start(broker);
    assert_eq!(push(&out, envelope("a", "1")).await, Outcome::Receipt);
    world.stop().await;
}

async fn is_refused(broker: Broker) {
    let (world, _out) = start(broker);
    let refused =
        |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("credentials"));
    world.reaches("out", refused).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(
        world.metrics.ended(Ended::Refused).get(),
        1,
        "and not tried again at once"
    );
    world.stop().await;
}

async fn nats_19_n12_each_login_opens_the_door_it_is_for(version: Version) {
    let with = |server: &Server, auth: Auth| Broker {
        auth,
        ..broker_of(server)
    };
    let user = KeyPair::new_user();
    let users = format!(
        "authorization {{ users: [{{ user: gw, password: pw }}, {{ nkey: {} }}] }}",
        user.public_key()
    );
    let server = Server::start_with(version, &users).await;
    opens(with(&server, password("gw", "pw"))).await;
    opens(with(&server, Auth::Nkey(text(&user.seed().unwrap())))).await;
    let other = KeyPair::new_user().seed().unwrap();
    let refused = [
        password("gw", "wrong"),
        Auth::None,
        Auth::Nkey(text(&other)),
    ];
    join_all(refused.map(|auth| is_refused(with(&server, auth)))).await;
    let server = Server::start_with(version, "authorization { token: t0ken }").await;
    opens(with(&server, Auth::Token(text("t0ken")))).await;
    is_refused(with(&server, Auth::Token(text("other")))).await;
}

/// Streams are reached over the same login, whatever it is, and with several filters where the server knows them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_18_20_a_login_is_good_for_streams_too() {
    let logins = [
        ("token: t0ken", Auth::Token(text("t0ken"))),
        ("user: gw, password: pw", password("gw", "pw")),
    ];
    for (asked, auth) in logins {
        let login = format!("authorization {{ {asked} }}");
        let server = Server::start_with(Version::Current, &login).await;
        let options = match &auth {
            Auth::Token(_) => ConnectOptions::with_token("t0ken".to_owned()),
            _ => ConnectOptions::with_user_and_password("gw".to_owned(), "pw".to_owned()),
        };
        let client = Client(options.connect(server.url()).await.unwrap());
        client.stream("ORDERS", &["orders.>"]).await;
        for name in ["a", "b", "c"] {
            client.keep(&format!("orders.{name}"), name).await;
        }
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let origin = StreamOrigin {
            provision: Provision::Ensure,
            filters: vec![subject("orders.a"), subject("orders.c")],
            ..StreamOrigin::new("ORDERS", "weida")
        };
        let broker = Broker {
            auth,
            ..broker_of(&server)
        };
        let source = consumes("in", origin);
        let world = World::start(broker, fabric, vec![source], Vec::new());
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
    let auth = Auth::Password {
        user: "gw".into(),
        password: Secret::File(file.clone()),
    };
    let (world, out) = start(Broker {
        auth,
        ..broker_of(&server)
    });
    assert_eq!(push(&out, envelope("a", "1")).await, Outcome::Receipt);
    write_secret(&file, "second");
    server.reconfigure(&login("second"));
    server.kill_and_start_again().await;
    let again = async { while push(&out, envelope("a", "2")).await != Outcome::Receipt {} };
    tokio::time::timeout(crate::world::PATIENCE, again)
        .await
        .unwrap();
    assert_eq!(world.metrics.ended(Ended::Refused).get(), 0);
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
    let mut broker = broker_of(&server);
    broker.addrs = vec![format!("tls://127.0.0.1:{}", server.port).parse().unwrap()];
    broker.tls.ca_file = Some(ca_file);
    broker.tls.cert_file = Some(cert);
    broker.tls.key_file = Some(key);
    let failed = |reach| matches!(reach, ConnectionState::Reconnecting(why) if why.contains("TLS"));
    let (world, _out) = start(broker.clone());
    world.reaches("out", failed).await;
    world.stop().await;
    // The certificate is for a name, and the address is none.
    broker.tls.server_name = Some("nats.example".into());
    opens(broker.clone()).await;
    broker.addrs = vec![format!("tls://127.0.0.1:{}", naming.port).parse().unwrap()];
    opens(broker.clone()).await;
    let other = ca.client("other").unwrap();
    let (cert, key) = other.write_to(&folder, "other").unwrap();
    (broker.tls.cert_file, broker.tls.key_file) = (Some(cert), Some(key));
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
        Broker {
            auth: Auth::Credentials(text(&file)),
            ..broker_of(&server)
        }
    };
    opens(credentials(4_000_000_000)).await;
    is_refused(credentials(1_700_000_001)).await;
}
