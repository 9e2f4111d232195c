//! Who joins a radio: the key a dish proved, and nothing it says.
//! `[wire 21]`, `[weida 12, S8-2]`

use std::sync::{Arc, Mutex};

use weida::{
    ClientTls, ClientTrust, Dish, Identity, JoinTerms, Limits, PeerIdentity, Radio, Received,
    Runtime, SegmentTerms, ServerTls, Trust,
};

use crate::world::{World, eventually, loopback, soon};

async fn dish(world: &World, who: &Identity) -> (Runtime, Dish) {
    let runtime = world.client();
    let tls = ClientTls::new(Trust::by_address()).with_identity(who.clone());
    let dish = runtime.dish(tls);
    for topic in ["open", "secret"] {
        soon(dish.join(topic, JoinTerms::default())).await.unwrap();
    }
    soon(dish.connect(&world.url("/r"))).await.unwrap();
    (runtime, dish)
}

/// How many dishes the next segment of `topic` goes to.
fn reaches(radio: &Radio, topic: &str) -> usize {
    let segment = radio.segment(topic, SegmentTerms::default()).unwrap();
    segment.finish()
}

/// The topic of the next segment; all of them are whole.
async fn hears(dish: &Dish) -> String {
    let Received::Segment(segment) = soon(dish.recv()).await.unwrap() else {
        panic!("expected a segment");
    };
    segment.meta().topic.as_ref().unwrap().to_string()
}

#[tokio::test]
async fn wire_21_s8_2_a_radio_admits_and_evicts_by_the_proved_key() {
    let server = Identity::generate().unwrap();
    let tls = ServerTls::new(server.clone()).require_client(ClientTrust::AnyKey);
    let world = World::serving(Limits::default(), tls, server, loopback()).await;
    let [alice, bob] = [(); 2].map(|()| Identity::generate().unwrap());
    let trusted = alice.fingerprint().unwrap();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&seen);
    let radio = world.listener.radio("/r").unwrap();
    let radio = radio.with_admission(move |join| {
        let chain = join.peer_chain.map(|chain| chain.certs().len());
        assert_eq!(chain, Some(1), "the certificate chain is available");
        let peer = join.peer.cloned().unwrap();
        let admitted = join.filter == "open" || peer.key() == Some(trusted);
        log.lock().unwrap().push((peer, join.filter.to_owned()));
        admitted
    });
    let (_a, to_alice) = dish(&world, &alice).await;
    let (_b, to_bob) = dish(&world, &bob).await;
    eventually(|| seen.lock().unwrap().len() == 4).await;
    eventually(|| radio.dish_count() == 2).await;
    let named = |who: &Identity| -> PeerIdentity {
        let key = who.fingerprint().unwrap();
        let seen = seen.lock().unwrap();
        let mut theirs = seen.iter().filter(|(peer, _)| peer.key() == Some(key));
        let (first, second) = (theirs.next().unwrap(), theirs.next().unwrap());
        let mut filters = [&*first.1, &*second.1];
        filters.sort_unstable();
        assert_eq!(filters, ["open", "secret"]);
        first.0
    };
    let (alice, bob) = (named(&alice), named(&bob));

    eventually(|| reaches(&radio, "secret") == 1).await;
    assert_eq!(hears(&to_alice).await, "secret");
    // What was never recorded cannot be withdrawn.
    assert_eq!(radio.evict(&bob, "secret"), 0);
    assert_eq!(reaches(&radio, "open"), 2);
    assert_eq!(hears(&to_bob).await, "open");

    assert_eq!(radio.evict(&alice, "open"), 1);
    assert_eq!((reaches(&radio, "open"), reaches(&radio, "secret")), (1, 1));
    assert_eq!(radio.evict(&alice, "secret"), 1);
    assert_eq!((reaches(&radio, "secret"), radio.dish_count()), (0, 1));
    // Nobody was told, and who joins again meets the admission again.
    assert_eq!((to_alice.peer_count(), to_bob.peer_count()), (1, 1));
    soon(to_alice.leave("secret")).await.unwrap();
    let again = JoinTerms::default();
    soon(to_alice.join("secret", again)).await.unwrap();
    eventually(|| reaches(&radio, "secret") == 1).await;
}
