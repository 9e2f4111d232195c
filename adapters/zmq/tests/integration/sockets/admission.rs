//! `XPubSocket::with_admission`, and the events that a refusal produces.

use tokio::net::TcpListener;
use weida_testkit::wait_until;
use weida_zmq::{Context, Error, EventToken, SocketOptions, SubSocket, XPubEvent, XPubSocket};

use crate::sockets::support::{GREETING, RawPeer, ready_command, with_timeout};

fn publisher(options: SocketOptions) -> (XPubSocket, String) {
    let xpub = XPubSocket::with_admission(&Context::new(), options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap().to_string();
    (xpub, endpoint)
}

/// Encodes `+prefix` as SUBSCRIBE and `-prefix` as CANCEL.
fn commands(changes: &[&str]) -> Vec<u8> {
    let mut wire = Vec::new();
    for change in changes {
        let (sign, prefix) = change.split_at(1);
        let name = if sign == "+" {
            "\x09SUBSCRIBE"
        } else {
            "\x06CANCEL"
        };
        wire.extend([0x04, u8::try_from(name.len() + prefix.len()).unwrap()]);
        wire.extend(name.bytes().chain(prefix.bytes()));
    }
    wire
}

async fn subscriber(endpoint: &str, changes: &[&str]) -> RawPeer {
    let mut raw = RawPeer::connect(endpoint, "SUB").await;
    raw.send(&commands(changes)).await;
    raw
}

fn describe(event: XPubEvent) -> (String, EventToken) {
    match event {
        XPubEvent::Subscribe { prefix, token, .. } => {
            (format!("+{}", prefix.escape_ascii()), token)
        }
        XPubEvent::Unsubscribe { prefix, token, .. } => {
            (format!("-{}", prefix.escape_ascii()), token)
        }
        other => panic!("{other:?}"),
    }
}

async fn assert_next_event(xpub: &mut XPubSocket, expected: &str) -> EventToken {
    let (change, token) = describe(with_timeout(xpub.recv()).await.unwrap());
    assert_eq!(change, expected);
    token
}

fn queued_events(xpub: &mut XPubSocket) -> Vec<String> {
    std::iter::from_fn(|| xpub.try_recv().ok())
        .map(|event| describe(event).0)
        .collect()
}

async fn wait_for_unread(xpub: &XPubSocket, count: usize) {
    wait_until(|| xpub.peers().iter().any(|peer| peer.recv_queue == count)).await;
}

#[tokio::test]
async fn each_subscriber_needs_its_own_admission() {
    let (mut xpub, endpoint) = publisher(SocketOptions::default());
    let mut first = subscriber(&endpoint, &["+secret."]).await;
    let token = assert_next_event(&mut xpub, "+secret.").await;
    assert!(xpub.admit(token, "secret."));

    let mut others = Vec::new();
    for change in ["+secret.", "+secret.a", "+sec", "+"] {
        let raw = subscriber(&endpoint, &[change]).await;
        others.push((
            raw,
            assert_next_event(&mut xpub, change).await,
            &change[1..],
        ));
    }
    xpub.send("secret.a before").await.unwrap();
    for (_, token, prefix) in &others {
        assert!(xpub.admit(*token, prefix));
    }
    xpub.send("secret.a after").await.unwrap();

    assert_eq!(first.read_frame().await.1, b"secret.a before");
    for (raw, ..) in &mut others {
        assert_eq!(raw.read_frame().await.1, b"secret.a after");
    }
}

#[tokio::test]
async fn admission_covers_only_the_requested_prefix() {
    for last_value in [false, true] {
        let mut options = SocketOptions::default();
        options.xpub_manual_last_value = last_value;
        let (mut xpub, endpoint) = publisher(options);
        let mut raw = subscriber(&endpoint, &["+public.", "+public.", "+"]).await;
        let token = assert_next_event(&mut xpub, "+public.").await;
        assert_next_event(&mut xpub, "+public.").await;
        assert_next_event(&mut xpub, "+").await;
        assert!(!xpub.admit(token, "secret."), "never requested");
        assert!(xpub.admit(token, "public."));
        xpub.send("secret.1").await.unwrap();
        xpub.send("public.1").await.unwrap();
        assert_eq!(raw.read_frame().await.1, b"public.1");
    }
}

#[tokio::test]
async fn unsubscribing_ends_admitted_and_pending_subscriptions() {
    let (mut xpub, endpoint) = publisher(SocketOptions::default());
    let mut raw = subscriber(&endpoint, &["+A"]).await;
    let token = assert_next_event(&mut xpub, "+A").await;
    assert!(xpub.admit(token, "A"));
    raw.send(&commands(&["-A", "+A", "+B", "-B", "+C"])).await;
    for change in ["-A", "+A", "+B", "-B", "+C"] {
        assert_next_event(&mut xpub, change).await;
    }
    assert!(!xpub.admit(token, "B"), "cancelled before the admission");
    assert!(xpub.admit(token, "C"));
    for topic in ["A", "B", "C"] {
        xpub.send(topic).await.unwrap();
    }
    assert_eq!(raw.read_frame().await.1, b"C");
}

/// A connect endpoint normally keeps its queue across connections.
#[tokio::test]
async fn next_peer_inherits_neither_admission_nor_queue() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let accept = async || {
        let (stream, _) = with_timeout(listener.accept()).await.unwrap();
        let mut raw = RawPeer { stream };
        raw.send(&[&GREETING[..], &ready_command("SUB", b"")].concat())
            .await;
        raw.read_handshake().await;
        raw.send(&commands(&["+A"])).await;
        raw
    };
    let mut xpub = XPubSocket::with_admission(&Context::new(), SocketOptions::default()).unwrap();
    xpub.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let first = accept().await;
    let old_token = assert_next_event(&mut xpub, "+A").await;
    assert!(xpub.admit(old_token, "A"));
    for _ in 0..32 {
        xpub.send(vec![b'A'; 1 << 20]).await.unwrap();
    }
    drop(first);
    assert_next_event(&mut xpub, "-A").await;

    let mut second = accept().await;
    let token = assert_next_event(&mut xpub, "+A").await;
    assert!(!xpub.admit(old_token, "A"));
    xpub.send("A before").await.unwrap();
    assert!(xpub.admit(token, "A"));
    xpub.send("A after").await.unwrap();
    assert!(second.read_frame().await.1 == b"A after");
    assert!(xpub.counters().lost_on_disconnect > 0);
}

