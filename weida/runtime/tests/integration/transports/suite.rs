//! Tests that run on every transport.

use weida::{Publisher, Puller, Pusher, Runtime};
use weida_testkit::wait_until;

use crate::common::with_timeout;
use crate::transports::fixture::{Fixture, Transport, trust};

mod lifecycle;
mod ordering;
mod pubsub;
mod pushes;
mod requests;

async fn connect_requester(fixture: &Fixture, runtime: &Runtime, path: &str) -> weida::Requester {
    let requester = runtime.requester(trust());
    with_timeout(requester.connect(&fixture.url(path)))
        .await
        .unwrap();
    assert_eq!(requester.peer_count(), 1);
    requester
}

async fn connect_pusher(fixture: &Fixture, runtime: &Runtime, path: &str) -> (Pusher, Puller) {
    let puller = fixture.listener.puller(path).unwrap();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&fixture.url(path)))
        .await
        .unwrap();
    (pusher, puller)
}

/// Publishes one message to one subscriber. On a Unix socket, retries until the client has opened
/// an idle socket on which the server can send it.
async fn publish_one(transport: Transport, publisher: &Publisher, topic: &str, body: &[u8]) {
    let publish = || publisher.publish(topic, body.to_vec()).unwrap();
    match transport {
        Transport::Quic | Transport::Inproc => assert_eq!(publish(), 1),
        Transport::Unix => wait_until(|| publish() == 1).await,
    }
}
