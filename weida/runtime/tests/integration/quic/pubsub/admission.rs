//! Tests of the publisher's admission callback, which decides whether a subscription receives
//! messages. A declined subscription stays registered, and its copy of each matching message is
//! counted as dropped.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use weida::{
    AcceptedConnection, AccessPolicy, Admission, ClientTls, ClientTrust, DeniedAccess, Identity,
    Limits, PeerIdentity, ServerTls, Subscriber, Trust,
};
use weida_testkit::wait_until;

use super::fixture::{Fixture, read_message};
use super::raw::{RawPeer, subscription_frame};
use crate::common::{loopback, with_timeout};

/// Starts a server that requires client keys, and generates two client identities.
async fn server_with_clients() -> (Fixture, Identity, Identity) {
    let identity = Identity::generate().unwrap();
    let tls = ServerTls::new(identity.clone()).require_client(ClientTrust::AnyKey);
    let fixture = Fixture::bind(Limits::default(), tls, identity, loopback()).await;
    let clients = [(); 2].map(|()| Identity::generate().unwrap());
    let [alice, bob] = clients;
    (fixture, alice, bob)
}

async fn connect_subscriber(
    fixture: &Fixture,
    identity: &Identity,
    filters: &[&str],
) -> (weida::Runtime, Subscriber) {
    let runtime = fixture.client();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity.clone());
    let subscriber = runtime.subscriber(tls);
    for filter in filters {
        subscriber.subscribe(filter).await.unwrap();
    }
    with_timeout(subscriber.connect(&fixture.url("/p")))
        .await
        .unwrap();
    (runtime, subscriber)
}

#[tokio::test]
async fn declined_filter_affects_only_its_own_copies() {
    let (fixture, alice, bob) = server_with_clients().await;
    let denied = bob.fingerprint().unwrap();
    let calls = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&calls);
    let publisher = fixture
        .listener
        .publisher("/p")
        .unwrap()
        .with_admission(move |request| {
            let key = request.peer.and_then(|peer| peer.key());
            let chain = request.peer_chain.map(|chain| chain.certs().len());
            let call = (
                key,
                chain,
                request.path.to_owned(),
                request.filter.to_owned(),
            );
            log.lock().unwrap().push(call);
            if key == Some(denied) && request.filter.starts_with("secret") {
                Admission::DeclineCopies
            } else {
                Admission::Record
            }
        });
    let (_a, alice_sub) = connect_subscriber(&fixture, &alice, &["secret.#"]).await;
    let (_b, bob_sub) = connect_subscriber(&fixture, &bob, &["secret.#", "open.*", "*.both"]).await;
    wait_until(|| publisher.filter_count() == 4).await;

    // Bob matches only through a declined filter.
    assert_eq!(publisher.publish("secret.a", "1").unwrap(), 1);
    let drops = publisher.dropped_on("secret.a").unwrap();
    assert_eq!((drops.declined, drops.total()), (1, 1));
    assert_eq!(publisher.open("secret.a").subscribers(), 1);
    assert_eq!(publisher.dropped_on("secret.a").unwrap().declined, 2);
    // Bob matches through an admitted filter.
    assert_eq!(publisher.publish("secret.both", "2").unwrap(), 2);
    assert_eq!(publisher.publish("open.b", "3").unwrap(), 1);
    assert_eq!(publisher.dropped(), 2);

    let mut topics = Vec::new();
    for _ in 0..2 {
        topics.push(
            read_message(with_timeout(bob_sub.recv()).await.unwrap())
                .await
                .0,
        );
    }
    topics.sort_unstable();
    assert_eq!(topics, ["open.b", "secret.both"]);
    assert_eq!(
        read_message(with_timeout(alice_sub.recv()).await.unwrap())
            .await
            .1
            .len(),
        1
    );
    assert_eq!((bob_sub.peer_count(), publisher.subscriber_count()), (1, 2));

    // The callback ran for every filter, with the authenticated identity.
    let calls = calls.lock().unwrap();
    let calls_for = |identity: &Identity| {
        let key = identity.fingerprint().unwrap();
        calls.iter().filter(|call| call.0 == Some(key)).count()
    };
    assert_eq!((calls_for(&alice), calls_for(&bob), calls.len()), (1, 3, 4));
    assert!(calls.iter().all(|call| call.1 == Some(1) && call.2 == "/p"));
}

