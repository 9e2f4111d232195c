//! Tests of the ACL query path, at which a peer can ask whether it may subscribe. The wire protocol
//! does not report denied subscriptions; see
//! `docs/internals/design.md#subscriptions-have-no-reply`.

use weida::Error;

use crate::common::routes::{Peer, TestTopology, with_timeout};
use crate::common::tables::ACL_QUERY;

/// The reply predicts the result of subscribing. A path that does not exist looks like a denied
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_reports_whether_a_peer_may_subscribe() {
    let gateway = TestTopology::start(ACL_QUERY).await;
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
    let gateway = TestTopology::start(ACL_QUERY).await;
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
