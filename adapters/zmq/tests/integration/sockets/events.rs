//! Monitor events, ROUTER notifications, peer metadata, connection messages and split sockets.

use bytes::Bytes;
use weida_testkit::{SteppedClock, wait_until};
use weida_zmq::{
    Context, DealerSocket, Error, EventKind, Message, PairSocket, PullSocket, PushSocket,
    RouterEvent, RouterSocket, SocketOptions, SubSocket, XPubSocket,
};

use crate::sockets::support::{RawPeer, options_with, wait_for_event, with_timeout};

#[tokio::test]
async fn monitor_reports_the_connection_lifecycle() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut server = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    let mut client = push.monitor(EventKind::all());
    push.connect(&endpoint).unwrap();
    push.send("x").await.unwrap();
    with_timeout(pull.recv()).await.unwrap();
    push.close_within(std::time::Duration::MAX).await;
    let mut kinds = Vec::new();
    while let Some(event) = with_timeout(client.next()).await {
        kinds.push(event.kind);
    }
    let expected = [
        EventKind::CONNECT_DELAYED,
        EventKind::CONNECTED,
        EventKind::HANDSHAKE_SUCCEEDED,
        EventKind::DISCONNECTED,
        EventKind::MONITOR_STOPPED,
    ];
    assert_eq!(kinds, expected);
    for kind in [
        EventKind::LISTENING,
        EventKind::ACCEPTED,
        EventKind::HANDSHAKE_SUCCEEDED,
        EventKind::DISCONNECTED,
    ] {
        let event = with_timeout(server.next()).await.unwrap();
        assert_eq!((event.kind, &event.endpoint[..]), (kind, endpoint.as_str()));
    }
    let error = pull.bind(&endpoint).unwrap_err();
    assert!(matches!(error, Error::AddrInUse { .. }));
    let failed = wait_for_event(&mut server, EventKind::BIND_FAILED).await;
    assert_eq!(failed.value, 98, "EADDRINUSE");
}

#[tokio::test]
async fn monitor_socket_uses_the_libzmq_encoding() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mask = EventKind::LISTENING | EventKind::ACCEPTED;
    pull.monitor_socket("inproc://monitor", mask).unwrap();
    assert!(pull.monitor_socket("tcp://127.0.0.1:*", mask).is_err());
    let reader = PairSocket::new(&context).unwrap();
    reader.connect("inproc://monitor").unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    let next = async || {
        let message = with_timeout(reader.recv()).await.unwrap();
        let [event_frame, endpoint] = message.frames() else {
            panic!("{message:?}");
        };
        let kind = u16::from_ne_bytes(event_frame[..2].try_into().unwrap());
        let value = u32::from_ne_bytes(event_frame[2..].try_into().unwrap());
        (kind, value, String::from_utf8(endpoint.to_vec()).unwrap())
    };
    assert_eq!(next().await, (0x0008, 0, endpoint.to_string()));
    assert_eq!(next().await, (0x0020, 0, endpoint.to_string()));
    drop(pull);
    assert_eq!(
        next().await.0,
        0x0400,
        "MONITOR_STOPPED is sent regardless of the mask"
    );
    drop(raw);
    wait_until(|| context.sockets() == 1).await;
}

#[tokio::test]
async fn router_notifications_report_connects_and_disconnects() {
    for transport in ["tcp://127.0.0.1:*", "inproc://notify"] {
        let context = Context::new();
        let router = RouterSocket::new(&context).unwrap();
        let mut events = router.notifications();
        let endpoint = router.bind(transport).unwrap();
        let options = options_with(|o| o.routing_id = Some("ann".into()));
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        let Some(RouterEvent::Connected { routing_id, .. }) = with_timeout(events.next()).await
        else {
            panic!("{transport}: expected a Connected event");
        };
        assert_eq!(routing_id, "ann");
        router
            .send(Message::multipart(["ann", "hello"]))
            .await
            .unwrap();
        assert_eq!(with_timeout(dealer.recv()).await.unwrap().first(), "hello");
        drop(dealer);
        let Some(RouterEvent::Disconnected { routing_id, peer }) =
            with_timeout(events.next()).await
        else {
            panic!("{transport}: expected a Disconnected event");
        };
        assert_eq!(
            (&routing_id[..], &peer.routing_id[..]),
            (&b"ann"[..], &b"ann"[..])
        );
        drop(router);
        assert!(with_timeout(events.next()).await.is_none());
    }
}

