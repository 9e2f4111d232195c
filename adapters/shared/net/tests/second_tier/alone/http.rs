//! The connection pool, which dials if a connection does not return within a second.

use std::sync::atomic::Ordering::SeqCst;

use futures_util::future::join_all;
use weida_net::http::HttpOptions;
use weida_testkit::{TIMEOUT, eventually};

use crate::common::{post, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_has_no_more_connections_than_concurrent_requests_and_closes_them() {
    for concurrency in [1, 4] {
        let (client, counts, _server) = start(HttpOptions::default()).await;
        let worker = async |_| {
            for _ in 0..200 {
                post(&client, "/").await.unwrap();
            }
        };
        join_all((0..concurrency).map(worker)).await;
        let opened = counts.opened.load(SeqCst);
        assert!(opened <= concurrency, "{opened} connections");
        assert_eq!(counts.requests.load(SeqCst), 200 * concurrency);
        drop(client);
        let are_closed = || counts.closed.load(SeqCst) == counts.opened.load(SeqCst);
        assert!(eventually(are_closed, TIMEOUT).await);
    }
}
