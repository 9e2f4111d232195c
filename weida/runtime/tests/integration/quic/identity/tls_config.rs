//! Tests of TLS configuration, and of changing identities and trust at runtime.

use std::time::Duration;

use weida::{
    ClientTls, ClientTrust, Error, FilesOptions, Identity, IdentityEvent, IdentitySource, Limits,
    ServerTls, Trust, TrustSource,
};

use crate::common::{loopback, with_timeout};
use crate::quic::pubsub::fixture::Fixture;

#[tokio::test]
async fn connect_without_trust_or_pin_sends_no_packet() {
    let listening = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    let addr = listening.local_addr().unwrap();
    let fixture = Fixture::new().await;
    let runtime = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    let result = with_timeout(pusher.connect(&format!("weida://{addr}/p"))).await;
    assert!(matches!(result, Err(Error::Tls(_))), "{result:?}");
    let mut packet = [0; 2048];
    let timeout = Duration::from_millis(100);
    let received = tokio::time::timeout(timeout, listening.recv(&mut packet)).await;
    assert!(received.is_err());
    // With a pinned key, the Initial packet is sent.
    let pinned_url = format!("weida://{}@{addr}/p", fixture.key);
    let connecting = pusher.connect(&pinned_url);
    tokio::select! {
        received = listening.recv(&mut packet) => assert!(received.unwrap() >= 1200),
        outcome = connecting => panic!("{outcome:?}"),
    }
}

#[tokio::test]
async fn empty_client_trust_is_rejected_at_bind() {
    let fixture = Fixture::new().await;
    let bind = async |trust: Trust| {
        let tls = ServerTls::new(fixture.identity.clone()).require_client(trust);
        fixture.listener.bind_quic(loopback(), tls).await.map(drop)
    };
    assert!(bind(Trust::pin(fixture.key)).await.is_ok());
    let result = bind(Trust::by_address()).await;
    assert!(matches!(result, Err(Error::Tls(_))), "{result:?}");
    let invalid = bind(Trust::anchor("no certificate")).await;
    assert!(matches!(invalid, Err(Error::Tls(_))), "{invalid:?}");
}

/// A new key is served without rebinding. Open connections keep the old identity, and clients that
/// pin the old key reject the new one.
#[tokio::test]
async fn key_rotation_affects_only_new_connections() {
    let old = Identity::generate().unwrap();
    let new = Identity::generate().unwrap();
    let source = IdentitySource::external(old.clone()).unwrap();
    let tls = ServerTls::new(source.clone());
    let fixture = Fixture::bind(Limits::default(), tls, old.clone(), loopback()).await;
    let _puller = fixture.listener.puller("/p").unwrap();
    let runtime = fixture.client();
    let both = Trust::pin(old.fingerprint().unwrap()).and_pin(new.fingerprint().unwrap());
    let url = format!("weida://{}/p", fixture.addr());
    let replier = fixture.listener.replier("/r").unwrap();
    let requester = runtime.requester(both.clone());
    let reply_once = async || {
        let request = replier.accept().await.unwrap();
        let reply = request.reply(weida::TransferMeta::default()).await.unwrap();
        reply.finish().unwrap();
    };
    let request_url = format!("weida://{}/r", fixture.addr());
    with_timeout(requester.connect(&request_url)).await.unwrap();
    let mut events = source.events();
    source.update(new.clone()).unwrap();
    let from = old.fingerprint().unwrap();
    let to = new.fingerprint().unwrap();
    let changed = Some(IdentityEvent::KeyChanged { from, to });
    assert_eq!(events.recv().await, changed);

    let (reply, ()) =
        with_timeout(async { tokio::join!(requester.request(b"?"), reply_once()) }).await;
    let peer = reply.unwrap().meta().peer;
    assert_eq!(peer.and_then(|peer| peer.key()), Some(from));

    // A new runtime has no open connection to compare the key with.
    let fresh = fixture.client();
    let pins_both = fresh.pusher(both);
    with_timeout(pins_both.connect(&url)).await.unwrap();
    let pins_old = fixture.client();
    let pins_old = pins_old.pusher(Trust::pin(from));
    let result = with_timeout(pins_old.connect(&url)).await;
    assert!(
        matches!(result, Err(Error::Untrusted(key)) if key == to),
        "{result:?}"
    );
}

