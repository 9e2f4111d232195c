//! Tests for TLS authentication with real handshakes on loopback.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use sha2::Digest;

use super::*;

struct Server {
    endpoint: quinn::Endpoint,
    addr: SocketAddr,
}

/// The key and certificate chain that one side received.
type PeerInfo = (Option<Fingerprint>, Option<PeerChain>);

impl Server {
    fn bind(tls: &ServerTls) -> Result<Self> {
        let config = quinn::ServerConfig::with_crypto(server_crypto(tls)?.config);
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let endpoint = quinn::Endpoint::server(config, local)?;
        let addr = endpoint.local_addr()?;
        Ok(Self { endpoint, addr })
    }

    /// Connects to this server and returns the handshake result of the client and of the server.
    async fn handshake(
        &self,
        params: DialTlsParams<'_>,
        host: &str,
    ) -> (Result<PeerInfo>, Result<PeerInfo>) {
        let connected = self.connect(params, host).await;
        (
            connected.client.map(|result| result.1),
            connected.server.map(|result| result.1),
        )
    }

    async fn connect(&self, params: DialTlsParams<'_>, host: &str) -> Connected {
        let crypto = match client_crypto(params) {
            Ok(crypto) => crypto,
            Err(error) => {
                return Connected {
                    client: Err(error),
                    server: Err(Error::NotConnected),
                };
            }
        };
        let client = async {
            let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let endpoint = quinn::Endpoint::client(local)?;
            let config = quinn::ClientConfig::new(crypto.config.clone());
            let name = server_name(host)?;
            let failed = |error: quinn::ConnectionError| {
                crypto
                    .failure(&error)
                    .unwrap_or_else(|| Error::Runtime(error.to_string()))
            };
            let connecting = endpoint.connect_with(config, self.addr, name).unwrap();
            let connection = connecting.await.map_err(failed)?;
            // A server rejects a client certificate only after the client's handshake has
            // completed.
            let mut greeting = connection.accept_uni().await.map_err(failed)?;
            greeting.read_to_end(8).await.unwrap();
            let peer_seen = peer_info(&connection);
            Ok(((endpoint, connection), peer_seen))
        };
        let server = async {
            let incoming = self.endpoint.accept().await.unwrap();
            let failed = |error| handshake_failure(&error).unwrap_or(Error::NotConnected);
            let connection = incoming.await.map_err(failed)?;
            let mut greeting = connection.open_uni().await.unwrap();
            greeting.write_all(b"hi").await.unwrap();
            greeting.finish().unwrap();
            let peer_seen = peer_info(&connection);
            Ok((connection, peer_seen))
        };
        let within = weida_testkit::TIMEOUT;
        let (client, server) = tokio::time::timeout(within, async { tokio::join!(client, server) })
            .await
            .expect("handshake timed out");
        Connected { client, server }
    }
}

/// Both ends of a connection and the peer that each authenticated.
struct Connected {
    client: Result<((quinn::Endpoint, quinn::Connection), PeerInfo)>,
    server: Result<(quinn::Connection, PeerInfo)>,
}

/// Returns the peer's key and chain.
fn peer_info(connection: &quinn::Connection) -> PeerInfo {
    let (peer, chain) = authenticated_peer(connection);
    (
        peer.map(|peer| peer.key().expect("a TLS peer has a key")),
        chain,
    )
}

fn params_for(tls: &ClientTls) -> DialTlsParams<'_> {
    DialTlsParams {
        tls,
        address_key: None,
        previous_key: None,
    }
}

/// Returns the expected key of an authenticated peer.
fn some_key(fingerprint: Fingerprint) -> Option<Fingerprint> {
    Some(fingerprint)
}

/// A certificate authority for tests.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Self {
            issuer: Issuer::new(params, key),
            pem,
        }
    }

    /// Issues an identity for `key` and `names`.
    fn sign(&self, key: &KeyPair, names: &[&str]) -> Identity {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let params = CertificateParams::new(names).unwrap();
        let cert = params.signed_by(key, &self.issuer).unwrap();
        Identity::from_pem(cert.pem(), key.serialize_pem())
    }
}

