//! SCRAM-SHA-256 authentication and re-authentication. [MQTT5 4.12]

use aws_lc_rs::{digest, hmac, pbkdf2};
use bytes::Bytes;
use data_encoding::BASE64;
use weida_mqtt::codec::{
    Auth, AuthProperties, Connack, Packet, PacketId, ReasonCode, Utf8Bytes, Version,
};
use weida_mqtt::config::{AuthMethod, Config};
use weida_mqtt::metrics::CloseCause;

use crate::listener::common::{Client, ConnectOptions, TestServer, allow, config};

const METHOD: &str = "SCRAM-SHA-256";

fn scram_config() -> Config {
    let mut config = config();
    config.listeners[0].common.auth = vec![AuthMethod::Scram, AuthMethod::Password];
    config.acl = vec![
        allow("user:ann", &["ann"], &[]),
        allow("user:bob", &["bob"], &[]),
    ];
    config
}

/// The client side of SCRAM.
struct ScramClient {
    user: &'static str,
    password: &'static str,
    expected_server_final: String,
}

fn sign(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

impl ScramClient {
    fn new(user: &'static str, password: &'static str) -> Self {
        let expected = String::new();
        Self {
            user,
            password,
            expected_server_final: expected,
        }
    }

    fn client_first(&self) -> Bytes {
        format!("n,,n={},r=abc", self.user).into()
    }

    fn client_final(&mut self, challenge: &[u8]) -> Bytes {
        let challenge = std::str::from_utf8(challenge).unwrap();
        let field = |index: usize| challenge.split(',').nth(index).unwrap().split_at(2).1;
        let nonce = field(0);
        let salt = BASE64.decode(field(1).as_bytes()).unwrap();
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
        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("n={},r=abc,{challenge},{without_proof}", self.user);
        let client_key = sign(&salted, "Client Key");
        let stored_key = digest::digest(&digest::SHA256, &client_key);
        let mut proof = sign(stored_key.as_ref(), &auth_message);
        proof
            .iter_mut()
            .zip(&client_key)
            .for_each(|(byte, key)| *byte ^= key);
        let signature = sign(&sign(&salted, "Server Key"), &auth_message);
        self.expected_server_final = format!("v={}", BASE64.encode(&signature));
        format!("{without_proof},p={}", BASE64.encode(&proof)).into()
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

/// Expects an AUTH with `reason` and returns its data.
async fn expect_auth(client: &mut Client, reason: ReasonCode) -> Bytes {
    match client.next().await {
        Some(Packet::Auth(auth)) if auth.reason == reason => {
            assert_eq!(auth.properties.method.unwrap().as_str(), METHOD);
            auth.properties.data.unwrap()
        }
        other => panic!("expected AUTH {reason:?}, got {other:?}"),
    }
}

async fn connect(server: &TestServer, scram: &mut ScramClient) -> (Client, Connack) {
    let mut client = Client::open(server.addr, Version::V5).await;
    let mut options = ConnectOptions::v5(scram.user);
    options.connect.properties.authentication_method = Utf8Bytes::parse(METHOD).ok();
    options.connect.properties.authentication_data = Some(scram.client_first());
    client
        .send(&Packet::Connect(Box::new(options.connect)))
        .await;
    let challenge = expect_auth(&mut client, ReasonCode::ContinueAuthentication).await;
    let proof = scram.client_final(&challenge);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    match client.next().await {
        Some(Packet::Connack(connack)) => (client, *connack),
        other => panic!("expected CONNACK, got {other:?}"),
    }
}

/// An unknown user gets a challenge like any other.
#[tokio::test]
async fn scram_authenticates_client_and_server() {
    let config = scram_config();
    let server = TestServer::with_config(config).await;
    let mut ann = ScramClient::new("ann", "ann");
    let (mut client, connack) = connect(&server, &mut ann).await;
    assert_eq!(connack.reason, ReasonCode::Success);
    let properties = connack.properties;
    assert_eq!(properties.authentication_method.unwrap().as_str(), METHOD);
    assert_eq!(
        properties.authentication_data.unwrap(),
        ann.expected_server_final
    );
    let allowed = client.publish_acked("ann", b"").await;
    assert_eq!(allowed, ReasonCode::NoMatchingSubscribers);
    let denied = client.publish_acked("bob", b"").await;
    assert_eq!(denied, ReasonCode::NotAuthorized);
    for mut wrong in [
        ScramClient::new("ann", "bob"),
        ScramClient::new("cid", "cid"),
    ] {
        let (_, connack) = connect(&server, &mut wrong).await;
        assert_eq!(connack.reason, ReasonCode::BadUserNameOrPassword);
    }
    // The same password file entry also works for plain password logins.
    let plain = Client::connect(server.addr, ConnectOptions::v4("v4").login("ann", "ann")).await;
    drop(plain);
}

#[tokio::test]
async fn reauthentication_must_keep_the_principal() {
    let config = scram_config();
    let server = TestServer::with_config(config).await;
    let mut ann = ScramClient::new("ann", "ann");
    let (mut client, _) = connect(&server, &mut ann).await;
    client
        .send(&auth(ReasonCode::ReAuthenticate, ann.client_first()))
        .await;
    let challenge = expect_auth(&mut client, ReasonCode::ContinueAuthentication).await;
    assert_eq!(
        client.publish_acked("ann", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
    let proof = ann.client_final(&challenge);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    let server_final = expect_auth(&mut client, ReasonCode::Success).await;
    assert_eq!(server_final, ann.expected_server_final);

    let mut bob = ScramClient::new("bob", "bob");
    client
        .send(&auth(ReasonCode::ReAuthenticate, bob.client_first()))
        .await;
    let challenge = expect_auth(&mut client, ReasonCode::ContinueAuthentication).await;
    let proof = bob.client_final(&challenge);
    client
        .send(&auth(ReasonCode::ContinueAuthentication, proof))
        .await;
    assert_eq!(client.wait_closed().await, Some(ReasonCode::NotAuthorized));
    assert_eq!(server.metrics.closed(CloseCause::NotAuthorized).get(), 1);
}

#[tokio::test]
async fn unexpected_auth_is_a_protocol_error() {
    let config = scram_config();
    let server = TestServer::with_config(config).await;
    let reauth = auth(ReasonCode::ReAuthenticate, "n,,n=ann,r=abc".into());
    let step = auth(ReasonCode::ContinueAuthentication, Bytes::new());
    let mut plain =
        Client::connect(server.addr, ConnectOptions::v5("said").login("ann", "ann")).await;
    plain.send(&reauth).await;
    assert_eq!(plain.wait_closed().await, Some(ReasonCode::ProtocolError));
    let (mut client, _) = connect(&server, &mut ScramClient::new("ann", "ann")).await;
    client.send(&step).await;
    assert_eq!(client.wait_closed().await, Some(ReasonCode::ProtocolError));
    // Only the proof may follow the challenge.
    let mut eager = Client::open(server.addr, Version::V5).await;
    let mut options = ConnectOptions::v5("eager");
    options.connect.properties.authentication_method = Utf8Bytes::parse(METHOD).ok();
    options.connect.properties.authentication_data = Some("n,,n=ann,r=abc".into());
    eager
        .send(&Packet::Connect(Box::new(options.connect)))
        .await;
    expect_auth(&mut eager, ReasonCode::ContinueAuthentication).await;
    eager
        .send(&Packet::PubAck(weida_mqtt::codec::Ack::new(
            PacketId::new(1).unwrap(),
            ReasonCode::Success,
        )))
        .await;
    assert_eq!(eager.wait_closed().await, Some(ReasonCode::ProtocolError));
}

#[tokio::test]
async fn wrong_proofs_count_towards_the_login_throttle() {
    let server = TestServer::with_config(scram_config()).await;
    for _ in 0..5 {
        connect(&server, &mut ScramClient::new("ann", "guess")).await;
    }
    for (user, code) in [("ann", ReasonCode::Banned), ("bob", ReasonCode::Success)] {
        let (_, connack) = connect(&server, &mut ScramClient::new(user, user)).await;
        assert_eq!(connack.reason, code);
    }
}