#[tokio::test]
async fn pending_subscriptions_and_unread_events_are_bounded() {
    let mut options = SocketOptions::default();
    options.max_subscriptions = 2;
    options.recv_hwm = 8;
    let (mut xpub, endpoint) = publisher(options);
    let mut greedy = subscriber(&endpoint, &["+A", "+B", "+C"]).await;
    assert!(greedy.read_to_end().await.ends_with(b"subscription limit"));
    assert_eq!(queued_events(&mut xpub), [""; 0]);

    let _flood = subscriber(&endpoint, &["+A"; 100]).await;
    wait_for_unread(&xpub, 8).await;
    assert_eq!(queued_events(&mut xpub).len(), 8);
}

#[test]
fn invert_matching_is_rejected() {
    let mut options = SocketOptions::default();
    options.invert_matching = true;
    let error = XPubSocket::with_admission(&Context::new(), options).unwrap_err();
    assert!(matches!(
        error,
        Error::InvalidOption {
            option: "invert_matching",
            ..
        }
    ));
}

#[tokio::test]
async fn refusal_cancels_only_subscriptions_that_were_reported() {
    let context = Context::new();
    let mut verbose = SocketOptions::default();
    verbose.xpub_verbose = true;
    let sockets = [
        (XPubSocket::new(&context), 2),
        (XPubSocket::with_options(&context, verbose), 3),
        (
            XPubSocket::with_admission(&context, SocketOptions::default()),
            3,
        ),
    ];
    for (xpub, unread) in sockets {
        let mut xpub = xpub.unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let changes = ["+A", "+B", "+C", "+A", "-B", "+D"];
        let mut raw = subscriber(endpoint.as_str(), &changes).await;
        let token = assert_next_event(&mut xpub, "+A").await;
        xpub.admit(token, "A");
        assert_next_event(&mut xpub, "+B").await;
        assert_next_event(&mut xpub, "+C").await;
        wait_for_unread(&xpub, unread).await;

        xpub.refuse("not allowed").unwrap();
        assert!(!xpub.admit(token, "C"));
        assert_eq!(xpub.topics_count(), 0);
        raw.read_to_end().await;
        assert_eq!(queued_events(&mut xpub), ["-B", "-A", "-C"]);
    }
}

/// The libzmq behaviour that the documentation of `refuse` warns about.
#[tokio::test]
async fn without_admission_a_second_subscriber_raises_no_event() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let _first = subscriber(endpoint.as_str(), &["+A"]).await;
    assert_next_event(&mut xpub, "+A").await;
    let second = SubSocket::new(&context).unwrap();
    second.subscribe("A").unwrap();
    second.connect(&endpoint).unwrap();
    with_timeout(xpub.wait_for_subscribers(b"A", 2))
        .await
        .unwrap();
    xpub.send("A1").await.unwrap();
    assert_eq!(with_timeout(second.recv()).await.unwrap().first(), "A1");
    assert_eq!(queued_events(&mut xpub), [""; 0]);
}
