//! Tests of datagram flows on every transport. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::time::Duration;

use weida::{
    Acceptor, Error, Flow, FlowMeta, Incoming, IncomingFlow, Limits, Peer, PeerIdentity,
    ReconnectPolicy, Runtime, RuntimeConfig, TransferMeta,
};
use weida_testkit::wait_until;

use crate::common::{client, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport, trust};

on_every_transport! {
    flow_carries_datagrams_until_closed,
    flow_requires_the_capability_on_both_sides,
    flow_rejections_reach_the_sender,
    oversized_datagram_is_rejected,
    full_send_buffer_drops_the_oldest_datagrams,
    full_receive_queue_drops_the_oldest_datagrams,
    flow_is_reopened_after_a_server_restart,
}

fn datagram_config(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut limits = Limits {
        datagram_receive_bytes: weida::DEFAULT_DATAGRAM_RECEIVE_BYTES,
        ..Limits::default()
    };
    adjust(&mut limits);
    RuntimeConfig {
        limits,
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(10),
            max: Duration::from_millis(50),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    }
}

fn datagram_runtime() -> Runtime {
    Runtime::new(datagram_config(|_| {})).unwrap()
}

async fn connect_peer(fixture: &Fixture, runtime: &Runtime, path: &str) -> Peer {
    let peer = runtime.peer(trust());
    with_timeout(peer.connect(&fixture.url(path)))
        .await
        .unwrap();
    peer
}

async fn open_flow(peer: &Peer, meta: FlowMeta) -> Flow {
    with_timeout(peer.open_flow(meta)).await.unwrap()
}

async fn accept_flow(acceptor: &Acceptor) -> IncomingFlow {
    match with_timeout(acceptor.accept()).await.unwrap() {
        Incoming::Flow(flow) => flow,
        other => panic!("{other:?}"),
    }
}

