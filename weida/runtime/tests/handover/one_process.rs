//! Predecessor and successor are two runtimes of one process.

use std::time::Duration;

use weida::{
    Error, Handoff, Identity, Listener, LossCause, PeerEvent, PeerEvents, ReconnectPolicy, Replier,
    Requester, Runtime, RuntimeConfig, TransferMeta, Trust,
};

use crate::common::{Server, client, eventually, soon, stays_pending};

/// Answers one request with `body`.
pub(crate) async fn answer(replier: &Replier, body: &[u8]) {
    let request = replier.accept().await.unwrap();
    let mut reply = request.reply(TransferMeta::default()).await.unwrap();
    reply.write_all(body).await.unwrap();
    drop(reply.finish().unwrap());
}

pub(crate) async fn ask(requester: &Requester) -> Vec<u8> {
    let reply = soon(requester.request(b"who?")).await.unwrap();
    soon(reply.collect(64)).await.unwrap()
}

/// What a client is told, from the loss to the new connection.
pub(crate) async fn told(events: &mut PeerEvents) -> (LossCause, Duration) {
    let PeerEvent::Lost { cause, .. } = soon(events.recv()).await.unwrap() else {
        panic!("expected a `Lost` event");
    };
    let Some(PeerEvent::Retrying {
        attempt: 1, delay, ..
    }) = soon(events.recv()).await
    else {
        panic!("expected a first `Retrying` event");
    };
    let Some(PeerEvent::Connected { .. }) = soon(events.recv()).await else {
        panic!("expected a `Connected` event");
    };
    (cause, delay)
}

async fn connected(runtime: &Runtime, url: &str) -> (Requester, PeerEvents) {
    let requester = runtime.requester(Trust::by_address());
    soon(requester.connect(url)).await.unwrap();
    let events = requester.events();
    (requester, events)
}

async fn serve(
    handoff: Handoff,
    identity: &Identity,
) -> (Listener, weida::Binding, Vec<u8>, Runtime) {
    let addr = handoff.local_addr();
    let (socket, held) = handoff.into_parts();
    let runtime = client();
    let listener = runtime.listener();
    let binding = listener.bind_quic_socket(socket, identity.clone());
    let binding = soon(binding).await.unwrap();
    assert_eq!(binding.local_addr(), addr);
    (listener, binding, held, runtime)
}

/// Clients of two paths, one of which gives up on any deliberate close; none is
/// refused, and none waits for a timer.
#[tokio::test]
async fn dr_10_clients_move_to_the_successor_at_once() {
    let server = Server::start().await;
    let old = server.listener.replier("/x").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_secs(3600),
            max: Duration::from_secs(3600),
            stop_on_peer_closed: true,
            ..ReconnectPolicy::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let (one, mut one_events) = connected(&runtime, &server.url("/x")).await;
    let (two, mut two_events) = connected(&runtime, &server.url("/y")).await;
    let (body, ()) = tokio::join!(ask(&one), answer(&old, b"old"));
    assert_eq!(body, b"old");

    let handoff = soon(server.binding.hand_over()).await;
    assert_eq!(handoff.held(), 2);
    // The predecessor lives on and its clients know nothing.
    assert_eq!((one.peer_count(), two.peer_count()), (1, 1));
    let (listener, binding, held, _successor) = serve(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    let newer = listener.replier("/y").unwrap();
    assert_eq!(soon(binding.take_over(&held)).await.unwrap(), 2);
    for events in [&mut one_events, &mut two_events] {
        let (cause, delay) = told(events).await;
        assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
    }
    let (body, ()) = tokio::join!(ask(&one), answer(&new, b"new"));
    assert_eq!(body, b"new");
    let (body, ()) = tokio::join!(ask(&two), answer(&newer, b"newer"));
    assert_eq!(body, b"newer");
    assert_eq!(one.connection_stats()[0].redials, 1);
    eventually(|| binding.connection_count() == 2).await;
    assert_eq!(binding.stats().refused_at_a_cap, 0);
    assert_eq!(binding.stats().handshakes_failed, 0);
    // What the predecessor still does does not reach the socket.
    soon(server.runtime.shutdown()).await;
    let (body, ()) = tokio::join!(ask(&one), answer(&new, b"still"));
    assert_eq!(body, b"still");
}

/// What a client sends between the two is neither answered nor lost sight of: a
/// dial waits in the kernel, a request of an old connection ends with it.
#[tokio::test]
async fn dr_10_nobody_is_refused_between_the_two() {
    let server = Server::start().await;
    let _old = server.listener.replier("/x").unwrap();
    let url = server.url("/x");
    let (early, late) = (client(), client());
    let (one, mut events) = connected(&early, &url).await;
    let handoff = soon(server.binding.hand_over()).await;

    let two = late.requester(Trust::by_address());
    let dial = two.connect(&url);
    let mut dial = std::pin::pin!(dial);
    assert!(
        stays_pending(&mut dial).await,
        "no runtime is reading the socket"
    );
    let (listener, binding, held, _successor) = serve(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    soon(dial).await.unwrap();
    // The successor knows nothing of this connection and does not end it yet.
    let request = one.request(b"who?");
    let mut request = std::pin::pin!(request);
    assert!(stays_pending(&mut request).await);
    assert_eq!(one.peer_count(), 1);

    assert_eq!(soon(binding.take_over(&held)).await.unwrap(), 1);
    let error = soon(request).await.map(drop).unwrap_err();
    assert!(
        matches!(
            error,
            Error::ConnectionLost(LossCause::PeerRestarting) | Error::Indeterminate
        ),
        "{error:?}"
    );
    let (cause, delay) = told(&mut events).await;
    assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
    let (body, ()) = tokio::join!(ask(&one), answer(&new, b"new"));
    assert_eq!(body, b"new");
    assert_eq!(binding.stats().refused_at_a_cap, 0);
}

/// Without the close the successor's answer to the next packet ends it, well
/// before the idle timeout.
#[tokio::test]
async fn dr_10_a_lost_close_is_noticed_by_the_next_packet() {
    let server = Server::start().await;
    let runtime = client();
    let (one, mut events) = connected(&runtime, &server.url("/x")).await;
    let handoff = soon(server.binding.hand_over()).await;
    let (listener, binding, held, _successor) = serve(handoff, &server.identity).await;
    let new = listener.replier("/x").unwrap();
    // The head alone: a hand-over in which no client was held.
    let nobody = &held[..12];
    assert_eq!(soon(binding.take_over(nobody)).await.unwrap(), 0);
    let lost = one.request(&[7; 3000]).await.map(drop);
    assert!(lost.is_err());
    let (cause, _) = told(&mut events).await;
    assert_eq!(cause, LossCause::Reset);
    let (body, ()) = tokio::join!(ask(&one), answer(&new, b"new"));
    assert_eq!(body, b"new");
}

#[tokio::test]
async fn dr_10_a_hand_over_of_another_socket_is_refused() {
    let (one, two) = (Server::start().await, Server::start().await);
    let (_socket, held) = soon(one.binding.hand_over()).await.into_parts();
    let kind = |error: Error| match error {
        Error::Io(error) => error.kind(),
        other => panic!("{other}"),
    };
    let error = soon(two.binding.take_over(&held)).await.unwrap_err();
    assert_eq!(kind(error), std::io::ErrorKind::InvalidInput);
    let error = soon(two.binding.take_over(b"garbage")).await.unwrap_err();
    assert_eq!(kind(error), std::io::ErrorKind::InvalidData);
}
