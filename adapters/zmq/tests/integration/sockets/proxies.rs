//! Tests of the proxy functions.

use std::time::Duration;

use weida_testkit::{SteppedClock, wait_until};
use weida_zmq::{
    Context, DealerSocket, Error, PairSocket, ProxyCommand, PubSocket, PullSocket, PushSocket,
    RepSocket, ReqSocket, RouterSocket, SocketOptions, SubSocket, XPubEvent, XPubSocket,
    XSubSocket, proxy, proxy_steerable,
};

use crate::sockets::support::with_timeout;

/// Regression test for zeromq/libzmq#3927.
#[tokio::test]
async fn late_publisher_receives_existing_subscriptions() {
    let context = Context::new();
    let front = XSubSocket::new(&context).unwrap();
    let publishers = front.bind("tcp://127.0.0.1:*").unwrap();
    let back = XPubSocket::new(&context).unwrap();
    let subscribers = back.bind("tcp://127.0.0.1:*").unwrap();
    let capture = PairSocket::new(&context).unwrap();
    capture.bind("inproc://capture").unwrap();
    let captured = PairSocket::new(&context).unwrap();
    captured.connect("inproc://capture").unwrap();
    let scenario = async {
        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        sub.connect(&subscribers).unwrap();
        wait_until(|| back.topics_count() == 1).await;
        let publisher = PubSocket::new(&context).unwrap();
        publisher.connect(&publishers).unwrap();
        with_timeout(publisher.wait_for_subscribers(b"A", 1))
            .await
            .unwrap();
        publisher.send("A1").await.unwrap();
        assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A1");
        assert_eq!(
            with_timeout(captured.recv()).await.unwrap().first(),
            &b"\x01A"[..],
            "subscriptions are captured too"
        );
        assert_eq!(with_timeout(captured.recv()).await.unwrap().first(), "A1");
        context.shutdown(Duration::from_millis(100)).await;
    };
    let (result, ()) = tokio::join!(proxy(&front, &back, Some(&capture)), scenario);
    assert_eq!(result, Err(Error::Terminated));
}

