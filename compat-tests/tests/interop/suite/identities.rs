//! Who is admitted, and under which name. `[wire 30]`

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_12_an_any_key_binding_names_the_proved_key() {
    let server = Server::with(
        server::RuntimeConfig::default(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let identity = client::Identity::generate().unwrap();
    let proved = identity.fingerprint().unwrap().to_string();
    let pusher =
        client.pusher(client::ClientTls::new(client::Trust::by_address()).with_identity(identity));
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    soon("send", pusher.send(b"x")).await.unwrap();
    let transfer = soon("arrival", puller.recv()).await.unwrap();
    let Some(server::PeerIdentity::Key(fingerprint)) = &transfer.meta().peer else {
        panic!("no key")
    };
    assert_eq!(fingerprint.to_string(), proved);
    assert!(transfer.meta().peer_chain.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_12_an_anonymous_client_is_refused_where_keys_are_required() {
    let server = Server::with(
        server::RuntimeConfig::default(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(client::Trust::by_address());
    assert!(
        soon("the refusal", pusher.connect(&server.url("/jobs")))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_12_a_trusted_pin_admits_its_key_alone() {
    let known = client::Identity::generate().unwrap();
    let pin = known
        .fingerprint()
        .unwrap()
        .to_string()
        .parse::<server::Fingerprint>()
        .unwrap();
    let server = Server::with(
        server::RuntimeConfig::default(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::Trust::pin(pin)),
        loopback(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let dial = async |identity: client::Identity| {
        let pusher = client
            .pusher(client::ClientTls::new(client::Trust::by_address()).with_identity(identity));
        soon("connect", pusher.connect(&server.url("/jobs"))).await
    };
    dial(known).await.unwrap();
    assert!(dial(client::Identity::generate().unwrap()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_13_a_wrong_pin_is_untrusted_with_the_presented_key() {
    let server = Server::start().await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let other = client::Identity::generate().unwrap().fingerprint().unwrap();
    let pusher = client.pusher(client::Trust::by_address());
    let url = format!("weida://{other}@{}/jobs", server.binding.local_addr());
    match soon("connect", pusher.connect(&url)).await {
        Err(client::Error::Untrusted(presented)) => {
            assert_eq!(presented.to_string(), server.fingerprint)
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_anchor_accepts_its_name_and_no_other() {
    let identity = server::Identity::generate_for(["localhost", "127.0.0.1"]).unwrap();
    let pem = identity.certificate_pem().unwrap();
    let server = Server::with(
        server::RuntimeConfig::default(),
        identity,
        |identity| identity.into(),
        "0.0.0.0:0".parse().unwrap(),
    )
    .await;
    let _puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let port = server.binding.local_addr().port();
    let dial = async |host: &str| {
        let pusher = client.pusher(client::Trust::anchor(pem.clone()));
        soon(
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
async fn a_reply_names_the_server() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = dialler();
    let requester = client.requester(client::Trust::by_address());
    soon("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let answer = async {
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
    let (_delivery, reply) = soon("exchange", async {
        tokio::join!(answer, requester.request(b"who"))
    })
    .await;
    let reply = reply.unwrap();
    let Some(client::PeerIdentity::Key(fingerprint)) = &reply.meta().peer else {
        panic!("no key")
    };
    assert_eq!(fingerprint.to_string(), server.fingerprint);
}
