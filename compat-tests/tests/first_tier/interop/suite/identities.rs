//! Interoperability of authentication and peer identities.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn any_key_binding_reports_the_clients_key() {
    let server = Server::start_with(
        server::RuntimeConfig::for_test(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let identity = client::Identity::generate().unwrap();
    let expected = identity.fingerprint().unwrap().to_string();
    let pusher =
        client.pusher(client::ClientTls::new(client::Trust::by_address()).with_identity(identity));
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    with_timeout("send", pusher.send(b"x")).await.unwrap();
    let transfer = with_timeout("arrival", puller.recv()).await.unwrap();
    let Some(server::PeerIdentity::Key(fingerprint)) = &transfer.meta().peer else {
        panic!("no key")
    };
    assert_eq!(fingerprint.to_string(), expected);
    assert!(transfer.meta().peer_chain.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_client_is_rejected_if_a_key_is_required() {
    let server = Server::start_with(
        server::RuntimeConfig::for_test(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    assert!(
        with_timeout("the refusal", pusher.connect(&server.url("/jobs")))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_client_trust_accepts_only_that_key() {
    let known = client::Identity::generate().unwrap();
    let pin = known
        .fingerprint()
        .unwrap()
        .to_string()
        .parse::<server::Fingerprint>()
        .unwrap();
    let server = Server::start_with(
        server::RuntimeConfig::for_test(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::Trust::pin(pin)),
        loopback(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let dial = async |identity: client::Identity| {
        let pusher = client
            .pusher(client::ClientTls::new(client::Trust::by_address()).with_identity(identity));
        with_timeout("connect", pusher.connect(&server.url("/jobs"))).await
    };
    dial(known).await.unwrap();
    assert!(dial(client::Identity::generate().unwrap()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_pin_reports_the_presented_key() {
    let server = Server::start().await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let other = client::Identity::generate().unwrap().fingerprint().unwrap();
    let pusher = client.pusher(client::Trust::by_address());
    let url = format!("weida://{other}@{}/jobs", server.binding.local_addr());
    match with_timeout("connect", pusher.connect(&url)).await {
        Err(client::Error::Untrusted(presented)) => {
            assert_eq!(presented.to_string(), server.fingerprint)
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anchor_verifies_the_host_name() {
    let identity = server::Identity::generate_for(["localhost", "127.0.0.1"]).unwrap();
    let pem = identity.certificate_pem().unwrap();
    let server = Server::start_with(
        server::RuntimeConfig::for_test(),
        identity,
        |identity| identity.into(),
        "0.0.0.0:0".parse().unwrap(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    // The client must not give up on a slow IPv4 handshake to try `::1`, where nothing listens.
    let mut addresses = tokio::net::lookup_host("localhost:0").await.unwrap();
    let client = client_runtime_with(|config| {
        if addresses.next().unwrap().is_ipv4() {
            config.connect_attempt_timeout = weida_testkit::TIMEOUT;
        }
    });
    let port = server.binding.local_addr().port();
    let dial = async |host: &str| {
        let pusher = client.pusher(client::Trust::anchor(pem.clone()));
        with_timeout(
            "connect",
            pusher.connect(&format!("weida://{host}:{port}/jobs")),
        )
        .await
    };
    dial("127.0.0.1").await.unwrap();
    dial("localhost").await.unwrap();
    assert!(dial("127.0.0.2").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_carries_the_servers_identity() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    with_timeout("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let serve = async {
        replier
            .accept()
            .await
            .unwrap()
            .reply(server::TransferMeta::default())
            .await
            .unwrap()
            .finish()
            .unwrap()
    };
    let (_delivery, reply) = with_timeout("exchange", async {
        tokio::join!(serve, requester.request(b"who"))
    })
    .await;
    let reply = reply.unwrap();
    let Some(client::PeerIdentity::Key(fingerprint)) = &reply.meta().peer else {
        panic!("no key")
    };
    assert_eq!(fingerprint.to_string(), server.fingerprint);
}