#[tokio::test]
async fn each_side_sees_the_others_key() {
    let alice = Identity::generate().unwrap();
    let bob = Identity::generate().unwrap();
    let tls = ServerTls::new(alice.clone()).require_client(Trust::pin(bob.fingerprint().unwrap()));
    let server = Server::bind(&tls).unwrap();
    let dial = ClientTls::new(Trust::pin(alice.fingerprint().unwrap())).with_identity(bob.clone());
    let (client, server) = server.handshake(params_for(&dial), "localhost").await;
    assert_eq!(client.unwrap().0, some_key(alice.fingerprint().unwrap()));
    assert_eq!(server.unwrap().0, some_key(bob.fingerprint().unwrap()));
}

#[tokio::test]
async fn client_is_anonymous_if_no_certificate_is_requested() {
    let alice = Identity::generate().unwrap();
    let server = Server::bind(&alice.clone().into()).unwrap();
    // The client has an identity, but the server does not request it.
    let dial = ClientTls::new(Trust::pin(alice.fingerprint().unwrap()))
        .with_identity(Identity::generate().unwrap());
    let (client, server) = server.handshake(params_for(&dial), "localhost").await;
    assert!(client.is_ok());
    assert_eq!(server.unwrap(), (None, None));
}

#[tokio::test]
async fn peer_identity_is_determined_by_the_key() {
    let alice = Identity::generate().unwrap();
    let server =
        Server::bind(&ServerTls::new(alice.clone()).require_client(ClientTrust::AnyKey)).unwrap();
    let trust = Trust::pin(alice.fingerprint().unwrap());
    let bob = ClientTls::new(trust.clone()).with_identity(Identity::generate().unwrap());
    let eve = ClientTls::new(trust).with_identity(Identity::generate().unwrap());
    let mut peer_seen = Vec::new();
    for dial in [&bob, &bob, &eve] {
        let (_, server) = server.handshake(params_for(dial), "localhost").await;
        peer_seen.push(server.unwrap().0.unwrap());
    }
    assert_eq!(peer_seen[0], peer_seen[1]);
    assert_ne!(peer_seen[0], peer_seen[2]);
}

/// Combines one identity's certificate with another's signing key, which the handshake must reject.
fn stolen_certificate(victim: &Identity, thief: &Identity) -> Arc<CertifiedKey> {
    let victim = victim.load().unwrap().certified;
    let thief = thief.load().unwrap().certified;
    Arc::new(CertifiedKey::new(victim.cert.clone(), thief.key.clone()))
}

#[tokio::test]
async fn server_rejects_a_certificate_without_its_private_key() {
    let ca = Authority::new();
    let victim = ca.sign(&KeyPair::generate().unwrap(), &["localhost"]);
    let thief = Identity::generate().unwrap();
    let alice = Identity::generate().unwrap();
    let pinned = Trust::pin(alice.fingerprint().unwrap());
    for trust in [
        ClientTrust::from(Trust::pin(victim.fingerprint().unwrap())),
        Trust::anchor(ca.pem.clone()).into(),
        ClientTrust::AnyKey,
    ] {
        let tls = ServerTls::new(alice.clone()).require_client(trust);
        let server = Server::bind(&tls).unwrap();
        let honest = ClientTls::new(pinned.clone()).with_identity(victim.clone());
        let (_, accepted) = server.handshake(params_for(&honest), "localhost").await;
        assert_eq!(accepted.unwrap().0, some_key(victim.fingerprint().unwrap()));

        let source = IdentitySource::external(victim.clone()).unwrap();
        source.set_certified_key_for_test(stolen_certificate(&victim, &thief));
        let dial = ClientTls::new(pinned.clone()).with_identity(source);
        let (client, accepted) = server.handshake(params_for(&dial), "localhost").await;
        assert!(matches!(accepted, Err(Error::Tls(_))), "{accepted:?}");
        assert!(matches!(client, Err(Error::Tls(_))), "{client:?}");
    }
}

