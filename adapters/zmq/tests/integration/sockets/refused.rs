//! `Error::Refused`: a refused socket reports the reason instead of waiting forever.

use weida_testkit::wait_until;
use weida_zmq::{
    Context, EndpointState, Error, PlainAuth, PubSocket, PullSocket, PushSocket, RepSocket,
    ReqSocket, Security, SocketOptions, SubSocket, XPubEvent, XPubSocket, XSubSocket,
};

use crate::sockets::support::with_timeout;

fn publisher(context: &Context, endpoint: &str) -> (XPubSocket, String) {
    let xpub = XPubSocket::with_admission(context, SocketOptions::default()).unwrap();
    let endpoint = xpub.bind(endpoint).unwrap().to_string();
    (xpub, endpoint)
}

async fn refuse_next(xpub: &mut XPubSocket) {
    while !matches!(
        with_timeout(xpub.recv()).await.unwrap(),
        XPubEvent::Subscribe { .. }
    ) {}
    xpub.refuse("not allowed").unwrap();
}

fn refused_error(endpoint: &str, reason: &str) -> Error {
    Error::Refused {
        endpoint: endpoint.to_owned(),
        reason: reason.to_owned(),
    }
}

#[tokio::test]
async fn waiting_recv_returns_the_refusal() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://feed"] {
        let context = Context::new();
        let (mut xpub, endpoint) = publisher(&context, transport);
        let expected = refused_error(&endpoint, "not allowed");

        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        sub.connect(&endpoint).unwrap();
        let (received, ()) = tokio::join!(with_timeout(sub.recv()), refuse_next(&mut xpub));
        assert_eq!(received.unwrap_err(), expected);
        assert_eq!(sub.try_recv().unwrap_err(), expected);
        sub.connect(&endpoint).unwrap();
        assert_eq!(sub.try_recv().unwrap_err(), Error::Again);
        drop(sub);

        let xsub = XSubSocket::new(&context).unwrap();
        xsub.subscribe("A").unwrap();
        xsub.connect(&endpoint).unwrap();
        let (received, ()) = tokio::join!(with_timeout(xsub.recv()), refuse_next(&mut xpub));
        assert_eq!(received.unwrap_err(), expected);
    }
}

#[tokio::test]
async fn earlier_messages_are_received_before_the_refusal() {
    let context = Context::new();
    let (mut xpub, endpoint) = publisher(&context, "tcp://127.0.0.1:*");
    let sub = SubSocket::new(&context).unwrap();
    sub.subscribe("A").unwrap();
    sub.connect(&endpoint).unwrap();
    if let XPubEvent::Subscribe { prefix, token, .. } = with_timeout(xpub.recv()).await.unwrap() {
        xpub.admit(token, prefix);
    }
    for message in ["A1", "A2", "A3"] {
        xpub.send(message).await.unwrap();
    }
    wait_until(|| sub.counters().received == 3).await;
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A1");
    sub.subscribe("B").unwrap();
    refuse_next(&mut xpub).await;
    wait_until(|| matches!(sub.endpoints()[0].state, EndpointState::Failed { .. })).await;
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A2");
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A3");
    assert_eq!(
        with_timeout(sub.recv()).await.unwrap_err(),
        refused_error(&endpoint, "not allowed")
    );
}

#[tokio::test]
async fn refusal_is_returned_only_when_no_other_endpoint_remains() {
    let context = Context::new();
    let (mut xpub, endpoint) = publisher(&context, "tcp://127.0.0.1:*");
    let sub = SubSocket::new(&context).unwrap();
    sub.subscribe("A").unwrap();
    sub.connect(&endpoint).unwrap();
    sub.connect("inproc://other").unwrap();
    refuse_next(&mut xpub).await;
    wait_until(|| matches!(sub.endpoints()[0].state, EndpointState::Failed { .. })).await;
    assert_eq!(
        sub.try_recv().unwrap_err(),
        Error::Again,
        "still connecting"
    );

    let other = PubSocket::new(&context).unwrap();
    other.bind("inproc://other").unwrap();
    with_timeout(other.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    other.send("A1").await.unwrap();
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A1");

    sub.disconnect("inproc://other").unwrap();
    assert_eq!(
        with_timeout(sub.recv()).await.unwrap_err(),
        refused_error(&endpoint, "not allowed")
    );
    sub.bind("inproc://inbox").unwrap();
    assert_eq!(
        sub.try_recv().unwrap_err(),
        Error::Again,
        "a peer can connect"
    );
}

#[tokio::test]
async fn failed_login_ends_recv_send_and_wait_for_peers() {
    let context = Context::new();
    let mut server = SocketOptions::default();
    server.security = Security::PlainServer(PlainAuth::Users([].into()));
    let rep = RepSocket::with_options(&context, server).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap().to_string();
    let mut client = SocketOptions::default();
    client.security = Security::PlainClient {
        user: b"eve".to_vec().into(),
        password: b"wrong".to_vec().into(),
    };
    let mut req = ReqSocket::with_options(&context, client).unwrap();
    req.connect(&endpoint).unwrap();
    req.try_send("request").unwrap();

    let expected = refused_error(&endpoint, "authentication failed with ZAP status 400");
    assert_eq!(with_timeout(req.recv()).await.unwrap_err(), expected);
    assert_eq!(with_timeout(req.send("again")).await.unwrap_err(), expected);
    assert_eq!(
        with_timeout(req.wait_for_peers(1)).await.unwrap_err(),
        expected
    );
}

#[tokio::test]
async fn incompatible_peer_ends_a_blocked_send() {
    for transport in ["tcp://127.0.0.1:*", "inproc://feed"] {
        let context = Context::new();
        let (_xpub, endpoint) = publisher(&context, transport);
        let mut options = SocketOptions::default();
        options.immediate = true;
        let push = PushSocket::with_options(&context, options).unwrap();
        push.connect(&endpoint).unwrap();
        let error = with_timeout(push.send("job")).await.unwrap_err();
        assert!(
            error.to_string().contains("incompatible socket type"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn endpoint_that_stops_by_configuration_is_not_a_refusal() {
    let context = Context::new();
    let dir = tempfile::tempdir().unwrap();
    let mut options = SocketOptions::default();
    options.reconnect_ivl = None;
    let pull = PullSocket::with_options(&context, options).unwrap();
    pull.connect(format!("ipc://{}/missing", dir.path().display()))
        .unwrap();
    wait_until(|| matches!(pull.endpoints()[0].state, EndpointState::Failed { .. })).await;
    assert_eq!(pull.try_recv().unwrap_err(), Error::Again);
}
