//! Tests that an ACL query is answered before unfinished ones time out.

use crate::common::routes::{Peer, TestTopology, with_timeout};
use crate::common::tables::ACL_QUERY;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_queries_do_not_block_other_peers() {
    let gateway = TestTopology::start(ACL_QUERY).await;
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