#[tokio::test]
async fn client_rejects_a_certificate_without_its_private_key() {
    let ca = Authority::new();
    let victim = ca.sign(&KeyPair::generate().unwrap(), &["localhost"]);
    let victim_key = victim.fingerprint().unwrap();
    let source = IdentitySource::external(victim.clone()).unwrap();
    let server = Server::bind(&source.clone().into()).unwrap();
    let by_address = ClientTls::from(Trust::by_address());
    let by_pin = ClientTls::from(Trust::pin(victim_key));
    let by_anchor = ClientTls::from(Trust::anchor(ca.pem.clone()));
    let with_address_key = DialTlsParams {
        address_key: Some(victim_key),
        ..params_for(&by_address)
    };
    for params in [
        with_address_key,
        params_for(&by_pin),
        params_for(&by_anchor),
    ] {
        let (client, _) = server.handshake(params, "localhost").await;
        assert_eq!(client.unwrap().0, some_key(victim_key));
    }
    source.set_certified_key_for_test(stolen_certificate(&victim, &Identity::generate().unwrap()));
    for params in [
        with_address_key,
        params_for(&by_pin),
        params_for(&by_anchor),
    ] {
        let (client, server) = server.handshake(params, "localhost").await;
        // The error is not `Untrusted`: the key is trusted, but the signature is invalid.
        assert!(matches!(client, Err(Error::Tls(_))), "{client:?}");
        assert!(server.is_err());
    }
}

#[tokio::test]
async fn key_rotation_affects_only_new_connections() {
    let alice = Identity::generate().unwrap();
    let bob = Identity::generate().unwrap();
    let alice_key = alice.fingerprint().unwrap();
    let bob_key = bob.fingerprint().unwrap();
    let source = IdentitySource::external(alice).unwrap();
    let server = Server::bind(&source.clone().into()).unwrap();
    let dial = ClientTls::from(Trust::pin(alice_key).and_pin(bob_key));
    let connected = server.connect(params_for(&dial), "localhost").await;
    let ((_endpoint, connection), peer_seen) = connected.client.unwrap();
    assert_eq!(peer_seen.0, some_key(alice_key));

    source.update(bob).unwrap();
    assert_eq!(peer_info(&connection).0, some_key(alice_key));
    // The new key is served without rebinding.
    let (client, _) = server.handshake(params_for(&dial), "localhost").await;
    assert_eq!(client.unwrap().0, some_key(bob_key));
}

#[tokio::test]
async fn ca_verified_peer_is_identified_by_its_own_key() {
    let ca = Authority::new();
    let alice = ca.sign(&KeyPair::generate().unwrap(), &["localhost"]);
    let server = Server::bind(&alice.clone().into()).unwrap();
    let dial = ClientTls::from(Trust::anchor(ca.pem));
    let (client, _) = server.handshake(params_for(&dial), "localhost").await;
    assert_eq!(client.unwrap().0, some_key(alice.fingerprint().unwrap()));
}

#[tokio::test]
async fn revoked_client_cannot_resume_a_session() {
    let alice = Identity::generate().unwrap();
    let bob = Identity::generate().unwrap();
    let trust = TrustSource::external(Trust::pin(bob.fingerprint().unwrap()));
    let tls = ServerTls::new(alice.clone()).require_client(trust.clone());
    let server = Server::bind(&tls).unwrap();
    let dial = ClientTls::new(Trust::pin(alice.fingerprint().unwrap())).with_identity(bob);

    // Use one client configuration for both handshakes, so that any session ticket would be reused.
    let crypto = client_crypto(params_for(&dial)).unwrap();
    let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let connecting = || {
        let config = quinn::ClientConfig::new(crypto.config.clone());
        endpoint.connect_with(config, server.addr, "localhost")
    };
    let accept = async || server.endpoint.accept().await.unwrap().await;
    let (client, accepted) = tokio::join!(connecting().unwrap(), accept());
    let client = client.unwrap();
    let _accepted = accepted.unwrap();
    assert!(client.peer_identity().is_some());

    trust.update(Trust::pin(Fingerprint::from_bytes([0; 32])));
    let again = connecting().unwrap();
    let again = again
        .into_0rtt()
        .err()
        .expect("no early data without a ticket");
    let (_, accepted) = tokio::join!(again, accept());
    assert!(matches!(
        handshake_failure(&accepted.err().unwrap()),
        Some(Error::Tls(_))
    ));
}

