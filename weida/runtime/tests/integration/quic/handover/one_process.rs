//! Tests of handing a bound UDP socket from one runtime to its successor in the same process. The
//! successor closes the old connections with `take_over`, and clients reconnect immediately.

use std::time::Duration;

use weida::{
    Error, Handoff, Identity, Listener, LossCause, PeerEvent, PeerEvents, ReconnectPolicy, Replier,
    Requester, Runtime, RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{Server, client, stays_pending, test_config, with_timeout};

/// Replies to one request with `body`.
pub(crate) async fn reply_once(replier: &Replier, body: &[u8]) {
    let request = replier.accept().await.unwrap();
    let mut reply = request.reply(TransferMeta::default()).await.unwrap();
    reply.write_all(body).await.unwrap();
    drop(reply.finish().unwrap());
}

pub(crate) async fn request_once(requester: &Requester) -> Vec<u8> {
    let reply = with_timeout(requester.request(b"who?")).await.unwrap();
    with_timeout(reply.collect(64)).await.unwrap()
}

/// Consumes the events of one reconnect and returns the loss cause and the retry delay.
pub(crate) async fn next_reconnect(events: &mut PeerEvents) -> (LossCause, Duration) {
    let PeerEvent::Lost { cause, .. } = with_timeout(events.recv()).await.unwrap() else {
        panic!("expected a `Lost` event");
    };
    let Some(PeerEvent::Retrying {
        attempt: 1, delay, ..
    }) = with_timeout(events.recv()).await
    else {
        panic!("expected a first `Retrying` event");
    };
    let Some(PeerEvent::Connected { .. }) = with_timeout(events.recv()).await else {
        panic!("expected a `Connected` event");
    };
    (cause, delay)
}

async fn connect_requester(runtime: &Runtime, url: &str) -> (Requester, PeerEvents) {
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(url)).await.unwrap();
    let events = requester.events();
    (requester, events)
}

async fn start_successor(
    handoff: Handoff,
    identity: &Identity,
) -> (Listener, weida::Binding, Vec<u8>, Runtime) {
    let addr = handoff.local_addr();
    let (socket, state) = handoff.into_parts();
    let runtime = client();
    let listener = runtime.listener();
    let binding = listener.bind_quic_socket(socket, identity.clone());
    let binding = with_timeout(binding).await.unwrap();
    assert_eq!(binding.local_addr(), addr);
    (listener, binding, state, runtime)
}

/// Clients reconnect without backoff, even if they are configured to stop on a close by the peer.
#[tokio::test]
async fn clients_reconnect_to_the_successor_immediately() {
    let server = Server::start().await;
    let old = server.listener.replier("/x").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_secs(3600),
            max: Duration::from_secs(3600),
            stop_on_peer_closed: true,
            ..ReconnectPolicy::default()
        },
        ..test_config()
    })
    .unwrap();
    let (one, mut one_events) = connect_requester(&runtime, &server.url("/x")).await;
    let (two, mut two_events) = connect_requester(&runtime, &server.url("/y")).await;
    let (body, ()) = tokio::join!(request_once(&one), reply_once(&old, b"old"));
    assert_eq!(body, b"old");

    let handoff = with_timeout(server.binding.hand_over()).await;
    assert_eq!(handoff.held(), 2);
    // The clients have not been notified yet.
    assert_eq!((one.peer_count(), two.peer_count()), (1, 1));
    let (listener, binding, state, _successor) = start_successor(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    let newer = listener.replier("/y").unwrap();
    assert_eq!(with_timeout(binding.take_over(&state)).await.unwrap(), 2);
    for events in [&mut one_events, &mut two_events] {
        let (cause, delay) = next_reconnect(events).await;
        assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
    }
    let (body, ()) = tokio::join!(request_once(&one), reply_once(&new, b"new"));
    assert_eq!(body, b"new");
    let (body, ()) = tokio::join!(request_once(&two), reply_once(&newer, b"newer"));
    assert_eq!(body, b"newer");
    assert_eq!(one.connection_stats()[0].redials, 1);
    wait_until(|| binding.connection_count() == 2).await;
    assert_eq!(binding.stats().refused_at_limit, 0);
    assert_eq!(binding.stats().handshakes_failed, 0);
    // Shutting down the predecessor does not affect the socket.
    with_timeout(server.runtime.close_now()).await;
    let (body, ()) = tokio::join!(request_once(&one), reply_once(&new, b"still"));
    assert_eq!(body, b"still");
}