#[tokio::test]
async fn resubscribing_updates_the_admission_decision() {
    let fixture = Fixture::new().await;
    let allow = Arc::new(AtomicBool::new(false));
    let allowed = Arc::clone(&allow);
    let publisher = fixture
        .listener
        .publisher("/p")
        .unwrap()
        .with_admission(move |request| {
            assert_eq!((request.peer, request.peer_chain.is_none()), (None, true));
            if allowed.load(Ordering::Relaxed) {
                Admission::Record
            } else {
                Admission::DeclineCopies
            }
        });
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "a").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a", "").unwrap(), 0);
    allow.store(true, Ordering::Relaxed);
    raw.subscribe("/p", "a").await;
    wait_until(|| publisher.publish("a", "").unwrap() == 1).await;
    allow.store(false, Ordering::Relaxed);
    raw.subscribe("/p", "a").await;
    wait_until(|| publisher.publish("a", "").unwrap() == 0).await;
    assert_eq!(
        (publisher.filter_count(), publisher.subscriber_count()),
        (1, 1)
    );
    raw.assert_open();
}

#[tokio::test]
async fn new_callback_is_applied_to_existing_subscriptions() {
    let fixture = Fixture::new().await;
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "a").await;
    raw.subscribe("/p", "b").await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("a", "").unwrap(), 1);
    let only_b = |request: &weida::SubscriptionRequest<'_>| match request.filter {
        "b" => Admission::Record,
        _ => Admission::DeclineCopies,
    };
    let publisher = publisher.with_admission(only_b);
    assert_eq!(publisher.publish("a", "").unwrap(), 0);
    assert_eq!(publisher.publish("b", "").unwrap(), 1);
    let publisher = publisher.with_admission(|_| Admission::Record);
    assert_eq!(publisher.publish("a", "").unwrap(), 1);
    let publisher = publisher.with_admission(|_| Admission::DeclineCopies);
    assert_eq!(publisher.publish("b", "").unwrap(), 0);
    // A new publisher inherits the subscriptions but not the decisions.
    drop(publisher);
    let publisher = fixture.listener.publisher("/p").unwrap();
    assert_eq!(publisher.publish("b", "").unwrap(), 1);
    assert_eq!(publisher.dropped(), 0);
}

#[tokio::test]
async fn panicking_callback_declines_the_subscription() {
    let fixture = Fixture::new().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let publisher = fixture
        .listener
        .publisher("/p")
        .unwrap()
        .with_admission(move |request| {
            counted.fetch_add(1, Ordering::Relaxed);
            assert_ne!(request.filter, "boom");
            Admission::Record
        });
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "boom").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("boom", "").unwrap(), 0);
    raw.subscribe("/p", "fine").await;
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("fine", "").unwrap(), 1);
    assert_eq!(calls.load(Ordering::Relaxed), 2);
    raw.assert_open();
}

/// Declining does not close the connection.
#[tokio::test]
async fn declined_filters_count_against_the_limit() {
    let limits = Limits {
        max_subscriptions: 3,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture
        .listener
        .publisher("/p")
        .unwrap()
        .with_admission(|_| Admission::DeclineCopies);
    let raw = RawPeer::dial(fixture.addr()).await;
    for filter in ["a", "b", "c"] {
        raw.subscribe("/p", filter).await;
    }
    wait_until(|| publisher.filter_count() == 3).await;
    raw.assert_idle().await;
    raw.subscribe("/p", "d").await;
    assert_eq!(raw.wait_for_close().await.0, weida::codes::LIMIT_EXCEEDED);
}

/// A policy that delays the start of a connection until it is notified.
#[derive(Default)]
struct DelayedStart(Notify);

impl AccessPolicy for DelayedStart {
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()> {
        connection.set_permitted(true);
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(with_timeout(self.0.notified())));
        Box::pin(async {})
    }

    fn is_visible(&self, _: Option<&PeerIdentity>, _: &str) -> bool {
        true
    }

    fn on_denied(&self, _: &DeniedAccess<'_>) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn callback_can_use_the_binding_while_a_connection_starts() {
    let fixture = Fixture::new().await;
    let policy = Arc::<DelayedStart>::default();
    let listener = fixture.listener.clone().with_access_policy(policy.clone());
    let binding = listener.bind_quic(loopback(), fixture.identity.clone());
    let binding = Arc::new(binding.await.unwrap());
    let count = Arc::new(AtomicUsize::new(0));
    let publisher = listener.publisher("/p").unwrap().with_admission({
        let binding = Arc::downgrade(&binding);
        let count = Arc::clone(&count);
        move |_| {
            let connections = binding.upgrade().unwrap().connection_count();
            count.store(connections, Ordering::SeqCst);
            Admission::Record
        }
    });
    let peer = RawPeer::stalled(binding.local_addr(), quinn::TransportConfig::default()).await;
    let mut stream = peer.connection.open_uni().await.unwrap();
    let frame = subscription_frame(3, "/p", "a");
    stream.write_all(&frame).await.unwrap();
    stream.finish().unwrap();
    with_timeout(stream.stopped()).await.unwrap();

    policy.0.notify_one();
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(count.load(Ordering::SeqCst), 1);
}
