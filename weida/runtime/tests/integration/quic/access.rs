//! Tests of access policies, and of connections that lose their trust.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use weida::{
    AcceptedConnection, AccessPolicy, ClientTls, DeniedAccess, Identity, PeerIdentity, Runtime,
    RuntimeConfig, TransferMeta, Trust, TrustSource,
};
use weida_testkit::wait_until;

use crate::common::{Server, loopback, test_config, with_timeout};

/// A policy that leaves its connections restricted, for the test to permit.
#[derive(Default)]
struct ManualPolicy(Mutex<Vec<AcceptedConnection>>);

impl AccessPolicy for ManualPolicy {
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()> {
        self.0.lock().push(connection);
        Box::pin(async {})
    }

    fn is_visible(&self, _: Option<&PeerIdentity>, _: &str) -> bool {
        true
    }

    fn on_denied(&self, _: &DeniedAccess<'_>) {}
}

async fn start(config: RuntimeConfig) -> (Server, Arc<ManualPolicy>) {
    let mut server = Server::with_config(config).await;
    let policy = Arc::<ManualPolicy>::default();
    let listener = server.listener.clone().with_access_policy(policy.clone());
    server.binding = listener
        .bind_quic(loopback(), server.identity.clone())
        .await
        .unwrap();
    (server, policy)
}

#[tokio::test]
async fn connection_has_few_streams_and_a_small_window_until_it_is_permitted() {
    const BLOCKED: Duration = Duration::from_millis(200);
    let (server, policy) = start(test_config()).await;
    let client = Runtime::new(test_config()).unwrap();
    let (pusher, _unread) = server.push_pull(&client, "/in").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    let mut streams = Box::pin(async {
        let mut open = Vec::new();
        for _ in 0..20 {
            open.push(pusher.open(TransferMeta::default()).await.unwrap());
        }
    });
    assert!(tokio::time::timeout(BLOCKED, &mut streams).await.is_err());
    let payload = vec![0; 64 << 10];
    let mut bytes = Box::pin(transfer.write_all(&payload));
    assert!(tokio::time::timeout(BLOCKED, &mut bytes).await.is_err());

    policy.0.lock()[0].set_permitted(true);
    with_timeout(bytes).await.unwrap();
    with_timeout(streams).await;
}

#[tokio::test]
async fn subscriber_over_the_restricted_limit_keeps_reconnecting() {
    let (server, policy) = start(test_config()).await;
    let client = Runtime::new(test_config()).unwrap();
    let subscriber = client.subscriber(Trust::by_address());
    subscriber.connect(&server.url("/out")).await.unwrap();
    for number in 0..17 {
        subscriber.subscribe(&number.to_string()).await.unwrap();
    }
    wait_until(|| policy.0.lock().len() > 1).await;
}

#[tokio::test]
async fn only_permitted_connections_count_against_the_limit() {
    let config = RuntimeConfig {
        max_connections: 1,
        ..test_config()
    };
    let (server, policy) = start(config).await;
    let mut clients = Vec::new();
    for _ in 0..3 {
        let client = Runtime::new(test_config()).unwrap();
        let pusher = client.pusher(Trust::by_address());
        with_timeout(pusher.connect(&server.url("/in")))
            .await
            .unwrap();
        clients.push(pusher);
        wait_until(|| policy.0.lock().len() == clients.len()).await;
    }
    for (index, is_permitted) in [(0, true), (0, false), (1, true), (2, true)] {
        policy.0.lock()[index].set_permitted(is_permitted);
    }
    wait_until(|| clients[2].peer_count() == 0).await;
    assert_eq!([clients[0].peer_count(), clients[1].peer_count()], [1, 1]);
}

#[tokio::test]
async fn dialed_connection_ends_with_its_trust_unless_the_address_has_the_key() {
    let server = Server::start().await;
    let client = Runtime::new(test_config()).unwrap();
    let trust = TrustSource::external(Trust::pin(server.fingerprint));
    let [by_trust, by_key] = [(); 2].map(|()| client.pusher(ClientTls::new(trust.clone())));
    let url = format!("weida://{}/in", server.binding.local_addr());
    with_timeout(by_trust.connect(&url)).await.unwrap();
    with_timeout(by_key.connect(&server.url("/in")))
        .await
        .unwrap();
    assert_eq!(client.disconnect_untrusted(), 0);

    trust.update(Trust::pin(
        Identity::generate().unwrap().fingerprint().unwrap(),
    ));
    assert_eq!(client.disconnect_untrusted(), 1);
    wait_until(|| by_trust.peer_count() == 0).await;
    assert_eq!(by_key.peer_count(), 1);
}
