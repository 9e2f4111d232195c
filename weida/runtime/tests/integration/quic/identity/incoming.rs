//! Tests of the sender's identity in incoming metadata.

use weida::{
    ClientTls, ClientTrust, Fingerprint, Identity, IncomingMeta, Limits, PeerIdentity, ServerTls,
    TransferMeta, Trust,
};

use crate::common::raw::RawServer;
use crate::common::{loopback, with_timeout};
use crate::quic::pubsub::fixture::Fixture;
use crate::quic::pubsub::raw::{RawPeer, frame_with_header};

async fn server_with_client_auth(identity: &Identity, trust: impl Into<ClientTrust>) -> Fixture {
    let tls = ServerTls::new(identity.clone()).require_client(trust);
    Fixture::bind(Limits::default(), tls, identity.clone(), loopback()).await
}

fn peer_key_of(meta: &IncomingMeta) -> Option<Fingerprint> {
    meta.peer.as_ref().and_then(PeerIdentity::key)
}

/// The forged header names another peer in every field that a sender controls.
#[tokio::test]
async fn identity_comes_from_the_transport_not_from_headers() {
    let fixture = Fixture::new().await;
    let puller = fixture.listener.puller("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    let victim = Identity::generate().unwrap().fingerprint().unwrap();
    let victim_text = victim.to_string(); // sha256:… is 71 bytes
    let mut forged = b"\xA4\x00\x62/p\x02\x78\x47".to_vec();
    forged.extend(victim_text.as_bytes());
    forged.extend(b"\x05\x78\x47");
    forged.extend(victim_text.as_bytes());
    forged.extend(b"\x07\x58\x20");
    forged.extend(victim.as_bytes());
    raw.send_frame(
        &[
            frame_with_header(1, b"\xA1\x00\x62/p"),
            victim_text.clone().into_bytes(),
        ]
        .concat(),
    )
    .await;
    raw.send_frame(
        &[
            frame_with_header(1, &forged),
            victim_text.clone().into_bytes(),
        ]
        .concat(),
    )
    .await;
    for _ in 0..2 {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(transfer.meta().peer, None);
        assert_eq!(transfer.meta().peer_chain, None);
        assert_eq!(
            with_timeout(transfer.collect(128)).await.unwrap(),
            victim_text.as_bytes()
        );
    }

    // Headers do not change the identity of an authenticated peer either.
    let server = Identity::generate().unwrap();
    let client = Identity::generate().unwrap();
    let fixture = server_with_client_auth(&server, ClientTrust::AnyKey).await;
    let puller = fixture.listener.puller("/p").unwrap();
    let runtime = fixture.client();
    let tls = ClientTls::new(Trust::by_address()).with_identity(client.clone());
    let pusher = runtime.pusher(tls);
    with_timeout(pusher.connect(&fixture.url("/p")))
        .await
        .unwrap();
    let spoofed = TransferMeta::default()
        .with_content_type(victim_text.as_str())
        .with_topic(victim_text.as_str());
    with_timeout(pusher.send_with(spoofed, b"x")).await.unwrap();
    let transfer = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(
        peer_key_of(transfer.meta()),
        Some(client.fingerprint().unwrap())
    );
}

#[tokio::test]
async fn producer_id_must_be_32_bytes() {
    let fixture = Fixture::new().await;
    let puller = fixture.listener.puller("/p").unwrap();
    let producer = |len: usize| {
        let mut header = b"\xA2\x00\x62/p\x07\x58".to_vec();
        header.push(u8::try_from(len).unwrap());
        header.resize(header.len() + len, 7);
        frame_with_header(1, &header)
    };
    for len in [31, 33] {
        let raw = RawPeer::dial(fixture.addr()).await;
        raw.send_frame(&producer(32)).await;
        with_timeout(puller.recv()).await.unwrap();
        raw.assert_open();
        raw.send_frame(&producer(len)).await;
        assert_eq!(
            raw.wait_for_close().await.0,
            weida::codes::PROTOCOL_VIOLATION
        );
    }
}

/// By default, frames contain no producer ID, sequence number or fingerprint.
#[tokio::test]
async fn outgoing_frames_carry_no_identity() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "").await;
    weida_testkit::wait_until(|| publisher.filter_count() == 1).await;
    publisher.publish("t", "x").unwrap();
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x01\x0A\xA3\x00\x62/p\x01\x01\x05\x61tx"
    );
    let server = RawServer::start("/jobs6");
    let runtime = fixture.client();
    let pusher = runtime
        .pusher(ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap()));
    let (connected, raw) = tokio::join!(pusher.connect(&server.url), RawPeer::accept(&server));
    connected.unwrap();
    with_timeout(pusher.send(&[9; 64])).await.unwrap();
    let frame = raw.next_frame().await;
    // A 6-byte path results in 12 bytes of framing.
    assert_eq!(frame.len(), 64 + 12);
    assert_eq!(&frame[..12], b"\x57\x01\x09\xA1\x00\x66/jobs6");
}

