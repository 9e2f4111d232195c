//! Interoperability of publish/subscribe.

use weida_testkit::{TIMEOUT, wait_for};

use super::*;

async fn next_message(subscriber: &client::Subscriber) -> (String, Vec<u8>) {
    let transfer = with_timeout("a copy", subscriber.recv()).await.unwrap();
    let topic = transfer.meta().topic.clone().unwrap();
    (
        topic,
        with_timeout("its body", transfer.collect(1 << 20))
            .await
            .unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_filters_yield_one_copy() {
    let server = Server::start().await;
    let publisher = server.listener.publisher("/md").unwrap();
    let client = client_runtime();
    let subscriber = client.subscriber(client::Trust::by_address());
    subscriber.subscribe("px.*").await.unwrap();
    subscriber.subscribe("px.#").await.unwrap();
    subscriber.subscribe("px.#").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_for("two filters", || publisher.filter_count() == 2).await;
    assert_eq!(publisher.subscriber_count(), 1);
    assert_eq!(publisher.publish("fx.eur", "no").unwrap(), 0);
    assert_eq!(publisher.publish("px.eur", "1.08").unwrap(), 1);
    assert_eq!(
        next_message(&subscriber).await,
        ("px.eur".to_owned(), b"1.08".to_vec())
    );
    assert_eq!(publisher.publish("px", "parent").unwrap(), 1);
    assert_eq!(next_message(&subscriber).await.0, "px");
    subscriber.unsubscribe("px.#").await.unwrap();
    wait_for("one filter", || publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("px.a.b", "no").unwrap(), 0);
    assert_eq!(publisher.publish("px.", "").unwrap(), 1);
    assert_eq!(
        next_message(&subscriber).await,
        ("px.".to_owned(), Vec::new())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_waits_for_its_publisher() {
    let server = Server::start().await;
    let client = client_runtime();
    let subscriber = client.subscriber(client::Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/late")))
        .await
        .unwrap();
    // The SUBSCRIBE usually arrives before the publisher is registered. It must work in either
    // order.
    let publisher = server.listener.publisher("/late").unwrap();
    wait_for("the recorded filter", || publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("any.topic", "x").unwrap(), 1);
    assert_eq!(next_message(&subscriber).await.0, "any.topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn streaming_publish_arrives_complete() {
    let server = Server::start().await;
    let publisher = server.listener.publisher("/md").unwrap();
    let client = client_runtime();
    let subscriber = client.subscriber(client::Trust::by_address());
    subscriber.subscribe("big").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_for("the filter", || publisher.filter_count() == 1).await;
    let body = test_payload(3 * 1024 * 1024);
    let sending = async {
        let mut fan_out = publisher.open("big");
        for chunk in body.chunks(100_000) {
            fan_out.write_within(chunk.to_vec(), TIMEOUT).await.unwrap();
        }
        assert_eq!(fan_out.finish(), 1);
    };
    let receiving = async {
        let transfer = subscriber.recv().await.unwrap();
        transfer.collect(4 << 20).await.unwrap()
    };
    let ((), received) =
        with_timeout("the stream", async { tokio::join!(sending, receiving) }).await;
    assert!(received == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn reconnect_resubscribes() {
    // A process that another test is spawning would hold the first socket until it calls exec.
    if !weida_testkit::in_own_process() {
        return;
    }
    let identity = server::Identity::generate().unwrap();
    let first = Server::start_with(
        server::RuntimeConfig::for_test(),
        identity.clone(),
        |identity| identity.into(),
        weida_testkit::free_address(),
    )
    .await;
    let publisher = first.listener.publisher("/md").unwrap();
    let client = client_runtime();
    let subscriber = client.subscriber(client::Trust::by_address());
    subscriber.subscribe("px.*").await.unwrap();
    with_timeout("connect", subscriber.connect(&first.url("/md")))
        .await
        .unwrap();
    wait_for("the filter", || publisher.filter_count() == 1).await;
    let bind = first.binding.local_addr();
    drop(publisher);
    with_timeout("shutdown", first.runtime.shutdown()).await;

    let second = Server::start_with(
        server::RuntimeConfig::for_test(),
        identity,
        |identity| identity.into(),
        bind,
    )
    .await;
    let publisher = second.listener.publisher("/md").unwrap();
    wait_for("the filter again", || publisher.filter_count() == 1).await;
    publisher.publish("px.eur", "back").unwrap();
    assert_eq!(
        next_message(&subscriber).await,
        ("px.eur".to_owned(), b"back".to_vec())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drops_for_a_stalled_subscriber_are_counted() {
    let mut config = server::RuntimeConfig::for_test();
    config.limits.subscriber_buffer_bytes = 256 * 1024;
    let server = Server::start_with(
        config,
        server::Identity::generate().unwrap(),
        |identity| identity.into(),
        loopback(),
    )
    .await;
    let publisher = server.listener.publisher("/md").unwrap();
    let client = client_runtime_with(|config| {
        config.endpoint_queue = 4;
        config.limits.max_concurrent_uni_streams = 8;
    });
    let subscriber = client.subscriber(client::Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_for("the filter", || publisher.filter_count() == 1).await;
    let payload = bytes::Bytes::from(test_payload(16 * 1024));
    for _ in 0..500 {
        publisher.publish("flood", payload.clone()).unwrap();
    }
    assert!(publisher.dropped() > 0);
    assert_eq!(
        publisher.dropped_on("flood").unwrap().total(),
        publisher.dropped()
    );
    // The subscription survives its drops.
    assert_eq!(publisher.filter_count(), 1);
    assert_eq!(next_message(&subscriber).await.1.len(), 16 * 1024);
}
