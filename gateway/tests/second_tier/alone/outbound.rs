//! Tests of routes to weida that depend on real time.

use weida_engine::Outcome;

use crate::common::routes::{Peer, TestTopology, message};
use crate::common::tables::remote_route;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_request_is_indeterminate_at_its_timeout() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let rest = "delivery = \"at-most-once\"\nack_on = \"reply\"\ntimeout = \"300ms\"";
    let gateway =
        TestTopology::start(&remote_route("request", &peer.url(&binding, "/ask"), rest)).await;
    gateway.wait_connected("up").await;
    let holding = async {
        let request = replier.accept().await.unwrap();
        request.canceled().await;
        drop(request);
    };
    let (outcome, ()) = tokio::join!(gateway.send("up", message("plant.q", "?")), holding);
    assert_eq!(outcome, Outcome::Indeterminate);
}
