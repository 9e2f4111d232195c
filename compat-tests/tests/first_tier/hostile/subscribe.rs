//! Tests that SUBSCRIBE gets no response, and that a draining runtime rejects new streams.

use std::net::SocketAddr;

use weida::{Admission, Identity, Listener, Runtime, RuntimeConfig};
use weida_core::codes;
use weida_testkit::wait_until;

use crate::common::config::TestConfig as _;
use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::implementation::{self, Implementation, Tuning};
use crate::common::hostile::raw::{
    DialOptions, HELLO, Raw, assert_reset, assert_stopped, data, loopback, subscription,
    with_step_timeout,
};
use crate::common::hostile::relay::Relay;
use crate::common::hostile::{test_both_runtimes, test_both_runtimes_and_roles};

test_both_runtimes_and_roles! {
    subscribe_gets_no_response
}

test_both_runtimes! {
    draining_runtime_rejects_new_streams
}

async fn subscribe_gets_no_response(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    for kind in [3, 3, 4, 4] {
        for filter in ["", "a.*", "plant.#"] {
            for path in ["/md", "/absent", "/jobs"] {
                let mut stream = fixture
                    .raw
                    .open_uni(&subscription(kind, path, filter))
                    .await;
                stream.finish().unwrap();
                // The stream is acknowledged and not stopped.
                let end = with_step_timeout(stream.stopped()).await;
                assert_eq!(end, Ok(None));
            }
        }
    }
    fixture.raw.assert_idle().await;
    fixture.assert_alive().await;
}

/// Binds `listener` on loopback.
async fn bind(listener: &Listener) -> (SocketAddr, weida::Binding) {
    let identity = Identity::generate().unwrap();
    let binding = listener.bind_quic(loopback(), identity).await.unwrap();
    (binding.local_addr(), binding)
}

/// Subscribes at `server` and records everything that the subscriber can observe.
async fn observe(server: SocketAddr, publish: impl FnOnce()) -> Vec<String> {
    let raw = DialOptions::default().dial(server).await.unwrap();
    raw.write_stream(HELLO).await;
    let mut observations = vec![format!("{:02X?}", raw.read_stream().await)];
    let mut stream = raw.open_uni(&subscription(3, "/md", "a.*")).await;
    stream.finish().unwrap();
    observations.push(format!("{:?}", with_step_timeout(stream.stopped()).await));
    // The response to a later request shows that the SUBSCRIBE has been processed.
    observations.push(format!("{:02X?}", raw.request(&data("/absent")).await));
    publish();
    raw.assert_idle().await;
    observations.push(format!("{:?}", raw.connection.close_reason()));
    observations
}

/// Compares a subscription without a match, one without a publisher, and a declined one.
#[tokio::test]
async fn subscription_outcomes_are_indistinguishable() {
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();

    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let (server, _binding) = bind(&listener).await;
    let recorded = observe(server, || {
        assert_eq!(publisher.publish("b.c", "no match").unwrap(), 0);
    })
    .await;

    let other = runtime.listener();
    let _puller = other.puller("/jobs").unwrap();
    let (server, _binding) = bind(&other).await;
    let ignored = observe(server, || {}).await;

    let third = runtime.listener();
    let publisher = third.publisher("/md").unwrap();
    let publisher = publisher.with_admission(|_| Admission::DeclineCopies);
    let (server, _binding) = bind(&third).await;
    let declined = observe(server, || {
        publisher.publish("a.b", "declined").unwrap();
    })
    .await;
    assert_eq!(publisher.dropped_on("a.b").unwrap().declined, 1);

    assert_eq!(recorded, ignored);
    assert_eq!(recorded, declined);
}

/// An unacknowledged reply keeps the drain in progress.
async fn draining_runtime_rejects_new_streams(implementation: Implementation) {
    let server = implementation::serve(implementation, &Tuning::default()).await;
    let raw = Raw::dial(server.addr).await;
    // Before the drain, a stream is rejected only for its unknown path.
    let (early, _reply) = raw.open_bi(&data("/absent")).await;
    assert_stopped(&early, 8).await;

    let relay = Relay::start(server.addr).await;
    relay.set_open(true);
    let slow = Raw::dial(relay.addr).await;
    relay.set_open(false);
    let (mut send, mut reply) = slow.open_bi(&data("/echo")).await;
    send.finish().unwrap();
    // Wait for the reply and its retransmissions.
    relay.wait_for_packets(3).await;
    // Those may have been other packets. The server answers requests in order.
    raw.request(&data("/echo")).await;

    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(server.drain);
    // Retry until the drain has started.
    let code = loop {
        let late = raw.open_uni(&data("/absent")).await;
        let code = with_step_timeout(late.stopped()).await.unwrap();
        if code != Some(8_u32.into()) {
            break code;
        }
    };
    assert_eq!(code, Some(6_u32.into()));
    // Control frames are rejected too.
    let late = raw.open_uni(&subscription(3, "/md", "")).await;
    assert_stopped(&late, 6).await;
    let (late, mut response) = raw.open_bi(&data("/echo")).await;
    assert_stopped(&late, 6).await;
    assert_reset(&mut response, 6).await;
    // New connections are refused.
    assert!(DialOptions::default().dial(server.addr).await.is_err());
    raw.assert_open();
    // The drain completes once the reply is delivered.
    relay.set_open(true);
    let reply = with_step_timeout(reply.read_to_end(64)).await.unwrap();
    assert_eq!(reply, b"\x57\x01\x01\xA0");
    raw.assert_closed_with(6).await;
    slow.assert_closed_with(6).await;
    drop(server.guard);
}

/// Positive control for the tests above: a matching subscription does receive something.
#[tokio::test]
async fn matching_subscriber_receives_only_the_message() {
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let (server, _binding) = bind(&listener).await;
    let raw = Raw::dial(server).await;
    raw.write_stream(&subscription(3, "/md", "a.*")).await;
    wait_until(|| publisher.subscriber_count() == 1).await;
    assert_eq!(publisher.publish("a.b", "x").unwrap(), 1);
    let copy = crate::common::hostile::raw::data_with("/md", 2, b"\x01\x01\x05\x63a.b");
    assert_eq!(raw.read_stream().await, [&copy[..], b"x"].concat());
    raw.assert_idle().await;
}

#[tokio::test]
async fn subscriptions_are_removed_with_their_connection() {
    let config = RuntimeConfig::for_test();
    assert_eq!(config.limits.max_subscriptions, 256);
    let runtime = Runtime::new(config).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let identity = Identity::generate().unwrap();
    let binding = listener.bind_quic(loopback(), identity).await.unwrap();

    let modest = Raw::dial(binding.local_addr()).await;
    modest.write_stream(&subscription(3, "/md", "a.b")).await;
    let greedy = Raw::dial(binding.local_addr()).await;
    for index in 0..256 {
        greedy
            .write_stream(&subscription(3, "/md", &format!("a.{index}")))
            .await;
    }
    wait_until(|| publisher.filter_count() == 257).await;
    assert_eq!(publisher.subscriber_count(), 2);
    greedy.assert_open();

    greedy
        .write_stream(&subscription(3, "/md", "one more"))
        .await;
    greedy.assert_closed_with(codes::LIMIT_EXCEEDED).await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.subscriber_count(), 1);
    modest.assert_open();

    // A close by the peer also removes its subscriptions.
    modest.connection.close(0_u32.into(), b"");
    wait_until(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.subscriber_count(), 0);
}
