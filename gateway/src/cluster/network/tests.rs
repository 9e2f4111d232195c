use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weida_bridge::cluster::ServiceListener;

use weida_testkit::eventually;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

struct Gateway {
    network: Arc<ShardNetwork>,
    transport: Transport,
    status: watch::Sender<ClusterStatus>,
    identity: Identity,
}

impl Gateway {
    async fn start(identity: &Identity) -> Self {
        let cluster = toml::from_str("name = 'plant'\nbroker = 'log'").unwrap();
        let addresses = ("127.0.0.1:0".parse().unwrap(), "127.0.0.1".parse().unwrap());
        let (network, (status, observed)) = (ShardNetwork::new(2), watch::channel(<_>::default()));
        let transport = Transport::start(&cluster, addresses, identity, &network, observed).await;
        Self {
            transport: transport.unwrap(),
            network,
            status,
            identity: identity.clone(),
        }
    }

    /// Makes `owner` the owner of shard 0.
    fn set_owner(&self, owner: Option<&Self>) {
        let gateway = owner.map(|owner| GatewayView {
            address: Some(owner.transport.address.clone()),
            shards: vec![0],
            ..GatewayView::default()
        });
        (self.status).send_modify(|status| status.gateways = Vec::from_iter(gateway));
    }

    async fn dial(&self, service: &str) -> Option<Channel> {
        self.transport.dialer.dial(0, service).await
    }
}

/// Returns a gateway, the owner of its shard 0, and the backlog of a service there.
async fn pair() -> (Gateway, Gateway, ServiceListener) {
    let identity = Identity::generate().unwrap();
    let (client, owner) = tokio::join!(Gateway::start(&identity), Gateway::start(&identity));
    client.set_owner(Some(&owner));
    let service = owner.network.listen(0, "a/service");
    let is_connected = || {
        client
            .transport
            .dialer
            .is_connected(&owner.transport.address)
    };
    assert!(eventually(is_connected, TIMEOUT).await);
    (client, owner, service)
}

#[tokio::test]
async fn connection_outlasts_the_runtime_that_has_dialed_first() {
    let (client, _owner, mut service) = pair().await;
    let dialer = Arc::clone(&client.transport.dialer);
    let dial_once = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        runtime.block_on(dialer.dial(0, "a/service")).unwrap()
    };
    let mut ours = tokio::task::spawn_blocking(dial_once).await.unwrap();
    ours.write_u8(7).await.unwrap();
    let mut theirs = service.recv().await.unwrap();
    assert_eq!(theirs.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn channel_delivers_everything_that_was_written_before_its_shutdown() {
    let (client, owner, mut service) = pair().await;
    let mut ours = client.network.connect(0, "a/service").await;
    let mut theirs = service.recv().await.unwrap();
    assert!(client.dial("another").await.is_none());
    ours.write_u8(7).await.unwrap();
    assert_eq!(theirs.read_u8().await.unwrap(), 7);

    let (sent, mut received) = (vec![1; 3 << 16], Vec::new());
    let write = async {
        theirs.write_all(&sent).await.unwrap();
        theirs.shutdown().await.unwrap();
        drop(theirs);
        owner.transport.close().await;
    };
    tokio::join!(write, ours.read_to_end(&mut received))
        .1
        .unwrap();
    assert_eq!(received.len(), sent.len());
}

#[tokio::test]
async fn stalled_channels_do_not_block_others() {
    let (client, _owner, mut service) = pair().await;
    let mut stalled = Vec::new();
    // These exceed the runtime's default limits for streams and for the connection's window.
    for index in 0..1100 {
        let mut ours = client.network.connect(0, "a/service").await;
        if index < 300 {
            ours.write_all(&[0; 60 << 10]).await.unwrap();
        }
        stalled.push((ours, service.recv().await.unwrap()));
    }
    let (ours, theirs) = stalled.last_mut().unwrap();
    ours.write_u8(7).await.unwrap();
    assert_eq!(theirs.read_u8().await.unwrap(), 7);
    let overflow = stalled[0].0.write_all(&[0; 8 << 10]);
    assert!(overflow.now_or_never().is_none());
}

#[tokio::test]
async fn channels_end_when_their_gateway_is_no_longer_a_member() {
    let (client, _owner, mut service) = pair().await;
    let mut ours = client.network.connect(0, "a/service").await;
    let _theirs = service.recv().await.unwrap();
    client.set_owner(None);
    ours.read_u8().await.unwrap_err();
}

#[tokio::test]
async fn port_counts_as_closed_only_after_its_gateway_has_responded() {
    let (client, owner, service) = pair().await;
    let (links, address) = (&client.transport.dialer, owner.transport.address.clone());
    let never_bound = GatewayView {
        address: Some("127.0.0.1:1".into()),
        ..GatewayView::default()
    };
    (client.status).send_modify(|status| status.gateways.push(never_bound));
    for _ in 0..5 {
        assert!(!links.is_closed(&address) && !links.is_closed("127.0.0.1:1"));
        sleep(PROBE_TIME / 20).await;
    }
    drop(service);
    owner.transport.close().await;
    assert!(eventually(|| links.is_closed(&address), TIMEOUT).await);
    assert!(!links.is_closed("127.0.0.1:1"));
}

/// Returns the first packet that a client without the cluster's key sends.
async fn initial_packet(runtime: &Runtime) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let url = format!("weida://{}/", socket.local_addr().unwrap());
    let key = Identity::generate().unwrap().fingerprint().unwrap();
    let (requester, mut packet) = (runtime.requester(Trust::pin(key)), vec![0; 2048]);
    let length = tokio::select! {
        result = requester.connect(&url) => panic!("{result:?}"),
        length = socket.recv(&mut packet) => length.unwrap(),
    };
    packet[..length].to_vec()
}

#[tokio::test]
async fn unfinished_handshakes_are_limited_and_do_not_keep_a_gateway_out() {
    let identity = Identity::generate().unwrap();
    let (client, owner) = tokio::join!(Gateway::start(&identity), Gateway::start(&identity));
    let stranger = Runtime::new(RuntimeConfig::default()).unwrap();
    let limit = RuntimeConfig::default().retry_above_handshakes;
    let mut sockets = Vec::new();
    loop {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (packet, mut reply) = (initial_packet(&stranger).await, [0; 2048]);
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
    let _service = owner.network.listen(0, "a/service");
    client.set_owner(Some(&owner));
    let channel = client.network.connect(0, "a/service");
    timeout(TIMEOUT, channel).await.unwrap();
}

#[tokio::test]
async fn both_ends_must_have_the_key_of_the_cluster() {
    let (client, owner, mut service) = pair().await;
    let other_key = Identity::generate().unwrap();
    let stranger = Gateway::start(&other_key).await;
    let _offered = stranger.network.listen(0, "a/service");
    client.set_owner(Some(&stranger));
    let deadline = Instant::now() + 30 * QUIET_TIME;
    while !client.network.is_unreachable(0) {
        assert!(Instant::now() < deadline);
        assert!(client.dial("a/service").await.is_none());
        sleep(RECONNECT_DELAY).await;
    }

    let trust = Trust::pin(owner.identity.fingerprint().unwrap());
    let url = format!("weida://{}/cluster/plant", owner.transport.address);
    let anonymous = ClientTls::new(trust);
    for tls in [anonymous.clone(), anonymous.with_identity(other_key)] {
        let requester = stranger.transport.runtime.requester(tls);
        requester.connect(&url).await.unwrap_err();
    }
    assert!(service.recv().now_or_never().is_none());
}
