//! Tests that a radio (the sender of live segments) admits dishes (its receivers) by the key they
//! authenticated with. See `docs/internals/wire-protocol.md#segments`.

use std::sync::{Arc, Mutex};

use weida::{
    ClientTls, ClientTrust, Dish, Identity, JoinTerms, Limits, PeerIdentity, Radio, Received,
    Runtime, SegmentTerms, ServerTls, Trust,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{loopback, with_timeout};
use crate::quic::pubsub::fixture::Fixture;

async fn connect_dish(fixture: &Fixture, identity: &Identity) -> (Runtime, Dish) {
    let runtime = fixture.client();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity.clone());
    let dish = runtime.dish(tls);
    for topic in ["open", "secret"] {
        with_timeout(dish.join(topic, JoinTerms::default()))
            .await
            .unwrap();
    }
    with_timeout(dish.connect(&fixture.url("/r")))
        .await
        .unwrap();
    (runtime, dish)
}

/// Sends a segment on `topic` and returns the number of recipients.
fn send_segment(radio: &Radio, topic: &str) -> usize {
    let segment = radio.segment(topic, SegmentTerms::default()).unwrap();
    segment.finish()
}

/// Receives the next segment and returns its topic.
async fn next_topic(dish: &Dish) -> String {
    let Received::Segment(segment) = with_timeout(dish.recv()).await.unwrap() else {
        panic!("expected a segment");
    };
    segment.meta().topic.as_ref().unwrap().to_string()
}

#[tokio::test]
async fn radio_admits_and_evicts_by_authenticated_key() {
    let _clock = SteppedClock::start();
    let server = Identity::generate().unwrap();
    let tls = ServerTls::new(server.clone()).require_client(ClientTrust::AnyKey);
    let fixture = Fixture::bind(Limits::default(), tls, server, loopback()).await;
    let [alice, bob] = [(); 2].map(|()| Identity::generate().unwrap());
    let trusted = alice.fingerprint().unwrap();
    let joins = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&joins);
    let radio = fixture.listener.radio("/r").unwrap();
    let radio = radio.with_admission(move |join| {
        let chain = join.peer_chain.map(|chain| chain.certs().len());
        assert_eq!(chain, Some(1), "the certificate chain is available");
        let peer = join.peer.cloned().unwrap();
        let admitted = join.filter == "open" || peer.key() == Some(trusted);
        log.lock().unwrap().push((peer, join.filter.to_owned()));
        admitted
    });
    let (_a, to_alice) = connect_dish(&fixture, &alice).await;
    let (_b, to_bob) = connect_dish(&fixture, &bob).await;
    wait_until(|| joins.lock().unwrap().len() == 4).await;
    wait_until(|| radio.dish_count() == 2).await;
    let peer_of = |identity: &Identity| -> PeerIdentity {
        let key = identity.fingerprint().unwrap();
        let joins = joins.lock().unwrap();
        let mut peer_joins = joins.iter().filter(|(peer, _)| peer.key() == Some(key));
        let first = peer_joins.next().unwrap();
        let second = peer_joins.next().unwrap();
        let mut filters = [&*first.1, &*second.1];
        filters.sort_unstable();
        assert_eq!(filters, ["open", "secret"]);
        first.0
    };
    let alice = peer_of(&alice);
    let bob = peer_of(&bob);

    wait_until(|| send_segment(&radio, "secret") == 1).await;
    assert_eq!(next_topic(&to_alice).await, "secret");
    // Bob's rejected join was never recorded, so there is nothing to evict.
    assert_eq!(radio.evict(&bob, "secret"), 0);
    assert_eq!(send_segment(&radio, "open"), 2);
    assert_eq!(next_topic(&to_bob).await, "open");

    assert_eq!(radio.evict(&alice, "open"), 1);
    assert_eq!(
        (send_segment(&radio, "open"), send_segment(&radio, "secret")),
        (1, 1)
    );
    assert_eq!(radio.evict(&alice, "secret"), 1);
    assert_eq!((send_segment(&radio, "secret"), radio.dish_count()), (0, 1));
    // Eviction does not disconnect the dishes, and a new join goes through admission again.
    assert_eq!((to_alice.peer_count(), to_bob.peer_count()), (1, 1));
    with_timeout(to_alice.leave("secret")).await.unwrap();
    let options = JoinTerms::default();
    with_timeout(to_alice.join("secret", options))
        .await
        .unwrap();
    wait_until(|| send_segment(&radio, "secret") == 1).await;
}
