//! weida-zmq against the `zeromq` crate, in both roles. That crate supports only TCP and NULL.

mod refuse;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use weida_testkit::TIMEOUT;
use weida_zmq::{
    Context, DealerSocket, Message, PubSocket, PullSocket, PushSocket, RepSocket, ReqSocket,
    RouterSocket, SubSocket, XPubSocket, XSubSocket,
};
use zeromq::{Socket, SocketRecv, SocketSend, ZmqError, ZmqMessage};

const ANY_PORT: &str = "tcp://127.0.0.1:0";

/// Messages of one and of several frames, small and large.
fn messages() -> Vec<Vec<Bytes>> {
    let body = |size: usize| Bytes::from(vec![b'x'; size]);
    let topic = Bytes::from_static(b"topic");
    vec![
        vec![topic.clone()],
        vec![topic.clone(), Bytes::new(), body(255), body(256)],
        vec![topic, body(1 << 20)],
    ]
}

fn to_zeromq(frames: &[Bytes]) -> ZmqMessage {
    ZmqMessage::try_from(frames.to_vec()).unwrap()
}

/// Sends on a `zeromq` socket. A bound socket fails with `ReturnToSender` until it has registered
/// the peer, so this retries.
async fn send(socket: &mut impl SocketSend, frames: &[Bytes]) {
    while let Err(error) = socket.send(to_zeromq(frames)).await {
        assert!(
            matches!(error, ZmqError::ReturnToSender { .. }),
            "{error:?}"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Connects two sockets and runs the scenario twice, once with each side bound.
macro_rules! both_ways {
    ($ours:ident, $theirs:ident, |$us:pat_param, $them:ident| $scene:expr) => {
        for we_bind in [true, false] {
            let context = Context::new();
            let socket = $ours::new(&context).unwrap();
            let mut $them = zeromq::$theirs::new();
            if we_bind {
                let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
                $them.connect(endpoint.as_str()).await.unwrap();
            } else {
                let endpoint = $them.bind(ANY_PORT).await.unwrap();
                socket.connect(endpoint.to_string()).unwrap();
            }
            let connected = timeout(TIMEOUT, socket.wait_for_peers(1)).await;
            connected.unwrap().unwrap();
            println!(
                "{} {} we_bind={we_bind}",
                stringify!($ours),
                stringify!($theirs)
            );
            let $us = socket;
            timeout(TIMEOUT, async { $scene }).await.unwrap();
        }
    };
}

#[tokio::test]
async fn zeromq_crate_push_and_pull() {
    both_ways!(PushSocket, PullSocket, |us, them| {
        for frames in messages() {
            us.send(Message::multipart(frames.clone())).await.unwrap();
            assert_eq!(them.recv().await.unwrap().into_vec(), frames);
        }
    });
    both_ways!(PullSocket, PushSocket, |us, them| {
        for frames in messages() {
            send(&mut them, &frames).await;
            assert_eq!(us.recv().await.unwrap().frames(), frames);
        }
    });
}

#[tokio::test]
async fn zeromq_crate_req_and_rep() {
    both_ways!(ReqSocket, RepSocket, |mut us, them| {
        for frames in messages() {
            us.send(Message::multipart(frames.clone())).await.unwrap();
            let request = them.recv().await.unwrap();
            them.send(request).await.unwrap();
            assert_eq!(us.recv().await.unwrap().frames(), frames);
        }
    });
    both_ways!(RepSocket, ReqSocket, |mut us, them| {
        for frames in messages() {
            send(&mut them, &frames).await;
            let request = us.recv().await.unwrap();
            us.send(request).await.unwrap();
            assert_eq!(them.recv().await.unwrap().into_vec(), frames);
        }
    });
}

#[tokio::test]
async fn zeromq_crate_dealer_and_router() {
    both_ways!(DealerSocket, RouterSocket, |us, them| {
        for frames in messages() {
            us.send(Message::multipart(frames.clone())).await.unwrap();
            let request = them.recv().await.unwrap();
            them.send(request).await.unwrap();
            assert_eq!(us.recv().await.unwrap().frames(), frames);
        }
    });
    both_ways!(RouterSocket, DealerSocket, |us, them| {
        for frames in messages() {
            send(&mut them, &frames).await;
            let request = us.recv().await.unwrap();
            us.send(request).await.unwrap();
            assert_eq!(them.recv().await.unwrap().into_vec(), frames);
        }
    });
    both_ways!(DealerSocket, DealerSocket, |us, them| {
        for frames in messages() {
            us.send(Message::multipart(frames.clone())).await.unwrap();
            assert_eq!(them.recv().await.unwrap().into_vec(), frames);
            send(&mut them, &frames).await;
            assert_eq!(us.recv().await.unwrap().frames(), frames);
        }
    });
}

#[tokio::test]
async fn zeromq_crate_subscribes_to_us() {
    both_ways!(PubSocket, SubSocket, |us, them| {
        them.subscribe("topic").await.unwrap();
        us.wait_for_subscribers(b"topic", 1).await.unwrap();
        us.send("other").await.unwrap();
        for frames in messages() {
            us.send(Message::multipart(frames.clone())).await.unwrap();
            assert_eq!(them.recv().await.unwrap().into_vec(), frames);
        }
        them.unsubscribe("topic").await.unwrap();
        while us.topics_count() > 0 {
            tokio::task::yield_now().await;
        }
    });
    both_ways!(XPubSocket, XSubSocket, |mut us, them| {
        them.subscribe("topic").await.unwrap();
        assert_eq!(us.recv_raw().await.unwrap().first(), &b"\x01topic"[..]);
        us.send("topic 1").await.unwrap();
        assert_eq!(them.recv().await.unwrap().into_vec(), ["topic 1"]);
    });
}

#[tokio::test]
async fn zeromq_crate_publishes_to_us() {
    both_ways!(SubSocket, XPubSocket, |us, them| {
        us.subscribe("topic").unwrap();
        assert_eq!(them.recv().await.unwrap().into_vec(), [&b"\x01topic"[..]]);
        them.send("other".into()).await.unwrap();
        for frames in messages() {
            send(&mut them, &frames).await;
            assert_eq!(us.recv().await.unwrap().frames(), frames);
        }
    });
    both_ways!(XSubSocket, PubSocket, |us, them| {
        us.subscribe("topic").unwrap();
        // PUB does not report subscriptions, so send until a message arrives.
        loop {
            them.send("topic 1".into()).await.unwrap();
            let received = timeout(Duration::from_millis(20), us.recv()).await;
            if let Ok(message) = received {
                assert_eq!(message.unwrap().first(), "topic 1");
                break;
            }
        }
    });
}