#[tokio::test]
async fn reconnect_rejects_a_different_key_even_if_trusted() {
    let alice = Identity::generate().unwrap();
    let bob = Identity::generate().unwrap();
    let alice_key = alice.fingerprint().unwrap();
    let bob_key = bob.fingerprint().unwrap();
    let source = IdentitySource::external(alice).unwrap();
    let server = Server::bind(&source.clone().into()).unwrap();
    let dial = ClientTls::from(Trust::pin(alice_key).and_pin(bob_key));
    let redial = DialTlsParams {
        previous_key: Some(alice_key),
        ..params_for(&dial)
    };
    assert!(server.handshake(redial, "localhost").await.0.is_ok());

    let mut events = source.events();
    source.update(bob).unwrap();
    let from = alice_key;
    let to = bob_key;
    assert_eq!(
        events.recv().await,
        Some(crate::IdentityEvent::KeyChanged { from, to })
    );
    let (client, _) = server.handshake(redial, "localhost").await;
    assert!(
        matches!(client, Err(Error::Untrusted(fp)) if fp == bob_key),
        "{client:?}"
    );
}

#[tokio::test]
async fn renewed_certificate_keeps_the_fingerprint() {
    let ca = Authority::new();
    let key_pair = KeyPair::generate().unwrap();
    let old = ca.sign(&key_pair, &["a.example"]);
    let new = ca.sign(&key_pair, &["b.example"]);
    assert_ne!(
        old.certificate_pem().unwrap(),
        new.certificate_pem().unwrap()
    );
    let fingerprint = old.fingerprint().unwrap();
    assert_eq!(fingerprint, new.fingerprint().unwrap());
    // The fingerprint is the digest of the complete SubjectPublicKeyInfo.
    let material = old.load().unwrap();
    let spki = material.certified.key.public_key().unwrap();
    assert_eq!(
        fingerprint.as_bytes(),
        &<[u8; 32]>::from(sha2::Sha256::digest(spki.as_ref()))
    );

    let source = IdentitySource::external(old).unwrap();
    let mut events = source.events();
    source.update(new.clone()).unwrap();
    assert_eq!(
        events.recv().await,
        Some(crate::IdentityEvent::Renewed { fingerprint })
    );
    source.update(new).unwrap();
    assert_eq!(
        events.recv().await,
        Some(crate::IdentityEvent::Loaded { fingerprint })
    );
}

