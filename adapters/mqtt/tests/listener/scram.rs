//! SCRAM-SHA-256 over AUTH packets: at the door, and again later. [MQTT5 4.12] [mqtt 9.3]

use bytes::Bytes;
use data_encoding::BASE64;
use ring::{digest, hmac, pbkdf2};
use weida_bridge::MemoryFabric;
use weida_bridge::auth::CredentialFile;
use weida_bridge::auth::scram::hash as scram_hash;
use weida_mqtt::codec::{
    Auth, AuthProperties, Connack, Packet, PacketId, ReasonCode, Utf8Bytes, Version,
};
use weida_mqtt::config::{AuthMethod, Config};
use weida_mqtt::metrics::Closed;

use crate::common::{Client, Options, World, allow, config};

const METHOD: &str = "SCRAM-SHA-256";

/// Users whose password is their name.
fn with_users(users: &[&str]) -> (Config, tempfile::TempDir) {
    use std::os::unix::fs::PermissionsExt;
    let line = |user: &&str| format!("{user}:{}\n", scram_hash(user).unwrap());
    let lines: String = users.iter().map(line).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("passwd");
    std::fs::write(&path, lines).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    let mut config = config();
    config.listeners[0].common.auth = vec![AuthMethod::Scram, AuthMethod::Password];
    config.credentials = vec![CredentialFile {
        file: path.into(),
        tenant: None,
    }];
    config.grants = vec![
        allow("user:ann", &["ann"], &[]),
        allow("user:bob", &["bob"], &[]),
    ];
    (config, dir)
}

/// The client's half of the method.
struct Prover {
    user: &'static str,
    password: &'static str,
    expected: String,
}

