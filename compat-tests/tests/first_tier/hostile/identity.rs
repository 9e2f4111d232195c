//! Tests that a peer cannot forge an identity, and that a runtime's frames carry none.

use bytes::Bytes;
use weida::{
    ClientTrust, Fingerprint, Identity, IncomingTransfer, Runtime, RuntimeConfig, ServerTls, Trust,
};
use weida_core::codes;
use weida_testkit::wait_until;

use crate::common::config::TestConfig as _;
use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::raw::{
    DialOptions, HELLO, Key, RawServer, data, data_with, loopback, subscription, text,
    with_step_timeout,
};
use crate::common::hostile::test_both_runtimes_and_roles;

test_both_runtimes_and_roles! {
    producer_id_must_be_32_bytes
}

async fn producer_id_must_be_32_bytes(case: Case) {
    let producer = |len: u8| [&[0x07, 0x58, len][..], &vec![0xAB; usize::from(len)]].concat();
    for len in [31, 33, 0] {
        let mut fixture = Fixture::connect(case).await;
        let good = data_with(fixture.path(), 1, &producer(32));
        fixture.assert_delivers(&good, b"").await;
        let bad = data_with(fixture.path(), 1, &producer(len));
        fixture.raw.write_stream(&bad).await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
    // The text form of a fingerprint is rejected too.
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    let name = Key::generate().fingerprint().to_string();
    let written = [&[0x07][..], &text(&name)].concat();
    fixture
        .raw
        .write_stream(&data_with(fixture.path(), 1, &written))
        .await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

/// Both runtimes compute the fingerprint that this command prints for the certificate:
/// `openssl x509 -pubkey -noout | openssl pkey -pubin -outform der | openssl dgst -sha256`
#[test]
fn fingerprint_matches_openssl() {
    const CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBdTCCARugAwIBAgIUQD7fiQExhCOYVkW05HtRUVT8wMkwCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEdGVzdDAgFw0yNjEyMjUyMDM0MDlaGA8yMTI2MTIwMTIwMzQw
OVowDzENMAsGA1UEAwwEdGVzdDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABB8e
0VSxji3YYNfSadXEPgT+EtSrBMY8J7GdD/g77FiIVpoR95ubLHVY1Q/WVy84hh3w
bjtbCCyUK3qM22XE8uKjUzBRMB0GA1UdDgQWBBRLYdw2G7wXjzli0sS6wfkKh33m
UjAfBgNVHSMEGDAWgBRLYdw2G7wXjzli0sS6wfkKh33mUjAPBgNVHRMBAf8EBTAD
AQH/MAoGCCqGSM49BAMCA0gAMEUCIBjKWhwoC1kiPklCQq8oMBz0b11vgknMjiFt
zrARQn7WAiEAts8oJ821u5pyd3Aw746zxJZ84LJSO2dWdR96Dz9Z2PM=
-----END CERTIFICATE-----
";
    const KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgTGO2XUrPJP2ioaJy
/2V24G2uhJwCH9Y4n/mkMzxksAKhRANCAAQfHtFUsY4t2GDX0mnVxD4E/hLUqwTG
PCexnQ/4O+xYiFaaEfebmyx1WNUP1lcvOIYd8G47WwgslCt6jNtlxPLi
-----END PRIVATE KEY-----
";
    let expected = "sha256:14f2aaa405d6c13c7b26cf3919f18d939ac099eeb35da75d7b54db986b24ae39";
    let ours = Identity::from_pem(CERTIFICATE, KEY);
    assert_eq!(ours.fingerprint().unwrap().to_string(), expected);
    let released = weida_published::Identity::from_pem(CERTIFICATE, KEY);
    assert_eq!(released.fingerprint().unwrap().to_string(), expected);
}

/// Encodes a DATA frame that names `other` in every field that could hold it.
fn forged_frame(other: Fingerprint) -> Vec<u8> {
    let name = text(&other.to_string());
    let mut more = vec![0x02];
    more.extend(&name);
    more.push(0x05);
    more.extend(&name);
    more.extend([0x07, 0x58, 0x20]);
    more.extend(other.as_bytes());
    data_with("/jobs", 3, &more)
}

fn peer_key(transfer: &IncomingTransfer) -> Option<Fingerprint> {
    transfer.meta().peer.as_ref().and_then(|peer| peer.key())
}

#[tokio::test]
async fn header_fields_do_not_set_the_peer() {
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/jobs").unwrap();
    let tls = ServerTls::new(Identity::generate().unwrap()).require_client(ClientTrust::AnyKey);
    let mtls_binding = listener.bind_quic(loopback(), tls).await.unwrap();
    let identity = Identity::generate().unwrap();
    let anonymous = listener.bind_quic(loopback(), identity).await.unwrap();
    let client_key = Key::generate();
    let other = Key::generate().fingerprint();

    let dial = DialOptions {
        key: Some(client_key.clone()),
        ..DialOptions::default()
    };
    let raw = dial.dial(mtls_binding.local_addr()).await.unwrap();
    raw.exchange_hello().await;
    for bytes in [data("/jobs"), forged_frame(other)] {
        raw.write_stream(&bytes).await;
        let transfer = with_step_timeout(puller.recv()).await.unwrap();
        assert_eq!(peer_key(&transfer), Some(client_key.fingerprint()));
    }

    let raw = crate::common::hostile::raw::Raw::dial(anonymous.local_addr()).await;
    raw.write_stream(&forged_frame(other)).await;
    let transfer = with_step_timeout(puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().peer, None);
    assert_eq!(transfer.meta().topic.as_deref(), Some(&*other.to_string()));
}

#[tokio::test]
async fn client_frames_carry_no_identity() {
    let server = RawServer::bind();
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
    // Use a pinned address and a client key, so that both identities are available.
    let tls =
        weida::ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let pusher = runtime.pusher(tls.clone());
    let url = server.url("/jobs");
    assert!(url.contains("sha256:"));
    let accepting = async {
        let raw = server.accept().await.unwrap();
        raw.write_stream(HELLO).await;
        raw
    };
    let (raw, connected) = tokio::join!(accepting, pusher.connect(&url));
    connected.unwrap();
    let mut written = vec![raw.read_stream().await];
    assert_eq!(written[0], HELLO);

    let body = [0x55; 64];
    pusher.send(&body).await.unwrap();
    written.push(raw.read_stream().await);
    // Only the frame with its path, and the body: no sequence number or producer ID.
    assert_eq!(written[1], [data("/jobs"), body.to_vec()].concat());
    assert_eq!(written[1].len(), 64 + 3 + 8);

    let requester = runtime.requester(tls.clone());
    requester.connect(&url).await.unwrap();
    let requesting = requester.request(b"ping");
    let replying = async {
        let (mut reply, mut request) = raw.accept_bi().await;
        let request_frame = with_step_timeout(request.read_to_end(1024)).await.unwrap();
        reply.write_all(&[0x57, 0x01, 0x01, 0xA0]).await.unwrap();
        reply.finish().unwrap();
        request_frame
    };
    let (reply, request_frame) = tokio::join!(requesting, replying);
    reply.unwrap();
    assert_eq!(request_frame, [data("/jobs"), b"ping".to_vec()].concat());
    written.push(request_frame);

    let subscriber = runtime.subscriber(tls);
    subscriber.subscribe("a.*").await.unwrap();
    let subscribing = subscriber.connect(&url);
    with_step_timeout(subscribing).await.unwrap();
    written.push(raw.read_stream().await);
    assert_eq!(written[3], subscription(3, "/jobs", "a.*"));
    for frame in &written {
        assert!(!frame.windows(7).any(|word| word == b"sha256:"));
    }
}

#[tokio::test]
async fn server_frames_carry_no_identity() {
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let replier = listener.replier("/echo").unwrap();
    let tls = ServerTls::new(Identity::generate().unwrap()).require_client(ClientTrust::AnyKey);
    let binding = listener.bind_quic(loopback(), tls).await.unwrap();
    let dial = DialOptions {
        key: Some(Key::generate()),
        ..DialOptions::default()
    };
    let raw = dial.dial(binding.local_addr()).await.unwrap();
    raw.exchange_hello().await;

    raw.write_stream(&subscription(3, "/md", "#")).await;
    wait_until(|| publisher.subscriber_count() == 1).await;
    publisher.publish("t", Bytes::from_static(b"xy")).unwrap();
    let copy = data_with("/md", 2, &[0x01, 0x02, 0x05, 0x61, b't']);
    assert_eq!(raw.read_stream().await, [&copy[..], b"xy"].concat());

    let replying = async {
        let request = with_step_timeout(replier.accept()).await.unwrap();
        let mut reply = request.reply(weida::TransferMeta::default()).await.unwrap();
        reply.write_all(b"pong").await.unwrap();
        drop(reply.finish().unwrap());
    };
    let request = data("/echo");
    let ((), reply) = tokio::join!(replying, raw.request(&request));
    assert_eq!(reply, b"\x57\x01\x01\xA0pong");
}
