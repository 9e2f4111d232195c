//! What libzmq subscribers go through when our XPUB refuses them. [zmq 14]

use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use weida_zmq::{Context, SocketOptions, XPubEvent, XPubSocket};

use crate::peer::{LIMIT, Library, Peer};

/// Refuses everybody until the job is done; says how often.
async fn refuse_all(options: SocketOptions) -> (serde_json::Value, u64) {
    let mut peer = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    peer.job(&json!({
        "type": "SUB", "do": "watch", "watched": endpoint.as_str(), "subscribe": ["secret"], "seconds": 3,
    }))
    .await;
    let mut refused = 0;
    let result = {
        let done = peer.done();
        tokio::pin!(done);
        loop {
            tokio::select! {
                result = &mut done => break result,
                event = xpub.recv() => {
                    if let XPubEvent::Subscribe { .. } = event.unwrap() {
                        xpub.refuse("not allowed").unwrap();
                        xpub.send("secret").await.unwrap();
                        refused += 1;
                    }
                }
            }
        }
    };
    (result, refused)
}

/// libzmq ignores ERROR in traffic, comes back after our close, and is slowed down from the third time on.
#[tokio::test]
async fn zmq_14_libzmq_comes_back_and_is_slowed_down() {
    let (seen, refused) = refuse_all(SocketOptions::default()).await;
    assert_eq!(seen["messages"], json!([]), "nothing leaks");
    assert!(
        (3..=5).contains(&refused),
        "{refused} refusals in 3 s: {seen}"
    );
    assert!(
        seen["events"]["DISCONNECTED"].as_u64().unwrap() >= 2,
        "{seen}"
    );
}

/// A second libzmq subscriber receives nothing on an admitted prefix, however often it reconnects.
#[tokio::test]
async fn libzmq_receives_only_after_its_own_admission() {
    let mut admitted = Peer::start(Library::Wheel).await;
    let mut intruder = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, SocketOptions::default()).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let watch = json!({
        "type": "SUB", "do": "watch", "watched": endpoint.as_str(), "subscribe": ["secret"], "seconds": 3,
    });
    admitted.job(&watch).await;
    let first = timeout(LIMIT, xpub.recv()).await.unwrap().unwrap();
    let XPubEvent::Subscribe { prefix, token, .. } = first else {
        panic!("{first:?}");
    };
    xpub.send("secret before admission").await.unwrap();
    assert!(xpub.admit(token, prefix));
    xpub.send("secret").await.unwrap();

    intruder.job(&watch).await;
    let done = intruder.done();
    tokio::pin!(done);
    let intruder_saw = loop {
        tokio::select! {
            result = &mut done => break result,
            event = xpub.recv() => {
                if let XPubEvent::Subscribe { .. } = event.unwrap() {
                    xpub.send("secret").await.unwrap();
                    // A leaked message would be written now; the refusal would discard it.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    xpub.refuse("not allowed").ok();
                }
            }
        }
    };
    assert_eq!(intruder_saw["messages"], json!([]));
    assert!(xpub.counters().refused >= 2, "{intruder_saw}");
    assert_eq!(admitted.done().await["messages"][0], "secret");
}

/// With hold-down the second try meets ERROR in the handshake, and libzmq never tries again.
#[tokio::test]
async fn zmq_14_hold_down_ends_the_tries_of_libzmq() {
    let mut options = SocketOptions::default();
    options.refuse_hold_down = Some(Duration::from_secs(60));
    options.refuse_hold_down_by_ip = true;
    let (seen, refused) = timeout(Duration::from_secs(20), refuse_all(options))
        .await
        .unwrap();
    assert_eq!(seen["messages"], json!([]));
    assert_eq!(refused, 1, "{seen}");
    assert!(seen["events"]["CONNECTED"].as_u64().unwrap() <= 2, "{seen}");
}