fn sign(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

impl Prover {
    fn new(user: &'static str, password: &'static str) -> Self {
        let expected = String::new();
        Self {
            user,
            password,
            expected,
        }
    }

    fn first(&self) -> Bytes {
        format!("n,,n={},r=abc", self.user).into()
    }

    fn prove(&mut self, question: &[u8]) -> Bytes {
        let question = std::str::from_utf8(question).unwrap();
        let field = |at: usize| question.split(',').nth(at).unwrap().split_at(2).1;
        let (nonce, salt) = (field(0), BASE64.decode(field(1).as_bytes()).unwrap());
        assert!(nonce.starts_with("abc") && nonce.len() > 20);
        let mut salted = [0; 32];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        let rounds = field(2).parse().unwrap();
        pbkdf2::derive(
            algorithm,
            rounds,
            &salt,
            self.password.as_bytes(),
            &mut salted,
        );
        let unproved = format!("c=biws,r={nonce}");
        let said = format!("n={},r=abc,{question},{unproved}", self.user);
        let client_key = sign(&salted, "Client Key");
        let stored_key = digest::digest(&digest::SHA256, &client_key);
        let mut proof = sign(stored_key.as_ref(), &said);
        proof
            .iter_mut()
            .zip(&client_key)
            .for_each(|(byte, key)| *byte ^= key);
        let signature = sign(&sign(&salted, "Server Key"), &said);
        self.expected = format!("v={}", BASE64.encode(&signature));
        format!("{unproved},p={}", BASE64.encode(&proof)).into()
    }
}

fn auth(reason: ReasonCode, data: Bytes) -> Packet {
    Packet::Auth(Auth {
        reason,
        properties: AuthProperties {
            method: Some(Utf8Bytes::from_static(METHOD)),
            data: Some(data),
            ..AuthProperties::default()
        },
    })
}

/// The data of an AUTH with that reason.
async fn asked(client: &mut Client, reason: ReasonCode) -> Bytes {
    match client.next().await {
        Some(Packet::Auth(auth)) if auth.reason == reason => {
            assert_eq!(auth.properties.method.unwrap().as_str(), METHOD);
            auth.properties.data.unwrap()
        }
        other => panic!("expected AUTH {reason:?}, got {other:?}"),
    }
}

async fn connect(world: &World, prover: &mut Prover) -> (Client, Connack) {
    let mut client = Client::open(world.addr, Version::V5).await;
    let mut options = Options::v5(prover.user);
    options.connect.properties.authentication_method = Utf8Bytes::parse(METHOD).ok();
    options.connect.properties.authentication_data = Some(prover.first());
    client
        .send(&Packet::Connect(Box::new(options.connect)))
        .await;
    let question = asked(&mut client, ReasonCode::ContinueAuthentication).await;
    let proof = prover.prove(&question);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    match client.next().await {
        Some(Packet::Connack(connack)) => (client, *connack),
        other => panic!("expected CONNACK, got {other:?}"),
    }
}

/// Both sides prove that they know the password, and nobody says it; who is unknown is asked like everybody.
#[tokio::test]
async fn mqtt_9_3_a_client_proves_its_password() {
    let (config, _dir) = with_users(&["ann"]);
    let world = World::start(config, MemoryFabric::new()).await;
    let mut ann = Prover::new("ann", "ann");
    let (mut client, connack) = connect(&world, &mut ann).await;
    assert_eq!(connack.reason, ReasonCode::Success);
    let properties = connack.properties;
    assert_eq!(properties.authentication_method.unwrap().as_str(), METHOD);
    assert_eq!(properties.authentication_data.unwrap(), ann.expected);
    let own = client.publish_acked("ann", b"").await;
    assert_eq!(own, ReasonCode::NoMatchingSubscribers);
    let other = client.publish_acked("bob", b"").await;
    assert_eq!(other, ReasonCode::NotAuthorized);
    for mut wrong in [Prover::new("ann", "bob"), Prover::new("bob", "bob")] {
        let (_, connack) = connect(&world, &mut wrong).await;
        assert_eq!(connack.reason, ReasonCode::BadUserNameOrPassword);
    }
    // The same line serves clients that cannot do it, where the listener lets them say it.
    let said = Client::connect(world.addr, Options::v4("v4").login("ann", "ann")).await;
    drop(said);
}

/// A live connection may prove itself again, as the same user and nobody else; messages go on meanwhile.
#[tokio::test]
async fn mqtt_9_3_proving_again_keeps_the_principal() {
    let (config, _dir) = with_users(&["ann", "bob"]);
    let world = World::start(config, MemoryFabric::new()).await;
    let mut ann = Prover::new("ann", "ann");
    let (mut client, _) = connect(&world, &mut ann).await;
    client
        .send(&auth(ReasonCode::ReAuthenticate, ann.first()))
        .await;
    let question = asked(&mut client, ReasonCode::ContinueAuthentication).await;
    assert_eq!(
        client.publish_acked("ann", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
    let proof = ann.prove(&question);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    let answer = asked(&mut client, ReasonCode::Success).await;
    assert_eq!(answer, ann.expected);

    let mut bob = Prover::new("bob", "bob");
    client
        .send(&auth(ReasonCode::ReAuthenticate, bob.first()))
        .await;
    let question = asked(&mut client, ReasonCode::ContinueAuthentication).await;
    let proof = bob.prove(&question);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    assert_eq!(client.closed().await, Some(ReasonCode::NotAuthorized));
    assert_eq!(world.metrics.closed(Closed::NotAuthorized).get(), 1);
}

/// AUTH has its place and its method; everything else ends the connection.
#[tokio::test]
async fn mqtt_3_2_an_auth_out_of_place_is_an_error() {
    let (config, _dir) = with_users(&["ann"]);
    let world = World::start(config, MemoryFabric::new()).await;
    let again = auth(ReasonCode::ReAuthenticate, "n,,n=ann,r=abc".into());
    let step = auth(ReasonCode::ContinueAuthentication, Bytes::new());
    let mut said = Client::connect(world.addr, Options::v5("said").login("ann", "ann")).await;
    said.send(&again).await;
    assert_eq!(said.closed().await, Some(ReasonCode::ProtocolError));
    let (mut client, _) = connect(&world, &mut Prover::new("ann", "ann")).await;
    client.send(&step).await;
    assert_eq!(client.closed().await, Some(ReasonCode::ProtocolError));
    // Nothing but the proof may follow the question.
    let mut eager = Client::open(world.addr, Version::V5).await;
    let mut options = Options::v5("eager");
    options.connect.properties.authentication_method = Utf8Bytes::parse(METHOD).ok();
    options.connect.properties.authentication_data = Some("n,,n=ann,r=abc".into());
    eager
        .send(&Packet::Connect(Box::new(options.connect)))
        .await;
    asked(&mut eager, ReasonCode::ContinueAuthentication).await;
    eager
        .send(&Packet::PubAck(weida_mqtt::codec::Ack::new(
            PacketId::new(1).unwrap(),
            ReasonCode::Success,
        )))
        .await;
    assert_eq!(eager.closed().await, Some(ReasonCode::ProtocolError));
}