/// Sends datagrams until the flow fails, and returns the error.
async fn send_until_error(flow: &Flow) -> Error {
    with_timeout(async {
        loop {
            if let Err(error) = flow.send("x") {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

async fn flow_carries_datagrams_until_closed(transport: Transport) {
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let runtime = datagram_runtime();
    let peer = connect_peer(&fixture, &runtime, "/cam").await;
    let trace = weida::new_trace();
    let meta = FlowMeta::default()
        .with_content_type("video")
        .with_topic("t")
        .with_trace(trace);
    let flow = open_flow(&peer, meta).await;
    let incoming = accept_flow(&acceptor).await;
    let info = incoming.info().clone();
    assert_eq!(info.endpoint, "/cam");
    assert_eq!(info.content_type.as_deref(), Some("video"));
    assert_eq!(
        (info.topic.as_deref(), info.trace),
        (Some("t"), Some(trace))
    );
    let local = info.peer.as_ref().and_then(PeerIdentity::local);
    assert_eq!(local.is_some(), transport == Transport::Unix);
    assert!(incoming.try_recv().is_none());
    // A second flow is independent of the first.
    let second_flow = open_flow(&peer, FlowMeta::default()).await;
    let second_incoming = accept_flow(&acceptor).await;
    for n in 0..50_u8 {
        flow.send(vec![n; 1 + usize::from(n) * 20]).unwrap();
        second_flow.send(Vec::new()).unwrap();
        let datagram = with_timeout(incoming.recv()).await.unwrap();
        assert_eq!(datagram, vec![n; 1 + usize::from(n) * 20]);
        assert_eq!(with_timeout(second_incoming.recv()).await.unwrap(), "");
    }
    assert_eq!((flow.stats().sent, incoming.stats().received), (50, 50));
    assert_eq!(flow.path_stats().is_some(), transport == Transport::Quic);
    assert_eq!(
        incoming.path_stats().is_some(),
        transport == Transport::Quic
    );
    // Streams still work while flows are open.
    with_timeout(peer.send(TransferMeta::default(), b"stream"))
        .await
        .unwrap();
    assert!(matches!(
        with_timeout(acceptor.accept()).await.unwrap(),
        Incoming::Stream(_) | Incoming::Exchange(_)
    ));
    flow.send("last").unwrap();
    let last = with_timeout(incoming.recv()).await.unwrap();
    flow.close();
    assert_eq!(
        (last, with_timeout(incoming.recv()).await),
        ("last".into(), None)
    );
    second_flow.abort();
    assert_eq!(with_timeout(second_incoming.recv()).await, None);
    assert!(
        with_timeout(incoming.recv()).await.is_none(),
        "the flow stays closed"
    );
    assert_eq!(fixture.runtime.stray_datagrams(), 0);
}

async fn flow_requires_the_capability_on_both_sides(transport: Transport) {
    for (server_enabled, client_enabled) in [(false, true), (true, false), (false, false)] {
        let config = |flows| {
            if flows {
                datagram_config(|_| {})
            } else {
                test_config()
            }
        };
        let fixture = Fixture::with_config(transport, config(server_enabled)).await;
        let acceptor = fixture.listener.acceptor("/cam").unwrap();
        let runtime = Runtime::new(config(client_enabled)).unwrap();
        let peer = connect_peer(&fixture, &runtime, "/cam").await;
        let error = with_timeout(peer.open_flow(FlowMeta::default()))
            .await
            .unwrap_err();
        assert!(matches!(error, Error::DatagramsUnavailable), "{error}");
        assert!(
            stays_pending(acceptor.accept()).await,
            "no fallback to a stream"
        );
        assert_eq!(peer.peer_count(), 1);
    }
    let error = client().peer(trust()).open_flow(FlowMeta::default()).await;
    assert!(matches!(error.unwrap_err(), Error::NotConnected));
}

async fn flow_rejections_reach_the_sender(transport: Transport) {
    let fixture =
        Fixture::with_config(transport, datagram_config(|limits| limits.max_flows = 2)).await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let _puller = fixture.listener.puller("/pull").unwrap();
    let runtime = datagram_runtime();
    let peer_of = async |path| connect_peer(&fixture, &runtime, path).await;
    let assert_rejected = async |flow: Flow, expected: Error| {
        if transport == Transport::Unix {
            // Unix sockets cannot signal a rejection.
            flow.send("discarded").unwrap();
            return;
        }
        let error = send_until_error(&flow).await;
        assert_eq!(error.to_string(), expected.to_string());
        assert_eq!(flow.max_payload(), None);
    };
    let unknown = peer_of("/nope").await;
    assert_rejected(
        open_flow(&unknown, FlowMeta::default()).await,
        Error::UnknownEndpoint,
    )
    .await;
    let wrong = peer_of("/pull").await;
    assert_rejected(
        open_flow(&wrong, FlowMeta::default()).await,
        Error::Unsupported,
    )
    .await;
    let cam = peer_of("/cam").await;
    let first = open_flow(&cam, FlowMeta::default()).await;
    let second = open_flow(&cam, FlowMeta::default()).await;
    let a = accept_flow(&acceptor).await;
    let b = accept_flow(&acceptor).await;
    let third = open_flow(&cam, FlowMeta::default()).await;
    assert_rejected(third, Error::Full).await;
    assert!(stays_pending(acceptor.accept()).await);
    // The order in which the two flows were accepted is unspecified.
    a.refuse();
    drop(b);
    if transport != Transport::Unix {
        let mut errors = [
            send_until_error(&first).await.to_string(),
            send_until_error(&second).await.to_string(),
        ];
        errors.sort();
        let mut expected = [Error::Rejected.to_string(), Error::Canceled.to_string()];
        expected.sort();
        assert_eq!(errors, expected);
    }
    // The two ended flows no longer count against `max_flows`.
    let reopened = with_timeout(async {
        loop {
            let flow = open_flow(&cam, FlowMeta::default()).await;
            let timeout = Duration::from_millis(100);
            if tokio::time::timeout(timeout, acceptor.accept())
                .await
                .is_ok()
            {
                return flow;
            }
        }
    });
    reopened.await.send("x").unwrap();
    let meta = FlowMeta::default().with_topic("t".repeat(257));
    let error = with_timeout(cam.open_flow(meta)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    assert_eq!(cam.peer_count(), 1, "the connection stays open");
}

async fn oversized_datagram_is_rejected(transport: Transport) {
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let runtime = datagram_runtime();
    let peer = connect_peer(&fixture, &runtime, "/cam").await;
    let flow = open_flow(&peer, FlowMeta::default()).await;
    let incoming = accept_flow(&acceptor).await;
    // Over QUIC, the maximum grows with MTU discovery.
    let max = flow.max_payload().unwrap();
    match transport {
        Transport::Quic => assert!(max >= 1100, "{max}"),
        Transport::Inproc | Transport::Unix => assert_eq!(max, 1200),
    }
    let error = flow.send(vec![0; 10_000]).unwrap_err();
    let Error::TooLarge { max: reported_max } = error else {
        panic!("{error}");
    };
    assert!((max..10_000).contains(&reported_max));
    flow.send(vec![7; max]).unwrap();
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), vec![7; max]);
    let stats = flow.stats();
    assert_eq!((stats.sent, stats.too_large), (1, 1));
}

async fn full_send_buffer_drops_the_oldest_datagrams(transport: Transport) {
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let runtime =
        Runtime::new(datagram_config(|limits| limits.datagram_send_bytes = 4096)).unwrap();
    let peer = connect_peer(&fixture, &runtime, "/cam").await;
    let flow = open_flow(&peer, FlowMeta::default()).await;
    let incoming = accept_flow(&acceptor).await;
    // On a single thread, nothing is sent until the loop ends.
    for n in 0..100_u8 {
        flow.send(vec![n; 960]).unwrap();
    }
    let mut received = Vec::new();
    while received.last() != Some(&99) {
        received.push(with_timeout(incoming.recv()).await.unwrap()[0]);
    }
    assert!(received.is_sorted(), "{received:?}");
    // Four datagrams fit, and quinn evicts only after the limit has been exceeded.
    assert!((4..=6).contains(&received.len()), "{received:?}");
}

async fn full_receive_queue_drops_the_oldest_datagrams(transport: Transport) {
    let fixture = Fixture::with_config(
        transport,
        datagram_config(|limits| limits.flow_queue_bytes = 4096),
    )
    .await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let runtime = datagram_runtime();
    let peer = connect_peer(&fixture, &runtime, "/cam").await;
    let flow = open_flow(&peer, FlowMeta::default()).await;
    let incoming = accept_flow(&acceptor).await;
    for n in 0..200_u64 {
        flow.send(vec![n as u8; 960]).unwrap();
        wait_until(|| incoming.stats().received == n + 1).await;
    }
    // Each datagram counts as 1024 bytes.
    let stats = incoming.stats();
    assert_eq!((stats.received, stats.overflow), (200, 196));
    for n in 196..200_u64 {
        assert_eq!(incoming.try_recv().unwrap(), vec![n as u8; 960]);
    }
    assert!(incoming.try_recv().is_none());
}

async fn flow_is_reopened_after_a_server_restart(transport: Transport) {
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let acceptor = fixture.listener.acceptor("/cam").unwrap();
    let runtime = datagram_runtime();
    let peer = connect_peer(&fixture, &runtime, "/cam").await;
    let flow = open_flow(&peer, FlowMeta::default().with_topic("t")).await;
    let incoming = accept_flow(&acceptor).await;
    flow.send("before").unwrap();
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "before");
    drop(acceptor);
    let address = with_timeout(fixture.stop()).await;
    assert_eq!(
        with_timeout(incoming.recv()).await,
        None,
        "the incoming flow has ended"
    );
    wait_until(|| peer.peer_count() == 0).await;
    flow.send("dropped").unwrap();
    assert_eq!(flow.stats().not_live, 1);
    let (_fixture, acceptor) =
        Fixture::start_with_endpoints(datagram_runtime(), address, |listener| {
            listener.acceptor("/cam").unwrap()
        })
        .await;
    let incoming = accept_flow(&acceptor).await;
    assert_eq!(incoming.info().topic.as_deref(), Some("t"));
    wait_until(|| flow.max_payload().is_some()).await;
    flow.send("after").unwrap();
    assert_eq!(with_timeout(incoming.recv()).await.unwrap(), "after");
    assert!(
        incoming.try_recv().is_none(),
        "datagrams are not buffered while disconnected"
    );
    drop(peer);
    drop(acceptor);
}
