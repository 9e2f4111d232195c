//! The behavior of libzmq subscribers that an XPUB socket refuses.

use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use weida_zmq::{Context, SocketOptions, XPubEvent, XPubSocket};

use crate::zmq::peer::{Library, LibzmqPeer, TIMEOUT};

/// Refuses every subscription until the job ends. Returns the peer's report and the number of
/// refusals.
async fn refuse_all(options: SocketOptions) -> (serde_json::Value, u64) {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    peer.start_job(&json!({
        "type": "SUB", "do": "watch", "watched": endpoint.as_str(), "subscribe": ["secret"],
        "seconds": 3,
    }))
    .await;
    let mut refused = 0;
    let result = {
        let done = peer.finish_job();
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

/// libzmq ignores ERROR after the handshake and reconnects. The XPUB socket delays its third and
/// later attempts.
#[tokio::test]
async fn reconnecting_libzmq_is_slowed_down() {
    let (report, refused) = refuse_all(SocketOptions::default()).await;
    assert_eq!(report["messages"], json!([]), "nothing leaks");
    assert!(
        (3..=5).contains(&refused),
        "{refused} refusals in 3 s: {report}"
    );
    assert!(
        report["events"]["DISCONNECTED"].as_u64().unwrap() >= 2,
        "{report}"
    );
}

/// After one subscriber is admitted to a prefix, a second one receives nothing on that prefix,
/// however often it reconnects.
#[tokio::test]
async fn libzmq_receives_only_after_its_own_admission() {
    let mut admitted = LibzmqPeer::start(Library::Wheel).await;
    let mut intruder = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, SocketOptions::default()).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let watch = json!({
        "type": "SUB", "do": "watch", "watched": endpoint.as_str(), "subscribe": ["secret"],
        "seconds": 3,
    });
    admitted.start_job(&watch).await;
    let first = timeout(TIMEOUT, xpub.recv()).await.unwrap().unwrap();
    let XPubEvent::Subscribe { prefix, token, .. } = first else {
        panic!("{first:?}");
    };
    xpub.send("secret before admission").await.unwrap();
    assert!(xpub.admit(token, prefix));
    xpub.send("secret").await.unwrap();

    intruder.start_job(&watch).await;
    let done = intruder.finish_job();
    tokio::pin!(done);
    let intruder_report = loop {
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
    assert_eq!(intruder_report["messages"], json!([]));
    assert!(xpub.counters().refused >= 2, "{intruder_report}");
    assert_eq!(admitted.finish_job().await["messages"][0], "secret");
}

/// With `refuse_hold_down`, the second attempt gets ERROR during the handshake, and libzmq stops.
#[tokio::test]
async fn hold_down_stops_libzmq_from_reconnecting() {
    let mut options = SocketOptions::default();
    options.refuse_hold_down = Some(Duration::from_secs(60));
    options.refuse_hold_down_by_ip = true;
    let (report, refused) = timeout(Duration::from_secs(20), refuse_all(options))
        .await
        .unwrap();
    assert_eq!(report["messages"], json!([]));
    assert_eq!(refused, 1, "{report}");
    assert!(
        report["events"]["CONNECTED"].as_u64().unwrap() <= 2,
        "{report}"
    );
}

#[tokio::test]
async fn libzmq_keeps_its_connection_and_other_prefixes_after_a_revocation() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, SocketOptions::default()).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    peer.start_job(&json!({
        "type": "SUB", "do": "watch", "watched": endpoint.as_str(),
        "subscribe": ["news", "prices"], "seconds": 3,
    }))
    .await;
    while xpub.topics_count() < 2 {
        let event = timeout(TIMEOUT, xpub.recv()).await.unwrap().unwrap();
        if let XPubEvent::Subscribe { prefix, token, .. } = event {
            assert!(xpub.admit(token, &prefix));
        }
    }
    xpub.send("prices 1").await.unwrap();
    let token = xpub.peers()[0].token();
    assert!(xpub.revoke(token, "prices"));
    xpub.send("prices 2").await.unwrap();
    xpub.send("news 1").await.unwrap();
    let report = peer.finish_job().await;
    assert_eq!(report["messages"], json!(["prices 1", "news 1"]));
    assert!(report["events"]["DISCONNECTED"].is_null(), "{report}");
}