#[tokio::test]
async fn peer_and_chain_are_set_for_authenticated_clients() {
    let server = Identity::generate().unwrap();
    let client = Identity::generate().unwrap();
    let client_key = client.fingerprint().unwrap();
    let pinned = ClientTrust::from(Trust::pin(client_key));
    for trust in [None, Some(ClientTrust::AnyKey), Some(pinned)] {
        let fixture = match trust.clone() {
            None => Fixture::new().await,
            Some(trust) => server_with_client_auth(&server, trust).await,
        };
        let replier = fixture.listener.replier("/r").unwrap();
        let runtime = fixture.client();
        let tls = ClientTls::new(Trust::by_address()).with_identity(client.clone());
        let requester = runtime.requester(tls);
        with_timeout(requester.connect(&fixture.url("/r")))
            .await
            .unwrap();
        let serve = async {
            let request = replier.accept().await.unwrap();
            let peer_key = peer_key_of(request.meta());
            let chain = request.meta().peer_chain.clone();
            match &trust {
                None => assert_eq!((peer_key, chain), (None, None)),
                Some(_) => {
                    assert_eq!(peer_key, Some(client_key));
                    assert_eq!(chain.map(|chain| chain.certs().len()), Some(1));
                }
            }
            let reply = request.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        };
        let (reply, ()) =
            with_timeout(async { tokio::join!(requester.request(b"?"), serve) }).await;
        // The requester also gets the server's identity and chain.
        let reply = reply.unwrap();
        assert_eq!(peer_key_of(reply.meta()), Some(fixture.key));
        assert!(reply.meta().peer_chain.is_some());
    }
}

#[tokio::test]
async fn rejected_peer_is_rejected_again_after_reconnecting() {
    let server = Identity::generate().unwrap();
    let client = Identity::generate().unwrap();
    let denied = client.fingerprint().unwrap();
    let fixture = server_with_client_auth(&server, ClientTrust::AnyKey).await;
    let replier = fixture.listener.replier("/r").unwrap();
    let mut serving = tokio::task::JoinSet::new();
    serving.spawn(async move {
        while let Ok(request) = replier.accept().await {
            if peer_key_of(request.meta()) == Some(denied) {
                request.refuse(weida::ErrorCode::Rejected).await;
            } else {
                let reply = request.reply(TransferMeta::default()).await.unwrap();
                reply.finish().unwrap();
            }
        }
    });
    let request_as = async |identity: Identity| {
        let runtime = fixture.client();
        let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
        let requester = runtime.requester(tls);
        with_timeout(requester.connect(&fixture.url("/r")))
            .await
            .unwrap();
        with_timeout(requester.request(b"?")).await.map(drop)
    };
    assert!(request_as(Identity::generate().unwrap()).await.is_ok());
    for _ in 0..2 {
        let result = request_as(client.clone()).await;
        assert!(matches!(result, Err(weida::Error::Rejected)), "{result:?}");
    }
}