#[tokio::test]
async fn server_must_be_pinned_or_certified_for_the_host() {
    let ca = Authority::new();
    let sign = |name| ca.sign(&KeyPair::generate().unwrap(), &[name]);
    let right = sign("localhost");
    let wrong = sign("elsewhere");
    let ip = sign("127.0.0.1");
    let self_signed = Identity::generate_for(["localhost"]).unwrap();
    let self_anchor = Trust::anchor(self_signed.certificate_pem().unwrap());
    let pin = |identity: &Identity| Trust::pin(identity.fingerprint().unwrap());
    let anchor = || Trust::anchor(ca.pem.clone());
    for (server, host, trust, accepted) in [
        (&right, "localhost", anchor(), true),
        (&right, "127.0.0.1", anchor(), false),
        (&ip, "127.0.0.1", anchor(), true),
        (&wrong, "localhost", anchor(), false),
        // Pins ignore the name, and either a pin or an anchor suffices.
        (&wrong, "localhost", pin(&wrong), true),
        (
            &wrong,
            "localhost",
            anchor().and_pin(wrong.fingerprint().unwrap()),
            true,
        ),
        (
            &right,
            "localhost",
            anchor().and_pin(wrong.fingerprint().unwrap()),
            true,
        ),
        (&right, "localhost", pin(&wrong), false),
        (&self_signed, "localhost", anchor(), false),
        // A generated certificate can be its own anchor.
        (&self_signed, "localhost", self_anchor, true),
    ] {
        let dial = ClientTls::from(trust);
        let bound = Server::bind(&server.clone().into()).unwrap();
        let (client, _) = bound.handshake(params_for(&dial), host).await;
        let presented = server.fingerprint().unwrap();
        match client {
            Ok((peer, _)) => assert!(accepted && peer == some_key(presented), "{host} {dial:?}"),
            Err(Error::Untrusted(fp)) => assert!(!accepted && fp == presented, "{host} {dial:?}"),
            Err(other) => panic!("{other} for {host} {dial:?}"),
        }
    }
}

#[tokio::test]
async fn address_fingerprint_overrides_pins_and_anchors() {
    let ca = Authority::new();
    let alice = ca.sign(&KeyPair::generate().unwrap(), &["localhost"]);
    let alice_key = alice.fingerprint().unwrap();
    let server = Server::bind(&alice.into()).unwrap();
    let dial = ClientTls::from(Trust::anchor(ca.pem).and_pin(alice_key));
    assert!(
        server
            .handshake(params_for(&dial), "localhost")
            .await
            .0
            .is_ok()
    );
    let with_address_key = |fp| DialTlsParams {
        address_key: Some(fp),
        ..params_for(&dial)
    };
    assert!(
        server
            .handshake(with_address_key(alice_key), "localhost")
            .await
            .0
            .is_ok()
    );
    let other = Fingerprint::from_bytes([1; 32]);
    let (client, _) = server.handshake(with_address_key(other), "localhost").await;
    assert!(
        matches!(client, Err(Error::Untrusted(fp)) if fp == alice_key),
        "{client:?}"
    );
}

#[test]
fn empty_trust_without_an_address_key_fails_before_connecting() {
    let dial = ClientTls::from(Trust::by_address());
    let with_address_key = DialTlsParams {
        address_key: Some(Fingerprint::from_bytes([1; 32])),
        ..params_for(&dial)
    };
    assert!(client_crypto(with_address_key).is_ok());
    // No endpoint exists, so no packet can have been sent.
    assert!(matches!(
        client_crypto(params_for(&dial)),
        Err(Error::Tls(_))
    ));
}

#[tokio::test]
async fn untrusted_error_contains_the_presented_key() {
    let alice = Identity::generate().unwrap();
    let server = Server::bind(&alice.clone().into()).unwrap();
    let right = ClientTls::from(Trust::pin(alice.fingerprint().unwrap()));
    assert!(
        server
            .handshake(params_for(&right), "localhost")
            .await
            .0
            .is_ok()
    );
    let wrong = ClientTls::from(Trust::pin(Fingerprint::from_bytes([9; 32])));
    let (client, _) = server.handshake(params_for(&wrong), "localhost").await;
    let Err(Error::Untrusted(presented)) = client else {
        panic!("{client:?}")
    };
    assert_eq!(presented, alice.fingerprint().unwrap());
}

#[test]
fn empty_client_trust_is_rejected_at_bind() {
    let alice = IdentitySource::ephemeral(Vec::<String>::new()).unwrap();
    let pinned = Trust::pin(alice.fingerprint().unwrap());
    assert!(server_crypto(&ServerTls::new(alice.clone()).require_client(pinned)).is_ok());
    let empty = ServerTls::new(alice).require_client(Trust::by_address());
    assert!(matches!(server_crypto(&empty), Err(Error::Tls(_))));
}

