//! The behavior of a `zeromq` crate subscriber that an XPUB socket refuses.

use tokio::time::timeout;
use weida_testkit::TIMEOUT;
use weida_zmq::{Context, RefuseOutcome, SocketOptions, XPubEvent, XPubSocket};

/// The `zeromq` crate announces ZMTP 3.0, so it receives no ERROR. It reconnects automatically.
#[tokio::test]
async fn refused_zeromq_subscriber_is_disconnected_without_a_reason_and_reconnects() {
    use zeromq::{Socket, SocketRecv};

    let context = Context::new();
    let mut xpub = XPubSocket::with_admission(&context, SocketOptions::default()).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut refused = zeromq::SubSocket::new();
    refused.connect(endpoint.as_str()).await.unwrap();
    refused.subscribe("secret").await.unwrap();
    let refuse = async {
        for _ in 0..3 {
            loop {
                if let XPubEvent::Subscribe { .. } = xpub.recv().await.unwrap() {
                    break;
                }
            }
            let outcome = xpub.refuse("not allowed").unwrap();
            assert_eq!(outcome, RefuseOutcome::ClosedWithoutReason);
            xpub.send("secret").await.unwrap();
        }
    };
    tokio::select! {
        () = async { timeout(TIMEOUT, refuse).await.unwrap() } => {}
        leaked = refused.recv() => panic!("{leaked:?}"),
    }
    assert_eq!(xpub.counters().refused, 3);
    assert_eq!(xpub.topics_count(), 0);
}
