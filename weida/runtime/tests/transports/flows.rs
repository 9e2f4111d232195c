//! Datagram flows, the same bodies on every transport. `[wire 10, 15.1, 20.5]`

use std::time::Duration;

use weida::{
    Acceptor, Error, Flow, FlowMeta, Incoming, IncomingFlow, Limits, Peer, PeerIdentity,
    ReconnectPolicy, Runtime, RuntimeConfig, TransferMeta,
};

use super::world::{
    Via, World, client, eventually, on_every_transport, soon, stays_pending, terms,
};

on_every_transport! {
    wire_15_1_flow_carries_datagrams_until_it_is_closed,
    wire_15_1_flow_needs_the_capability_of_both_sides,
    wire_15_1_flow_refusals_reach_the_sender_where_they_can,
    wire_15_1_flow_stops_at_what_a_datagram_carries,
    weida_15_2_flow_keeps_as_much_unsent_as_configured,
    wire_15_2_flow_that_is_not_read_loses_its_oldest,
    wire_23_flow_is_registered_again_after_a_restart,
}

fn on(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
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
        ..RuntimeConfig::default()
    }
}

fn flowing() -> Runtime {
    Runtime::new(on(|_| {})).unwrap()
}

async fn peer(world: &World, runtime: &Runtime, path: &str) -> Peer {
    let peer = runtime.peer(terms());
    soon(peer.connect(&world.url(path))).await.unwrap();
    peer
}

async fn opened(peer: &Peer, meta: FlowMeta) -> Flow {
    soon(peer.open_flow(meta)).await.unwrap()
}

async fn accepted(acceptor: &Acceptor) -> IncomingFlow {
    match soon(acceptor.accept()).await.unwrap() {
        Incoming::Flow(flow) => flow,
        other => panic!("{other:?}"),
    }
}