#[tokio::test]
async fn steerable_proxy_pauses_resumes_and_terminates() {
    let context = Context::new();
    let front = RouterSocket::new(&context).unwrap();
    let clients = front.bind("tcp://127.0.0.1:*").unwrap();
    let back = DealerSocket::new(&context).unwrap();
    let workers = back.bind("tcp://127.0.0.1:*").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scenario = async {
        let mut rep = RepSocket::new(&context).unwrap();
        rep.connect(&workers).unwrap();
        let mut req = ReqSocket::new(&context).unwrap();
        req.connect(&clients).unwrap();
        for _ in 0..3 {
            req.send("12345").await.unwrap();
            let request = with_timeout(rep.recv()).await.unwrap();
            rep.send(request).await.unwrap();
            assert_eq!(with_timeout(req.recv()).await.unwrap().first(), "12345");
        }
        let stats = control.statistics().await.unwrap();
        assert_eq!(
            (
                stats.front_in,
                stats.back_out,
                stats.back_in,
                stats.front_out
            ),
            (3, 3, 3, 3)
        );
        control.send(ProxyCommand::Pause).await.unwrap();
        control.statistics().await.unwrap();
        req.send("held").await.unwrap();
        wait_until(|| front.peers()[0].recv_queue == 1).await;
        assert!(rep.try_recv().is_err());
        control.send(ProxyCommand::Resume).await.unwrap();
        assert_eq!(with_timeout(rep.recv()).await.unwrap().first(), "held");
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (result, ()) = tokio::join!(running, scenario);
    assert_eq!(result, Ok(()));
}

#[tokio::test]
async fn blocked_direction_does_not_block_the_other() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let front = DealerSocket::new(&context).unwrap();
    front.bind("inproc://front").unwrap();
    let back = DealerSocket::new(&context).unwrap();
    back.bind("inproc://back").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scenario = async {
        let a = DealerSocket::new(&context).unwrap();
        a.connect("inproc://front").unwrap();
        let b = DealerSocket::new(&context).unwrap();
        b.connect("inproc://back").unwrap();
        let mut limited = SocketOptions::default();
        limited.send_timeout = Some(Duration::from_millis(100));
        let flood = DealerSocket::with_options(&context, limited).unwrap();
        flood.connect("inproc://front").unwrap();
        with_timeout(back.wait_for_peers(1)).await.unwrap();
        while flood.send("flood").await.is_ok() {}
        b.send("against the stream").await.unwrap();
        b.send("and again").await.unwrap();
        with_timeout(a.recv()).await.unwrap();
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (result, ()) = tokio::join!(running, scenario);
    assert_eq!(result, Ok(()));
}

#[tokio::test]
async fn pull_push_proxy_forwards_messages() {
    let context = Context::new();
    let front = PullSocket::new(&context).unwrap();
    front.bind("inproc://in").unwrap();
    let back = PushSocket::new(&context).unwrap();
    back.bind("inproc://out").unwrap();
    let (control, running) = proxy_steerable(&front, &back, None);
    let scenario = async {
        let push = PushSocket::new(&context).unwrap();
        push.connect("inproc://in").unwrap();
        let pull = PullSocket::new(&context).unwrap();
        pull.connect("inproc://out").unwrap();
        push.send("x").await.unwrap();
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
        control.send(ProxyCommand::Terminate).await.unwrap();
    };
    let (result, ()) = tokio::join!(running, scenario);
    assert_eq!(result, Ok(()));
}

#[tokio::test]
async fn control_socket_steers_the_proxy() {
    let context = Context::new();
    let front = PullSocket::new(&context).unwrap();
    let endpoint = front.bind("inproc://front").unwrap();
    let back = PushSocket::new(&context).unwrap();
    back.bind("inproc://back").unwrap();
    let control = RepSocket::new(&context).unwrap();
    control.bind("inproc://control").unwrap();
    let scenario = async {
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        let pull = PullSocket::new(&context).unwrap();
        pull.connect("inproc://back").unwrap();
        let mut commander = ReqSocket::new(&context).unwrap();
        commander.connect("inproc://control").unwrap();
        let mut send_command = async |command: &'static str| {
            commander.send(command).await.unwrap();
            with_timeout(commander.recv()).await.unwrap()
        };
        push.send("12345").await.unwrap();
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "12345");
        assert_eq!(send_command("PAUSE").await.frames(), [""]);
        push.send("678").await.unwrap();
        let numbers: Vec<u64> = send_command("STATISTICS")
            .await
            .frames()
            .iter()
            .map(|frame| u64::from_ne_bytes(frame[..].try_into().unwrap()))
            .collect();
        assert_eq!(numbers, [1, 5, 0, 0, 0, 0, 1, 5]);
        assert!(pull.try_recv().is_err(), "the proxy is paused");
        assert_eq!(send_command("nonsense").await.frames(), [""]);
        assert_eq!(send_command("RESUME").await.frames(), [""]);
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "678");
        assert_eq!(send_command("TERMINATE").await.frames(), [""]);
    };
    let running = weida_zmq::proxy_controlled(&front, &back, None, &control);
    let (result, ()) = with_timeout(async { tokio::join!(running, scenario) }).await;
    assert_eq!(result, Ok(()));
}

/// A proxy buffers only one message per direction.
#[tokio::test]
async fn proxy_propagates_backpressure() {
    let context = Context::new();
    let mut small = SocketOptions::default();
    small.send_hwm = 2;
    small.recv_hwm = 2;
    let front = PullSocket::with_options(&context, small.clone()).unwrap();
    let endpoint = front.bind("inproc://front").unwrap();
    let back = PushSocket::with_options(&context, small.clone()).unwrap();
    back.bind("inproc://back").unwrap();
    let pull = PullSocket::with_options(&context, small.clone()).unwrap();
    pull.connect("inproc://back").unwrap();
    let scenario = async {
        let push = PushSocket::with_options(&context, small).unwrap();
        push.connect(&endpoint).unwrap();
        let mut queued = 0;
        for _ in 0..500 {
            queued += usize::from(push.try_send(queued.to_string()).is_ok());
            tokio::task::yield_now().await;
        }
        assert!((8..=9).contains(&queued), "{queued}");
        for number in 0..queued {
            let message = with_timeout(pull.recv()).await.unwrap();
            assert_eq!(message.first(), number.to_string().as_bytes());
        }
    };
    tokio::select! {
        result = proxy(&front, &back, None) => panic!("{result:?}"),
        () = scenario => {}
    }
}

