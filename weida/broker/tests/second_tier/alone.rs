//! Tests that need real seconds. They run one at a time.

use std::sync::Arc;

use weida_broker::{Message, QueueKind};

use crate::common::{Client, bind_relay, lossy_relay, with_queue};

/// A lost packet delays deliveries until the next consumer has subscribed.
#[tokio::test]
async fn consumers_that_follow_each_other_on_one_connection_keep_the_order() {
    let client = Client::new();
    with_queue(
        QueueKind::Subscriptions,
        &Arc::default(),
        async |queue, url| {
            let (socket, server, url) = bind_relay(url).await;
            let consume = async {
                // This keeps the connection open.
                let _other = client.consume(&url, Some("other")).await;
                client.consume(&url, Some("audit")).await.close().await;
                let payloads = Vec::from_iter((0..100).map(|number| format!("{number:3000}")));
                for payload in payloads.clone() {
                    queue.enqueue(Message::new("t", payload)).await.unwrap();
                }
                for payload in &payloads[..30] {
                    let consumer = client.consume(&url, Some("audit")).await;
                    let message = consumer.recv().await.unwrap();
                    assert_eq!(message.payload().trim_ascii(), payload.trim().as_bytes());
                    message.ack_pipelined();
                }
            };
            tokio::select! {
                () = lossy_relay(socket, server) => {}
                () = Box::pin(consume) => {}
            }
        },
    )
    .await;
}
