//! Tests of the ACL query path, at which a peer can ask whether it may subscribe. The wire protocol
//! does not report denied subscriptions; see
//! `docs/internals/decisions/0007-subscription-verdicts.md`.

use weida::Error;

use crate::routes::harness::{Peer, TestTopology, with_timeout};

const TABLES: &str = r##"
[[listener]]
name = "asked"
protocol = "weida"
bind = "127.0.0.1:0"
acl_query_path = "/may-i"
[[route]]
name = "events"
from = { listener = "mqtt", topic = "events/#" }
to = { weida = "/events", pattern = "publish" }
delivery = "at-most-once"
[[route]]
name = "secrets"
from = { listener = "mqtt", topic = "secrets/#" }
to = { weida = "/secrets", pattern = "publish" }
delivery = "at-most-once"
[[acl]]
principals = ["peer:*"]
listener = "asked"
subscribe = ["/events", "/not-there"]
"##;

/// The reply predicts the result of subscribing. A path that does not exist looks like a denied
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_reports_whether_a_peer_may_subscribe() {
    let gateway = TestTopology::start(TABLES).await;
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    let url = gateway.url_at(1, "/may-i");
    with_timeout("connect", requester.connect(&url))
        .await
        .unwrap();
    let query = async |path: &str| {
        let request = format!(r#"{{"path": "{path}", "filter": "plant.*.#"}}"#);
        let reply = with_timeout("the reply", requester.request(request.as_bytes())).await;
        let reply = reply.unwrap();
        assert_eq!(
            reply.meta().content_type.as_deref(),
            Some("application/json")
        );
        String::from_utf8(reply.collect(100).await.unwrap()).unwrap()
    };
    assert_eq!(query("/events").await, r#"{"granted":true}"#);
    for path in ["/secrets", "/not-there", "/may-i", ""] {
        assert_eq!(query(path).await, r#"{"granted":false}"#, "{path}");
    }
    // A query does not count as a rejected operation.
    let counted = weida_engine::metrics::RefusedOp::ALL.iter().map(|op| {
        gateway.rejection_count(1, *op, weida_engine::metrics::RefusedCause::NotAuthorized)
    });
    assert_eq!(counted.sum::<u64>(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_query_is_rejected_and_the_next_one_succeeds() {
    let gateway = TestTopology::start(TABLES).await;
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    let url = gateway.url_at(1, "/may-i");
    with_timeout("connect", requester.connect(&url))
        .await
        .unwrap();
    let long = "x".repeat(100_000);
    for request in [
        "",
        "{}",
        r#"{"path": "/events"}"#,
        r#"{"path": "/events", "filter": "a#"}"#,
        r#"{"path": "/events", "filter": "a", "peer": "sha256:00"}"#,
        &long,
    ] {
        let reply = with_timeout("the reply", requester.request(request.as_bytes())).await;
        assert!(
            matches!(reply, Err(Error::Rejected)),
            "{request:.40}: {reply:?}"
        );
    }
    let good = br#"{"path": "/events", "filter": "a"}"#;
    with_timeout("the reply", requester.request(good))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_queries_do_not_block_other_peers() {
    let gateway = TestTopology::start(TABLES).await;
    let slow_peer = Peer::new();
    let other_peer = Peer::new();
    let url = gateway.url_at(1, "/may-i");
    let stalling = slow_peer.runtime.requester(slow_peer.client_tls(&gateway));
    with_timeout("connect", stalling.connect(&url))
        .await
        .unwrap();
    let mut unfinished = Vec::new();
    for _ in 0..200 {
        let meta = weida::TransferMeta::default();
        let (mut request, reply) = with_timeout("open", stalling.open(meta)).await.unwrap();
        with_timeout("a partial write", request.write_chunk("{"))
            .await
            .unwrap();
        unfinished.push((request, Box::pin(reply.recv())));
    }
    let requester = other_peer
        .runtime
        .requester(other_peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&url))
        .await
        .unwrap();
    let request = br#"{"path": "/events", "filter": "a"}"#;
    with_timeout("the reply", requester.request(request))
        .await
        .unwrap();
    // Unfinished queries time out. If the other peer had waited for them, half would have ended by
    // now.
    let ended = tokio::time::timeout(std::time::Duration::ZERO, &mut unfinished[100].1).await;
    assert!(
        ended.is_err(),
        "the query waited behind the unfinished ones"
    );
}