#[tokio::test]
async fn replaced_key_files_are_served_without_rebinding() {
    let dir = tempfile::tempdir().unwrap();
    let started = std::time::SystemTime::now();
    // Set the modification time explicitly, since the file system's clock may be coarse.
    let write = |name: &str, pem: String, second: u64| {
        let path = dir.path().join(name);
        let temp_path = dir.path().join("made");
        std::fs::write(&temp_path, pem).unwrap();
        let file = std::fs::File::options()
            .write(true)
            .open(&temp_path)
            .unwrap();
        file.set_modified(started + Duration::from_secs(second))
            .unwrap();
        std::fs::rename(temp_path, path).unwrap();
    };
    let write_both = |identity: &Identity, second: u64| {
        // Write the certificate first; a mismatched pair is never served.
        write("cert.pem", identity.certificate_pem().unwrap(), second);
        write("key.pem", identity.to_pem().unwrap(), second);
    };
    let old = Identity::generate().unwrap();
    let new = Identity::generate().unwrap();
    write_both(&old, 0);
    let options = FilesOptions {
        poll: Duration::ZERO,
        ..FilesOptions::default()
    };
    let source = IdentitySource::files(dir.path(), options).unwrap();
    let tls = ServerTls::new(source.clone());
    let fixture = Fixture::bind(Limits::default(), tls, old.clone(), loopback()).await;
    let _puller = fixture.listener.puller("/p").unwrap();
    let url = format!("weida://{}/p", fixture.addr());
    let from = old.fingerprint().unwrap();
    let to = new.fingerprint().unwrap();
    let existing = fixture.client();
    let existing = existing.pusher(Trust::pin(from));
    with_timeout(existing.connect(&url)).await.unwrap();

    write_both(&new, 5);
    let pins_new = fixture.client();
    let pins_new = pins_new.pusher(Trust::pin(to));
    with_timeout(pins_new.connect(&url)).await.unwrap();
    let late = fixture.client();
    let late = late.pusher(Trust::pin(from));
    let result = with_timeout(late.connect(&url)).await;
    assert!(
        matches!(result, Err(Error::Untrusted(key)) if key == to),
        "{result:?}"
    );
    // Open connections are not affected.
    with_timeout(existing.send(b"still")).await.unwrap();
    assert_eq!(existing.peer_count(), 1);

    // A key that does not match the certificate is ignored.
    let other = Identity::generate().unwrap();
    write("key.pem", other.to_pem().unwrap(), 10);
    let after = fixture.client();
    let after = after.pusher(Trust::pin(to));
    with_timeout(after.connect(&url)).await.unwrap();
}

#[tokio::test]
async fn revoked_trust_rejects_new_connections() {
    let server = Identity::generate().unwrap();
    let client = Identity::generate().unwrap();
    let trust = TrustSource::external(Trust::pin(client.fingerprint().unwrap()));
    let tls = ServerTls::new(server.clone()).require_client(ClientTrust::Trusted(trust.clone()));
    let fixture = Fixture::bind(Limits::default(), tls, server, loopback()).await;
    let _puller = fixture.listener.puller("/p").unwrap();
    let runtime = fixture.client();
    let tls = ClientTls::new(Trust::by_address()).with_identity(client);
    let dial = async || {
        let pusher = runtime.pusher(tls.clone());
        with_timeout(pusher.connect(&fixture.url("/p"))).await
    };
    dial().await.unwrap();
    trust.update(Trust::pin(fixture.key));
    let another_path = runtime.pusher(tls.clone());
    let result = with_timeout(another_path.connect(&fixture.url("/q"))).await;
    assert!(matches!(result, Err(Error::Tls(_))), "{result:?}");
}