/// Sends until the flow has ended, and how it did.
async fn ended(flow: &Flow) -> Error {
    soon(async {
        loop {
            if let Err(error) = flow.send("x") {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

async fn wire_15_1_flow_carries_datagrams_until_it_is_closed(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let runtime = flowing();
    let peer = peer(&world, &runtime, "/cam").await;
    let trace = weida::new_trace();
    let meta = FlowMeta::default()
        .with_content_type("video")
        .with_topic("t")
        .with_trace(trace);
    let flow = opened(&peer, meta).await;
    let arriving = accepted(&acceptor).await;
    let info = arriving.info().clone();
    assert_eq!(info.endpoint, "/cam");
    assert_eq!(info.content_type.as_deref(), Some("video"));
    assert_eq!(
        (info.topic.as_deref(), info.trace),
        (Some("t"), Some(trace))
    );
    let local = info.peer.as_ref().and_then(PeerIdentity::local);
    assert_eq!(local.is_some(), via == Via::Unix);
    assert!(arriving.try_recv().is_none());
    // A second one beside it, and both apart.
    let beside = opened(&peer, FlowMeta::default()).await;
    let beside_arriving = accepted(&acceptor).await;
    for n in 0..50_u8 {
        flow.send(vec![n; 1 + usize::from(n) * 20]).unwrap();
        beside.send(Vec::new()).unwrap();
        let datagram = soon(arriving.recv()).await.unwrap();
        assert_eq!(datagram, vec![n; 1 + usize::from(n) * 20]);
        assert_eq!(soon(beside_arriving.recv()).await.unwrap(), "");
    }
    assert_eq!((flow.stats().sent, arriving.stats().received), (50, 50));
    assert_eq!(flow.path_stats().is_some(), via == Via::Quic);
    assert_eq!(arriving.path_stats().is_some(), via == Via::Quic);
    // Streams go on beside flows.
    soon(peer.send(TransferMeta::default(), b"stream"))
        .await
        .unwrap();
    assert!(matches!(
        soon(acceptor.accept()).await.unwrap(),
        Incoming::Stream(_) | Incoming::Exchange(_)
    ));
    flow.send("last").unwrap();
    let last = soon(arriving.recv()).await.unwrap();
    flow.close();
    assert_eq!((last, soon(arriving.recv()).await), ("last".into(), None));
    beside.abort();
    assert_eq!(soon(beside_arriving.recv()).await, None);
    assert!(
        soon(arriving.recv()).await.is_none(),
        "the flow stays closed"
    );
    assert_eq!(world.runtime.stray_datagrams(), 0);
}

async fn wire_15_1_flow_needs_the_capability_of_both_sides(via: Via) {
    for (there, here) in [(false, true), (true, false), (false, false)] {
        let config = |flows| {
            if flows {
                on(|_| {})
            } else {
                RuntimeConfig::default()
            }
        };
        let world = World::with(via, config(there)).await;
        let acceptor = world.listener.acceptor("/cam").unwrap();
        let runtime = Runtime::new(config(here)).unwrap();
        let peer = peer(&world, &runtime, "/cam").await;
        let error = soon(peer.open_flow(FlowMeta::default())).await.unwrap_err();
        assert!(matches!(error, Error::DatagramsUnavailable), "{error}");
        assert!(
            stays_pending(acceptor.accept()).await,
            "no fallback to a stream"
        );
        assert_eq!(peer.peer_count(), 1);
    }
    let error = client().peer(terms()).open_flow(FlowMeta::default()).await;
    assert!(matches!(error.unwrap_err(), Error::NotConnected));
}

async fn wire_15_1_flow_refusals_reach_the_sender_where_they_can(via: Via) {
    let world = World::with(via, on(|limits| limits.max_flows = 2)).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let _puller = world.listener.puller("/pull").unwrap();
    let runtime = flowing();
    let peer_of = async |path| peer(&world, &runtime, path).await;
    let expect = async |flow: Flow, expected: Error| {
        if via == Via::Unix {
            // Nothing can say so there. [wire 20.4]
            flow.send("discarded").unwrap();
            return;
        }
        let error = ended(&flow).await;
        assert_eq!(error.to_string(), expected.to_string());
        assert_eq!(flow.max_payload(), None);
    };
    let nowhere = peer_of("/nope").await;
    expect(
        opened(&nowhere, FlowMeta::default()).await,
        Error::UnknownEndpoint,
    )
    .await;
    let wrong = peer_of("/pull").await;
    expect(
        opened(&wrong, FlowMeta::default()).await,
        Error::Unsupported,
    )
    .await;
    let cam = peer_of("/cam").await;
    let (first, second) = (
        opened(&cam, FlowMeta::default()).await,
        opened(&cam, FlowMeta::default()).await,
    );
    let (a, b) = (accepted(&acceptor).await, accepted(&acceptor).await);
    let third = opened(&cam, FlowMeta::default()).await;
    expect(third, Error::LimitExceeded(None)).await;
    assert!(stays_pending(acceptor.accept()).await);
    // Which of the two came first is not said.
    a.refuse();
    drop(b);
    if via != Via::Unix {
        let mut errors = [
            ended(&first).await.to_string(),
            ended(&second).await.to_string(),
        ];
        errors.sort();
        let mut expected = [Error::Rejected.to_string(), Error::Canceled.to_string()];
        expected.sort();
        assert_eq!(errors, expected);
    }
    // Their places are free again.
    let again = soon(async {
        loop {
            let flow = opened(&cam, FlowMeta::default()).await;
            let moment = Duration::from_millis(100);
            if tokio::time::timeout(moment, acceptor.accept())
                .await
                .is_ok()
            {
                return flow;
            }
        }
    });
    again.await.send("x").unwrap();
    let meta = FlowMeta::default().with_topic("t".repeat(257));
    let error = soon(cam.open_flow(meta)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    assert_eq!(cam.peer_count(), 1, "the connection stays open");
}

async fn wire_15_1_flow_stops_at_what_a_datagram_carries(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let runtime = flowing();
    let peer = peer(&world, &runtime, "/cam").await;
    let flow = opened(&peer, FlowMeta::default()).await;
    let arriving = accepted(&acceptor).await;
    // Over QUIC it grows with what the path is found to carry.
    let max = flow.max_payload().unwrap();
    match via {
        Via::Quic => assert!(max >= 1100, "{max}"),
        Via::Inproc | Via::Unix => assert_eq!(max, 1200),
    }
    let error = flow.send(vec![0; 10_000]).unwrap_err();
    let Error::TooLarge { max: said } = error else {
        panic!("{error}");
    };
    assert!((max..10_000).contains(&said));
    flow.send(vec![7; max]).unwrap();
    assert_eq!(soon(arriving.recv()).await.unwrap(), vec![7; max]);
    let stats = flow.stats();
    assert_eq!((stats.sent, stats.too_large), (1, 1));
}

/// What cannot leave yet makes room for what is newer.
async fn weida_15_2_flow_keeps_as_much_unsent_as_configured(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let runtime = Runtime::new(on(|limits| limits.datagram_send_bytes = 4096)).unwrap();
    let peer = peer(&world, &runtime, "/cam").await;
    let flow = opened(&peer, FlowMeta::default()).await;
    let arriving = accepted(&acceptor).await;
    // On one thread nothing leaves in between.
    for n in 0..100_u8 {
        flow.send(vec![n; 960]).unwrap();
    }
    let mut arrived = Vec::new();
    while arrived.last() != Some(&99) {
        arrived.push(soon(arriving.recv()).await.unwrap()[0]);
    }
    assert!(arrived.is_sorted(), "{arrived:?}");
    // Four fit, and QUIC makes room after it was passed.
    assert!((4..=6).contains(&arrived.len()), "{arrived:?}");
}

/// Late is lost: the oldest of what nobody reads goes, and is counted.
async fn wire_15_2_flow_that_is_not_read_loses_its_oldest(via: Via) {
    let world = World::with(via, on(|limits| limits.flow_queue_bytes = 4096)).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let runtime = flowing();
    let peer = peer(&world, &runtime, "/cam").await;
    let flow = opened(&peer, FlowMeta::default()).await;
    let arriving = accepted(&acceptor).await;
    for n in 0..200_u64 {
        flow.send(vec![n as u8; 960]).unwrap();
        eventually(|| arriving.stats().received == n + 1).await;
    }
    // Each counts 1024 bytes.
    let stats = arriving.stats();
    assert_eq!((stats.received, stats.overflow), (200, 196));
    for n in 196..200_u64 {
        assert_eq!(arriving.try_recv().unwrap(), vec![n as u8; 960]);
    }
    assert!(arriving.try_recv().is_none());
}

async fn wire_23_flow_is_registered_again_after_a_restart(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let acceptor = world.listener.acceptor("/cam").unwrap();
    let runtime = flowing();
    let peer = peer(&world, &runtime, "/cam").await;
    let flow = opened(&peer, FlowMeta::default().with_topic("t")).await;
    let arriving = accepted(&acceptor).await;
    flow.send("before").unwrap();
    assert_eq!(soon(arriving.recv()).await.unwrap(), "before");
    drop(acceptor);
    let place = soon(world.stop()).await;
    assert_eq!(
        soon(arriving.recv()).await,
        None,
        "the incoming flow has ended"
    );
    eventually(|| peer.peer_count() == 0).await;
    flow.send("dropped").unwrap();
    assert_eq!(flow.stats().not_live, 1);
    let (_world, acceptor) = World::of(flowing(), place, |listener| {
        listener.acceptor("/cam").unwrap()
    })
    .await;
    let arriving = accepted(&acceptor).await;
    assert_eq!(arriving.info().topic.as_deref(), Some("t"));
    eventually(|| flow.max_payload().is_some()).await;
    flow.send("after").unwrap();
    assert_eq!(soon(arriving.recv()).await.unwrap(), "after");
    assert!(
        arriving.try_recv().is_none(),
        "datagrams are not buffered while disconnected"
    );
    // Without its address a flow is over.
    drop(peer);
    drop(acceptor);
}