#[tokio::test]
async fn refused_subscription_ends_only_its_own_subscriber() {
    let _clock = SteppedClock::start();
    // If the prefixes arrive together, the proxy has to find out which one was refused.
    for (transport, is_together, is_bound) in [
        ("tcp://127.0.0.1:*", true, false),
        ("inproc://feed", false, false),
        ("tcp://127.0.0.1:*", false, true),
    ] {
        let context = Context::new();
        let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new()).unwrap();
        let front = XSubSocket::new(&context).unwrap();
        let back = XPubSocket::new(&context).unwrap();
        if is_bound {
            publisher.connect(front.bind(transport).unwrap()).unwrap();
        } else {
            front.connect(publisher.bind(transport).unwrap()).unwrap();
        }
        let subscribers = back.bind("tcp://127.0.0.1:*").unwrap();
        let subscribe = |prefix: &str| {
            let sub = SubSocket::new(&context).unwrap();
            sub.subscribe(prefix).unwrap();
            sub.connect(&subscribers).unwrap();
            sub
        };
        let refusals = std::cell::Cell::new(0);
        let revoked = std::cell::Cell::new(false);
        let publish = async {
            loop {
                match tokio::time::timeout(Duration::from_millis(10), publisher.recv()).await {
                    Ok(Ok(XPubEvent::Subscribe { prefix, token, .. }))
                        if prefix != "secret"
                            && (prefix != "news" || !revoked.get())
                            && (prefix != "other" || revoked.replace(true)) =>
                    {
                        publisher.admit(token, prefix);
                    }
                    Ok(Ok(XPubEvent::Subscribe { .. })) => {
                        refusals.set(refusals.get() + 1);
                        drop(publisher.refuse("not allowed"));
                    }
                    _ => {
                        // Shortens the proxy's trials, which take a second each.
                        tokio::time::advance(Duration::from_millis(50)).await;
                        publisher.send("news").await.unwrap();
                        publisher.send("other").await.unwrap();
                    }
                }
            }
        };
        let scenario = async {
            let reader = subscribe("news");
            if !is_together {
                with_timeout(reader.recv()).await.unwrap();
            }
            let mut counts = Vec::new();
            for _ in 0..2 {
                let error = with_timeout(subscribe("secret").recv()).await.unwrap_err();
                assert!(matches!(error, Error::Refused { reason, .. } if reason == "not allowed"));
                counts.push(refusals.get());
            }
            assert_eq!(counts[0], counts[1], "the proxy remembers the refusal");
            while reader.try_recv().is_ok() {}
            assert_eq!(with_timeout(reader.recv()).await.unwrap().first(), "news");

            // The publisher revokes "news" when "other" arrives, which is not to blame.
            let innocent = subscribe("other");
            while with_timeout(reader.recv()).await.is_ok() {}
            assert_eq!(
                with_timeout(innocent.recv()).await.unwrap().first(),
                "other"
            );
        };
        tokio::select! {
            result = proxy(&front, &back, None) => panic!("the proxy has ended: {result:?}"),
            () = publish => {}
            () = scenario => {}
        }
    }
}

#[tokio::test]
async fn proxy_refuses_a_socket_that_waits_for_admissions() {
    let context = Context::new();
    let publishers = XSubSocket::new(&context).unwrap();
    let subscribers = XPubSocket::with_admission(&context, SocketOptions::new()).unwrap();
    for result in [
        with_timeout(proxy(&publishers, &subscribers, None)).await,
        with_timeout(proxy(&subscribers, &publishers, None)).await,
    ] {
        assert!(
            matches!(result, Err(Error::InvalidOption { .. })),
            "{result:?}"
        );
    }
}