#[tokio::test]
async fn hello_msg_is_the_first_message_on_each_connection() {
    let context = Context::new();
    let router =
        RouterSocket::with_options(&context, options_with(|o| o.hello_msg = Some("H".into())));
    let router = router.unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    for _ in 0..2 {
        let dealer = DealerSocket::new(&context).unwrap();
        dealer.connect(&endpoint).unwrap();
        assert_eq!(with_timeout(dealer.recv()).await.unwrap().frames(), ["H"]);
    }
}

#[tokio::test]
async fn disconnect_msg_follows_the_peers_messages() {
    let _clock = SteppedClock::start();
    for transport in ["tcp://127.0.0.1:*", "inproc://last"] {
        let context = Context::new();
        let options = options_with(|o| o.disconnect_msg = Some("gone".into()));
        let router = RouterSocket::with_options(&context, options).unwrap();
        let endpoint = router.bind(transport).unwrap();
        let options = options_with(|o| o.routing_id = Some("ann".into()));
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        dealer.send("last words").await.unwrap();
        drop(dealer);
        assert_eq!(
            with_timeout(router.recv()).await.unwrap().frames(),
            ["ann", "last words"]
        );
        assert_eq!(
            with_timeout(router.recv()).await.unwrap().frames(),
            ["ann", "gone"]
        );
    }
}

/// Repeated interruptions queue only one unread message.
#[tokio::test]
async fn hiccup_msg_reports_an_interrupted_connection() {
    let context = Context::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = options_with(|o| o.hiccup_msg = Some("hiccup".into()));
    let dealer = DealerSocket::with_options(&context, options).unwrap();
    dealer
        .connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    for _ in 0..3 {
        let (stream, _) = with_timeout(listener.accept()).await.unwrap();
        let mut raw = RawPeer { stream };
        raw.send(&crate::sockets::support::GREETING).await;
        raw.send(&crate::sockets::support::ready_command("ROUTER", b""))
            .await;
        raw.read_handshake().await;
        with_timeout(dealer.wait_for_peers(1)).await.unwrap();
        drop(raw);
        wait_until(|| dealer.peers().is_empty()).await;
    }
    assert_eq!(with_timeout(dealer.recv()).await.unwrap().first(), "hiccup");
    assert_eq!(dealer.try_recv(), Err(Error::Again));
}

#[tokio::test]
async fn messages_carry_peer_metadata() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://meta"] {
        let context = Context::new();
        let pull = PullSocket::new(&context).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let mut options = SocketOptions::default();
        options.set("metadata", "X-hello:World").unwrap();
        let push = PushSocket::with_options(&context, options).unwrap();
        push.connect(&endpoint).unwrap();
        push.send("x").await.unwrap();
        let message = with_timeout(pull.recv()).await.unwrap();
        let peer = message.peer().unwrap();
        assert_eq!(
            peer.metadata.get("x-HELLO"),
            Some(&Bytes::from_static(b"World"))
        );
        assert_eq!(peer.socket_type.unwrap().as_str(), "PUSH");
        assert_eq!(peer.endpoint, endpoint.as_str());
        let peers = pull.peers();
        assert_eq!(
            (peers[0].traffic.received, peers[0].traffic.received_bytes),
            (1, 1)
        );
    }
    let mut options = SocketOptions::default();
    options.set("metadata", "hello:World").unwrap();
    assert!(
        PushSocket::with_options(&Context::new(), options).is_err(),
        "a property name without `X-` must be rejected"
    );
}

#[tokio::test]
async fn split_halves_work_independently() {
    let context = Context::new();
    let a = DealerSocket::new(&context).unwrap();
    let endpoint = a.bind("tcp://127.0.0.1:*").unwrap();
    let b = DealerSocket::new(&context).unwrap();
    b.connect(&endpoint).unwrap();
    let (sender, receiver) = a.split();
    let mut sending = tokio::task::JoinSet::new();
    sending.spawn(async move {
        for number in 0..100 {
            sender.send(number.to_string()).await.unwrap();
        }
    });
    for number in 0..100 {
        assert_eq!(
            with_timeout(b.recv()).await.unwrap().first(),
            number.to_string().as_bytes()
        );
    }
    with_timeout(sending.join_next()).await.unwrap().unwrap();
    // The socket stays open while one half exists.
    b.send("back").await.unwrap();
    assert_eq!(with_timeout(receiver.recv()).await.unwrap().first(), "back");
    drop(receiver);
    wait_until(|| context.sockets() == 1).await;

    let xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("inproc://halves").unwrap();
    let (sender, mut events) = xpub.split();
    let sub = SubSocket::new(&context).unwrap();
    sub.subscribe("").unwrap();
    sub.connect(&endpoint).unwrap();
    with_timeout(events.recv()).await.unwrap();
    sender.try_send("x").unwrap();
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "x");
    events.refuse("enough").unwrap();
}
