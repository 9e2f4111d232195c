//! Proxies: forwarder, queue and streamer. [zmq 13]

use std::time::Duration;

use weida_zmq::{
    Context, DealerSocket, Error, PairSocket, ProxyCommand, PubSocket, PullSocket, PushSocket,
    RepSocket, ReqSocket, RouterSocket, SubSocket, XPubSocket, XSubSocket, proxy, proxy_steerable,
};

use crate::support::{eventually, soon};

/// libzmq#3927: a publisher that comes late learns what was subscribed before.
#[tokio::test]
async fn zmq_19_10_a_late_publisher_learns_the_subscriptions_through_a_proxy() {
    let context = Context::new();
    let front = XSubSocket::new(&context).unwrap();
    let publishers = front.bind("tcp://127.0.0.1:*").unwrap();
    let back = XPubSocket::new(&context).unwrap();
    let subscribers = back.bind("tcp://127.0.0.1:*").unwrap();
    let capture = PairSocket::new(&context).unwrap();
    capture.bind("inproc://capture").unwrap();
    let seen = PairSocket::new(&context).unwrap();
    seen.connect("inproc://capture").unwrap();
    let scene = async {
        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        sub.connect(&subscribers).unwrap();
        eventually(|| back.topics_count() == 1).await;
        let publisher = PubSocket::new(&context).unwrap();
        publisher.connect(&publishers).unwrap();
        soon(publisher.wait_for_subscribers(b"A", 1)).await.unwrap();
        publisher.send("A1").await.unwrap();
        assert_eq!(soon(sub.recv()).await.unwrap().first(), "A1");
        assert_eq!(
            soon(seen.recv()).await.unwrap().first(),
            &b"\x01A"[..],
            "subscriptions are captured too"
        );
        assert_eq!(soon(seen.recv()).await.unwrap().first(), "A1");
        context.shutdown(Duration::from_millis(100)).await;
    };
    let (ended, ()) = tokio::join!(proxy(&front, &back, Some(&capture)), scene);
    assert_eq!(ended, Err(Error::Terminated));
}