#[tokio::test]
async fn any_key_accepts_unknown_keys_but_not_anonymous_clients() {
    let alice = Identity::generate().unwrap();
    let trust = Trust::pin(alice.fingerprint().unwrap());
    let server = Server::bind(&ServerTls::new(alice).require_client(ClientTrust::AnyKey)).unwrap();
    let bob = Identity::generate().unwrap();
    let authenticated = ClientTls::new(trust.clone()).with_identity(bob.clone());
    let (_, peer_seen) = server
        .handshake(params_for(&authenticated), "localhost")
        .await;
    assert_eq!(peer_seen.unwrap().0, some_key(bob.fingerprint().unwrap()));

    let anonymous = ClientTls::from(trust);
    let (client, peer_seen) = server.handshake(params_for(&anonymous), "localhost").await;
    assert!(matches!(peer_seen, Err(Error::Tls(_))), "{peer_seen:?}");
    let Err(Error::Tls(text)) = client else {
        panic!("{client:?}")
    };
    assert!(text.contains("alert 116"), "{text}");
}

#[tokio::test]
async fn any_key_or_none_accepts_both_and_reports_the_key() {
    let alice = Identity::generate().unwrap();
    let trust = Trust::pin(alice.fingerprint().unwrap());
    let tls = ServerTls::new(alice).require_client(ClientTrust::AnyKeyOrNone);
    let server = Server::bind(&tls).unwrap();
    let bob = Identity::generate().unwrap();
    let authenticated = ClientTls::new(trust.clone()).with_identity(bob.clone());
    let (_, peer_seen) = server
        .handshake(params_for(&authenticated), "localhost")
        .await;
    assert_eq!(peer_seen.unwrap().0, some_key(bob.fingerprint().unwrap()));
    let (client, peer_seen) = server
        .handshake(params_for(&ClientTls::from(trust)), "localhost")
        .await;
    assert!(client.is_ok());
    assert_eq!(peer_seen.unwrap().0, None);
}

/// Builds a chain of `certs` certificates with a total DER size of about `bytes`.
fn chain_of(certs: usize, bytes: usize) -> Identity {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    let leaf = params.self_signed(&key).unwrap();
    let mut pem = leaf.pem();
    let each = bytes.saturating_sub(leaf.der().len()) / certs.saturating_sub(1).max(1);
    let mut filler = rcgen::CustomExtension::from_oid_content(
        &[1, 3, 6, 1, 4, 1, 99999],
        vec![0; each.saturating_sub(leaf.der().len() + 40)],
    );
    filler.set_criticality(false);
    params.custom_extensions.push(filler);
    for _ in 1..certs {
        pem.push_str(&params.self_signed(&key).unwrap().pem());
    }
    Identity::from_pem(pem, key.serialize_pem())
}

#[tokio::test]
async fn oversized_chain_fails_with_any_key_and_is_omitted_with_a_pin() {
    let alice = Identity::generate().unwrap();
    let trust = Trust::pin(alice.fingerprint().unwrap());
    let any = ServerTls::new(alice.clone()).require_client(ClientTrust::AnyKey);
    let any = Server::bind(&any).unwrap();
    for (certs, bytes, fits) in [
        (1, 400, true),
        (8, 8_000, true),
        (9, 8_000, false),
        (2, 31_000, true),
        (2, 34_000, false),
    ] {
        let bob = chain_of(certs, bytes);
        let bob_key = bob.fingerprint().unwrap();
        let dial = ClientTls::new(trust.clone()).with_identity(bob);
        let (_, peer_seen) = any.handshake(params_for(&dial), "localhost").await;
        assert_eq!(
            peer_seen.is_ok(),
            fits,
            "{certs} certificates, {bytes} bytes"
        );

        let pinned = ServerTls::new(alice.clone()).require_client(Trust::pin(bob_key));
        let pinned = Server::bind(&pinned).unwrap();
        let (_, peer_seen) = pinned.handshake(params_for(&dial), "localhost").await;
        let (peer, chain) = peer_seen.unwrap();
        assert_eq!(peer, some_key(bob_key));
        let retained = chain.map(|chain| chain.certs().len());
        assert_eq!(
            retained,
            fits.then_some(certs),
            "{certs} certificates, {bytes} bytes"
        );
    }
}

