use weida_engine::adapter::members::GatewayView;
use weida_testkit::{SteppedClock, TIMEOUT, eventually};

use super::*;

const LEASE: Duration = Duration::from_secs(20);

struct Gateway {
    transport: Transport,
    status: watch::Sender<ClusterStatus>,
    identity: Identity,
}

impl Gateway {
    async fn start(identity: &Identity) -> Self {
        let addresses = ("127.0.0.1:0".parse().unwrap(), "127.0.0.1".parse().unwrap());
        let (status, observed) = watch::channel(ClusterStatus::default());
        let transport = Transport::start(LEASE, addresses, identity, observed).await;
        Self {
            transport: transport.unwrap(),
            status,
            identity: identity.clone(),
        }
    }

    /// Announces another gateway, and returns the connection to it.
    async fn add(&self, other: &Self) -> Arc<Peer> {
        let address = &other.transport.address;
        let gateway = GatewayView {
            address: Some(address.clone()),
            ..GatewayView::default()
        };
        self.status
            .send_modify(|status| status.gateways.push(gateway));
        let peer = || self.transport.peers.peer(address);
        assert!(eventually(|| peer().is_some(), TIMEOUT).await);
        peer().unwrap()
    }

    async fn connect(&self, other: &Self) {
        let peer = self.add(other).await;
        assert!(eventually(|| peer.is_connected(), TIMEOUT).await);
    }
}

/// Returns a gateway, and another one that it is connected to.
async fn pair() -> (Gateway, Gateway) {
    let identity = Identity::generate().unwrap();
    let (client, owner) = tokio::join!(Gateway::start(&identity), Gateway::start(&identity));
    client.connect(&owner).await;
    (client, owner)
}

#[tokio::test]
async fn connection_is_dropped_when_its_gateway_is_no_longer_a_member() {
    let (client, owner) = pair().await;
    let address = &owner.transport.address;
    let peer = Arc::downgrade(&client.transport.peers.peer(address).unwrap());
    client.status.send_modify(|status| status.gateways.clear());
    assert!(eventually(|| peer.strong_count() == 0, TIMEOUT).await);
}

#[tokio::test]
async fn port_counts_as_closed_only_after_its_gateway_has_responded() {
    let (client, owner) = pair().await;
    let probe = &client.transport.peers;
    let address = owner.transport.address.clone();
    let never_bound = GatewayView {
        address: Some("127.0.0.1:1".into()),
        ..GatewayView::default()
    };
    (client.status).send_modify(|status| status.gateways.push(never_bound));
    for _ in 0..5 {
        assert!(!probe.is_closed(&address) && !probe.is_closed("127.0.0.1:1"));
        sleep(PROBE_TIME / 20).await;
    }
    owner.transport.close().await;
    assert!(eventually(|| probe.is_closed(&address), TIMEOUT).await);
    assert!(!probe.is_closed("127.0.0.1:1"));
}

/// Returns the first packet that a client without the cluster's key sends. It has only a part of
/// the ClientHello, so the handshake never finishes.
async fn initial_packet(runtime: &Runtime) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let url = format!("weida://{}/", socket.local_addr().unwrap());
    let key = Identity::generate().unwrap().fingerprint().unwrap();
    let requester = runtime.requester(Trust::pin(key));
    let mut packet = vec![0; 2048];
    let length = tokio::select! {
        result = requester.connect(&url) => panic!("{result:?}"),
        length = socket.recv(&mut packet) => length.unwrap(),
    };
    packet[..length].to_vec()
}

#[tokio::test]
async fn unfinished_handshakes_are_limited_and_do_not_keep_a_gateway_out() {
    let _clock = SteppedClock::start();
    let identity = Identity::generate().unwrap();
    let (client, owner) = tokio::join!(Gateway::start(&identity), Gateway::start(&identity));
    let stranger = Runtime::new(RuntimeConfig::default()).unwrap();
    let limit = RuntimeConfig::default().retry_above_handshakes;
    let mut sockets = Vec::new();
    loop {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let packet = initial_packet(&stranger).await;
        let mut reply = [0; 2048];
        let sent = socket.send_to(&packet, &owner.transport.address).await;
        sent.unwrap();
        let received = timeout(TIMEOUT, socket.recv(&mut reply)).await;
        received.unwrap().unwrap();
        // A Retry packet (RFC 9000 §17.2.5) costs the gateway no state.
        if reply[0] & 0xb0 == 0xb0 {
            break;
        }
        sockets.push(socket);
        // Some handshakes may have timed out.
        assert!(sockets.len() < 4 * limit, "there is no limit");
    }
    assert!(sockets.len() >= limit);
    client.connect(&owner).await;
}

#[tokio::test]
async fn both_ends_must_have_the_key_of_the_cluster() {
    let (client, owner) = pair().await;
    let other_key = Identity::generate().unwrap();
    let stranger = Gateway::start(&other_key).await;
    let peer = client.add(&stranger).await;
    let url = format!("weida://{}/cluster", stranger.transport.address);
    peer.requester.connect(&url).await.unwrap_err();

    let trust = Trust::pin(owner.identity.fingerprint().unwrap());
    let url = format!("weida://{}/cluster", owner.transport.address);
    let anonymous = ClientTls::new(trust);
    for tls in [anonymous.clone(), anonymous.with_identity(other_key)] {
        let requester = stranger.transport.runtime.requester(tls);
        requester.connect(&url).await.unwrap_err();
    }
}