#[tokio::test]
async fn zmq_13_a_queue_can_be_paused_asked_and_ended() {
    let context = Context::new();
    let front = RouterSocket::new(&context).unwrap();
    let clients = front.bind("tcp://127.0.0.1:*").unwrap();
    let back = DealerSocket::new(&context).unwrap();
    let workers = back.bind("tcp://127.0.0.1:*").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scene = async {
        let mut rep = RepSocket::new(&context).unwrap();
        rep.connect(&workers).unwrap();
        let mut req = ReqSocket::new(&context).unwrap();
        req.connect(&clients).unwrap();
        for _ in 0..3 {
            req.send("12345").await.unwrap();
            let request = soon(rep.recv()).await.unwrap();
            rep.send(request).await.unwrap();
            assert_eq!(soon(req.recv()).await.unwrap().first(), "12345");
        }
        let passed = control.statistics().await.unwrap();
        assert_eq!(
            (
                passed.front_in,
                passed.back_out,
                passed.back_in,
                passed.front_out
            ),
            (3, 3, 3, 3)
        );
        control.send(ProxyCommand::Pause).await.unwrap();
        control.statistics().await.unwrap();
        req.send("held").await.unwrap();
        eventually(|| front.peers()[0].recv_queue == 1).await;
        assert!(rep.try_recv().is_err());
        control.send(ProxyCommand::Resume).await.unwrap();
        assert_eq!(soon(rep.recv()).await.unwrap().first(), "held");
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (ended, ()) = tokio::join!(running, scene);
    assert_eq!(ended, Ok(()));
}

/// A direction that is stuck does not hold the other one up.
#[tokio::test]
async fn zmq_13_a_stuck_direction_leaves_the_other_alone() {
    let context = Context::new();
    let front = DealerSocket::new(&context).unwrap();
    front.bind("inproc://front").unwrap();
    let back = DealerSocket::new(&context).unwrap();
    back.bind("inproc://back").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scene = async {
        let a = DealerSocket::new(&context).unwrap();
        a.connect("inproc://front").unwrap();
        let b = DealerSocket::new(&context).unwrap();
        b.connect("inproc://back").unwrap();
        let mut limited = weida_zmq::SocketOptions::default();
        limited.send_timeout = Some(Duration::from_millis(100));
        let flood = DealerSocket::with_options(&context, limited).unwrap();
        flood.connect("inproc://front").unwrap();
        soon(back.wait_for_peers(1)).await.unwrap();
        while flood.send("flood").await.is_ok() {}
        b.send("against the stream").await.unwrap();
        b.send("and again").await.unwrap();
        soon(a.recv()).await.unwrap();
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (ended, ()) = tokio::join!(running, scene);
    assert_eq!(ended, Ok(()));
}

#[tokio::test]
async fn zmq_13_a_streamer_moves_one_way() {
    let context = Context::new();
    let front = PullSocket::new(&context).unwrap();
    front.bind("inproc://in").unwrap();
    let back = PushSocket::new(&context).unwrap();
    back.bind("inproc://out").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scene = async {
        let push = PushSocket::new(&context).unwrap();
        push.connect("inproc://in").unwrap();
        let pull = PullSocket::new(&context).unwrap();
        pull.connect("inproc://out").unwrap();
        push.send("x").await.unwrap();
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (ended, ()) = tokio::join!(running, scene);
    assert_eq!(ended, Ok(()));
}

/// The control words of libzmq, by a REQ that gets its replies.
#[tokio::test]
async fn zmq_20_proxy_steerable_obeys_a_socket() {
    let context = Context::new();
    let front = PullSocket::new(&context).unwrap();
    let endpoint = front.bind("inproc://front").unwrap();
    let back = PushSocket::new(&context).unwrap();
    back.bind("inproc://back").unwrap();
    let control = RepSocket::new(&context).unwrap();
    control.bind("inproc://control").unwrap();
    let scene = async {
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        let pull = PullSocket::new(&context).unwrap();
        pull.connect("inproc://back").unwrap();
        let mut steer = ReqSocket::new(&context).unwrap();
        steer.connect("inproc://control").unwrap();
        let mut say = async |word: &'static str| {
            steer.send(word).await.unwrap();
            soon(steer.recv()).await.unwrap()
        };
        push.send("12345").await.unwrap();
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "12345");
        assert_eq!(say("PAUSE").await.frames(), [""]);
        push.send("678").await.unwrap();
        let numbers: Vec<u64> = say("STATISTICS")
            .await
            .frames()
            .iter()
            .map(|frame| u64::from_ne_bytes(frame[..].try_into().unwrap()))
            .collect();
        assert_eq!(numbers, [1, 5, 0, 0, 0, 0, 1, 5]);
        assert!(pull.try_recv().is_err(), "the proxy is paused");
        assert_eq!(say("nonsense").await.frames(), [""]);
        assert_eq!(say("RESUME").await.frames(), [""]);
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "678");
        assert_eq!(say("TERMINATE").await.frames(), [""]);
    };
    let running = weida_zmq::proxy_controlled(&front, &back, None, &control);
    let (ended, ()) = soon(async { tokio::join!(running, scene) }).await;
    assert_eq!(ended, Ok(()));
}

/// A full end is felt at the beginning: a proxy holds one message and no queue of its own.
#[tokio::test]
async fn zmq_20_proxy_hwm_passes_the_pressure_on() {
    let context = Context::new();
    let mut small = weida_zmq::SocketOptions::default();
    small.send_hwm = 2;
    small.recv_hwm = 2;
    let front = PullSocket::with_options(&context, small.clone()).unwrap();
    let endpoint = front.bind("inproc://front").unwrap();
    let back = PushSocket::with_options(&context, small.clone()).unwrap();
    back.bind("inproc://back").unwrap();
    let pull = PullSocket::with_options(&context, small.clone()).unwrap();
    pull.connect("inproc://back").unwrap();
    let scene = async {
        let push = PushSocket::with_options(&context, small).unwrap();
        push.connect(&endpoint).unwrap();
        let mut taken = 0;
        for _ in 0..500 {
            taken += usize::from(push.try_send(taken.to_string()).is_ok());
            tokio::task::yield_now().await;
        }
        assert!((8..=9).contains(&taken), "{taken}");
        for number in 0..taken {
            let message = soon(pull.recv()).await.unwrap();
            assert_eq!(message.first(), number.to_string().as_bytes());
        }
    };
    tokio::select! {
        ended = proxy(&front, &back, None) => panic!("{ended:?}"),
        () = scene => {}
    }
}
