//! Late binds, restarts and high-water marks with each libzmq build.

use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use weida_testkit::free_address;
use weida_zmq::{
    Context, LiveOption, Message, PubSocket, PullSocket, PushSocket, SocketOptions, SubSocket,
};

use crate::zmq::peer::{Library, LibzmqPeer, TIMEOUT};

const SIZE: usize = 1000;

fn numbered(number: usize) -> Message {
    Message::multipart([
        b"topic".to_vec(),
        number.to_string().into_bytes(),
        vec![b'x'; SIZE],
    ])
}

fn fast_reconnect() -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(10));
    options
}

fn free_endpoint() -> String {
    format!("tcp://{}", free_address())
}

/// Sends before the peer has bound, and again after each restart of the peer.
async fn assert_late_bind_and_restart(library: Library) {
    let mut peer = LibzmqPeer::start(library).await;
    let endpoint = free_endpoint();
    let context = Context::new();
    let push = PushSocket::with_options(&context, fast_reconnect()).unwrap();
    push.connect(&endpoint).unwrap();
    for _ in 0..3 {
        for number in 0..10 {
            push.send(numbered(number)).await.unwrap();
        }
        let job =
            json!({"type": "PULL", "do": "receive", "bind": endpoint, "count": 10, "size": SIZE});
        peer.start_job(&job).await;
        assert_eq!(peer.finish_job().await, json!(10));
        // Wait for the disconnect, so that the next messages do not go to the old socket.
        while !push.peers().is_empty() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Checks that subscriptions survive publisher restarts, with libzmq in either role.
async fn assert_subscriptions_survive_restarts(library: Library) {
    let mut peer = LibzmqPeer::start(library).await;
    let endpoint = free_endpoint();
    let job = json!({
        "type": "SUB", "do": "receive", "connect": endpoint, "subscribe": ["topic"], "count": 30,
        "size": SIZE,
    });
    peer.start_job(&job).await;
    for round in 0..3 {
        let context = Context::new();
        let publisher = PubSocket::new(&context).unwrap();
        publisher.bind(&endpoint).unwrap();
        timeout(TIMEOUT, publisher.wait_for_subscribers(b"topic", 1))
            .await
            .unwrap()
            .unwrap();
        publisher.send("other").await.unwrap();
        for number in 0..10 {
            publisher.send(numbered(round * 10 + number)).await.unwrap();
        }
        publisher.close_within(TIMEOUT).await;
    }
    assert_eq!(peer.finish_job().await, json!(30));

    let context = Context::new();
    let sub = SubSocket::with_options(&context, fast_reconnect()).unwrap();
    sub.subscribe("topic").unwrap();
    let endpoint = free_endpoint();
    sub.connect(&endpoint).unwrap();
    for _ in 0..3 {
        let job =
            json!({"type": "XPUB", "do": "publish", "bind": endpoint, "count": 10, "size": SIZE});
        peer.start_job(&job).await;
        for number in 0..10 {
            let message = timeout(TIMEOUT, sub.recv()).await.unwrap().unwrap();
            assert_eq!(message, numbered(number));
        }
        assert_eq!(peer.finish_job().await, json!(10));
        while !sub.peers().is_empty() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Checks that the high-water marks block the sender and that no queued message is lost.
async fn assert_high_water_marks_block(library: Library) {
    let mut peer = LibzmqPeer::start(library).await;
    let context = Context::new();
    let mut options = fast_reconnect();
    options.send_hwm = 10;
    options.send_timeout = Some(Duration::from_millis(300));
    let push = PushSocket::with_options(&context, options).unwrap();
    let endpoint = push.bind("tcp://127.0.0.1:*").unwrap();
    let job = json!({
        "type": "PULL", "do": "receive", "connect": endpoint.as_str(), "count": 1000,
        "size": SIZE * 100, "hold": true,
        "options": {"RCVHWM": 10},
    });
    peer.start_job(&job).await;
    let large = |number: usize| {
        Message::multipart([
            b"topic".to_vec(),
            number.to_string().into_bytes(),
            vec![b'x'; SIZE * 100],
        ])
    };
    let mut sent = 0;
    while push.send(large(sent)).await.is_ok() {
        sent += 1;
        assert!(sent < 1000, "the sender was never blocked");
    }
    assert!(sent >= 20, "{sent}");
    push.set_option(LiveOption::SendTimeout(None)).unwrap();
    peer.resume().await;
    for number in sent..1000 {
        timeout(TIMEOUT, push.send(large(number)))
            .await
            .unwrap()
            .unwrap();
    }
    assert_eq!(peer.finish_job().await, json!(1000));
    drop(push);

    let mut options = fast_reconnect();
    options.recv_hwm = 10;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let job = json!({
        "type": "PUSH", "do": "flood", "connect": endpoint.as_str(), "size": SIZE * 100,
        "options": {"SNDHWM": 10},
    });
    peer.start_job(&job).await;
    // The test does not receive yet, so backpressure stops the peer.
    let queued = peer.finish_job().await.as_u64().unwrap();
    assert!((20..5000).contains(&queued), "{queued}");
    for number in 0..usize::try_from(queued).unwrap() {
        let message = timeout(TIMEOUT, pull.recv()).await.unwrap().unwrap();
        assert_eq!(message, large(number));
    }
}

#[tokio::test]
async fn late_bind_and_restarts_of_libzmq() {
    for library in Library::BOTH {
        assert_late_bind_and_restart(library).await;
    }
}

#[tokio::test]
async fn subscriptions_outlive_restarts_on_both_sides() {
    for library in Library::BOTH {
        assert_subscriptions_survive_restarts(library).await;
    }
}

#[tokio::test]
async fn high_water_marks_block_the_sender() {
    for library in Library::BOTH {
        assert_high_water_marks_block(library).await;
    }
}