#[tokio::test]
async fn peer_chain_is_leaf_first() {
    let ca = Authority::new();
    let alice = ca.sign(&KeyPair::generate().unwrap(), &["localhost"]);
    let chain = alice.certificate_pem().unwrap() + &ca.pem;
    let with_issuer = Identity::from_pem(chain, alice.to_pem().unwrap());
    let server = Server::bind(&with_issuer.clone().into()).unwrap();
    let dial = ClientTls::from(Trust::anchor(ca.pem));
    let (client, _) = server.handshake(params_for(&dial), "localhost").await;
    let chain = client.unwrap().1.unwrap();
    assert_eq!(chain.certs().len(), 2);
    let leaf = CertificateDer::from(chain.leaf().to_vec());
    assert_eq!(
        leaf_fingerprint(&leaf).unwrap(),
        with_issuer.fingerprint().unwrap()
    );
    assert_eq!(chain.certs().next(), Some(chain.leaf()));
}

#[tokio::test]
async fn alpn_mismatch_fails_both_ways() {
    let alice = Identity::generate().unwrap();
    let trust = Trust::pin(alice.fingerprint().unwrap());
    for (offered, requested, works) in [
        (Alpn::Weida, Alpn::Weida, true),
        (Alpn::Raft, Alpn::Raft, true),
        (Alpn::Weida, Alpn::Raft, false),
        (Alpn::Raft, Alpn::Weida, false),
    ] {
        let server = Server::bind(&ServerTls::new(alice.clone()).with_alpn(offered)).unwrap();
        let dial = ClientTls::new(trust.clone()).with_alpn(requested);
        let (client, _) = server.handshake(params_for(&dial), "localhost").await;
        match client {
            Ok(_) => assert!(works),
            Err(Error::Tls(text)) => assert!(!works && text.contains("alert 120"), "{text}"),
            Err(other) => panic!("{other}"),
        }
    }
}

#[tokio::test]
async fn only_dns_names_are_sent_as_sni() {
    let alice = Identity::generate().unwrap();
    let server = Server::bind(&alice.clone().into()).unwrap();
    let dial = ClientTls::from(Trust::pin(alice.fingerprint().unwrap()));
    for (host, sni) in [
        ("localhost", Some("localhost")),
        ("127.0.0.1", None),
        ("[::1]", None),
    ] {
        let connected = server.connect(params_for(&dial), host).await;
        let (accepted, _) = connected.server.unwrap();
        let data = accepted.handshake_data().unwrap();
        let data = data
            .downcast::<quinn::crypto::rustls::HandshakeData>()
            .unwrap();
        assert_eq!(data.server_name.as_deref(), sni);
        assert_eq!(data.protocol.as_deref(), Some(ALPN));
    }
    assert!(matches!(
        server_name("not a host"),
        Err(Error::InvalidAddress(_))
    ));
}

#[tokio::test]
async fn unloadable_trust_update_rejects_all_clients() {
    let alice = Identity::generate().unwrap();
    let bob = Identity::generate().unwrap();
    let trust = TrustSource::external(Trust::pin(bob.fingerprint().unwrap()));
    let tls = ServerTls::new(alice.clone()).require_client(trust.clone());
    let server = Server::bind(&tls).unwrap();
    let dial = ClientTls::new(Trust::pin(alice.fingerprint().unwrap())).with_identity(bob);
    assert!(
        server
            .handshake(params_for(&dial), "localhost")
            .await
            .1
            .is_ok()
    );
    trust.update(trust.current().and_anchor("not PEM"));
    assert!(
        server
            .handshake(params_for(&dial), "localhost")
            .await
            .1
            .is_err()
    );
}