/// During the handover, a new handshake waits in the socket buffer, and a request on an old
/// connection fails when that connection closes.
#[tokio::test]
async fn no_client_is_rejected_during_the_handover() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let _old = server.listener.replier("/x").unwrap();
    let url = server.url("/x");
    let early = client();
    let late = client();
    let (one, mut events) = connect_requester(&early, &url).await;
    let handoff = with_timeout(server.binding.hand_over()).await;

    let two = late.requester(Trust::by_address());
    let dial = two.connect(&url);
    let mut dial = std::pin::pin!(dial);
    assert!(
        stays_pending(&mut dial).await,
        "no runtime is reading the socket"
    );
    let (listener, binding, state, _successor) = start_successor(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    with_timeout(dial).await.unwrap();
    // The successor ignores the old connection until `take_over`.
    let request = one.request(b"who?");
    let mut request = std::pin::pin!(request);
    assert!(stays_pending(&mut request).await);
    assert_eq!(one.peer_count(), 1);

    assert_eq!(with_timeout(binding.take_over(&state)).await.unwrap(), 1);
    let error = with_timeout(request).await.map(drop).unwrap_err();
    assert!(
        matches!(
            error,
            Error::ConnectionLost(LossCause::PeerRestarting) | Error::Indeterminate
        ),
        "{error:?}"
    );
    let (cause, delay) = next_reconnect(&mut events).await;
    assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
    let (body, ()) = tokio::join!(request_once(&one), reply_once(&new, b"new"));
    assert_eq!(body, b"new");
    assert_eq!(binding.stats().refused_at_limit, 0);
}

/// If the close packet is lost, a stateless reset ends the connection well before the idle timeout.
#[tokio::test]
async fn lost_close_is_detected_by_stateless_reset() {
    let server = Server::start().await;
    let runtime = client();
    let (one, mut events) = connect_requester(&runtime, &server.url("/x")).await;
    let handoff = with_timeout(server.binding.hand_over()).await;
    let (listener, binding, state, _successor) = start_successor(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    // The first 12 bytes are the state's header. On their own they form a valid state that lists no
    // connections.
    let empty_state = &state[..12];
    assert_eq!(
        with_timeout(binding.take_over(empty_state)).await.unwrap(),
        0
    );
    let lost = one.request(&[7; 3000]).await.map(drop);
    assert!(lost.is_err());
    let (cause, _) = next_reconnect(&mut events).await;
    assert_eq!(cause, LossCause::Reset);
    let (body, ()) = tokio::join!(request_once(&one), reply_once(&new, b"new"));
    assert_eq!(body, b"new");
}

#[tokio::test]
async fn state_of_another_socket_is_rejected() {
    let one = Server::start().await;
    let two = Server::start().await;
    let (_socket, state) = with_timeout(one.binding.hand_over()).await.into_parts();
    let kind = |error: Error| match error {
        Error::Io(error) => error.kind(),
        other => panic!("{other}"),
    };
    let error = with_timeout(two.binding.take_over(&state))
        .await
        .unwrap_err();
    assert_eq!(kind(error), std::io::ErrorKind::InvalidInput);
    let error = with_timeout(two.binding.take_over(b"garbage"))
        .await
        .unwrap_err();
    assert_eq!(kind(error), std::io::ErrorKind::InvalidData);
}
