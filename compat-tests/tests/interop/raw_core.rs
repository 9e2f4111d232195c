//! The raw core, streamed copies, counted drops, reports and drains: what the two implementations make of each other over QUIC
//! and over a local socket. [wire 10, 14, 20, 22]

use std::time::Duration;

use super::{client, server};
use crate::patience::{PATIENCE, eventually, soon};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Via {
    Quic,
    Unix,
}

/// A serving runtime, and the address it answers on.
struct Served {
    listener: server::Listener,
    _runtime: server::Runtime,
    /// The binding, and the folder of its socket.
    _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Served {
    async fn start(via: Via) -> Self {
        let runtime = server::Runtime::new(server::RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn std::fmt::Debug>, _), _) = match via {
            Via::Quic => {
                let identity = server::Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap().to_string();
                let loopback = "127.0.0.1:0".parse().unwrap();
                let binding = soon(listener.bind_quic(loopback, identity)).await.unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Via::Unix => {
                let dir = tempfile::tempdir().unwrap();
                let socket = dir.path().join("w.sock");
                let binding = listener.bind_unix(&socket).unwrap();
                let encoded = socket.to_str().unwrap().replace('/', "%2F");
                let base = format!("weida+unix://{encoded}");
                ((Box::new(binding), Some(dir)), base)
            }
        };
        Self {
            listener,
            _runtime: runtime,
            _bound: bound,
            base,
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }
}

fn dialler() -> client::Runtime {
    client::Runtime::new(client::RuntimeConfig::default()).unwrap()
}

fn terms() -> client::Trust {
    client::Trust::by_address()
}

over_both! {
    raw_streams_and_exchanges_reach_an_acceptor,
    a_streamed_copy_arrives_in_one_piece,
    copies_nobody_reads_are_dropped_and_counted,
    both_halves_of_one_exchange_are_reported,
    a_drain_hands_over_what_was_sent,
}

/// On a socket the path alone says what a stream is, so there everything at an acceptor is an exchange. [wire 20.4]
async fn raw_streams_and_exchanges_reach_an_acceptor(via: Via) {
    let there = Served::start(via).await;
    let acceptor = there.listener.acceptor("/raw").unwrap();
    let runtime = dialler();
    let peer = runtime.peer(terms());
    soon(peer.connect(&there.url("/raw"))).await.unwrap();
    let meta = || client::TransferMeta::default().with_topic("t");

    soon(peer.send(meta(), b"one way")).await.unwrap();
    let mut arrived = soon(acceptor.accept()).await.unwrap();
    let body = match &mut arrived {
        server::Incoming::Stream(stream) if via == Via::Quic => {
            assert_eq!(stream.meta().topic.as_deref(), Some("t"));
            soon(stream.read_capped(64)).await.unwrap()
        }
        server::Incoming::Exchange(request) if via == Via::Unix => {
            assert_eq!(request.meta().topic.as_deref(), Some("t"));
            soon(request.body().read_capped(64)).await.unwrap()
        }
        other => panic!("{via:?}: {other:?}"),
    };
    assert_eq!(body, b"one way");
    drop(arrived);

    let asking = async {
        let (mut request, reply) = soon(peer.open_bi(meta())).await.unwrap();
        soon(request.write_all(b"ask")).await.unwrap();
        drop(request.finish().unwrap());
        let reply = soon(reply.recv()).await.unwrap();
        soon(reply.collect(64)).await.unwrap()
    };
    let answering = async {
        let arrived = soon(acceptor.accept()).await.unwrap();
        let server::Incoming::Exchange(mut request) = arrived else {
            panic!("not an exchange: {arrived:?}");
        };
        let body = soon(request.body().read_capped(64)).await.unwrap();
        let mut reply = soon(request.reply(server::TransferMeta::default()))
            .await
            .unwrap();
        soon(reply.write_all(&body)).await.unwrap();
        drop(reply.finish().unwrap());
    };
    let (reply, ()) = tokio::join!(asking, answering);
    assert_eq!(reply, b"ask");
}

async fn a_streamed_copy_arrives_in_one_piece(via: Via) {
    let there = Served::start(via).await;
    let publisher = there.listener.publisher("/md").unwrap();
    let runtime = dialler();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("big").await.unwrap();
    soon(subscriber.connect(&there.url("/md"))).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    let sending = async {
        let mut fan_out = publisher.open("big");
        for n in 0..30u8 {
            let reached = fan_out.write_within(vec![n; 100_000], PATIENCE).await;
            assert_eq!(reached.unwrap(), 1);
        }
        assert_eq!(fan_out.finish(), 1);
    };
    let receiving = async {
        let copy = subscriber.recv().await.unwrap();
        copy.collect(4 << 20).await.unwrap()
    };
    let ((), copy) = soon(async { tokio::join!(sending, receiving) }).await;
    assert_eq!(copy.len(), 3_000_000);
    assert!((0..30u8).all(|n| copy[usize::from(n) * 100_000] == n));
}

/// Too many for a subscriber that reads nothing: each copy is on its way or counted, and none is both.
async fn copies_nobody_reads_are_dropped_and_counted(via: Via) {
    let there = Served::start(via).await;
    let publisher = there.listener.publisher("/md").unwrap();
    let runtime = dialler();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("").await.unwrap();
    soon(subscriber.connect(&there.url("/md"))).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    let mut published: u64 = 0;
    eventually(|| {
        for _ in 0..100 {
            publisher.publish("t", vec![7; 50_000]).unwrap();
        }
        published += 100;
        publisher.dropped() > 0
    })
    .await;
    assert!(publisher.dropped() <= published);
    assert_eq!(publisher.filter_count(), 1, "the subscription is kept");
    // What was not dropped arrives, and reading makes room again.
    let copy = soon(subscriber.recv()).await.unwrap();
    assert_eq!(soon(copy.collect(1 << 20)).await.unwrap().len(), 50_000);
    let reading = async {
        loop {
            let copy = subscriber.recv().await.unwrap();
            if copy.meta().topic.as_deref() == Some("last") {
                return copy.collect(8).await.unwrap();
            }
            drop(copy.collect(1 << 20).await);
        }
    };
    // Again and again: over a socket a copy that was queued may still find no connection parked for it, and is dropped then.
    let last = async {
        loop {
            publisher.publish("last", "done").unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let done = soon(async {
        tokio::select! {
            done = reading => done,
            () = last => unreachable!("the loop never ends"),
        }
    });
    assert_eq!(done.await, b"done");
}

/// The report on a request goes the server's way back, which over a socket is a parked connection: a published requester parks
/// none, so that report stays away there and nothing fails for it. The report on a reply goes the client's way and arrives.
async fn both_halves_of_one_exchange_are_reported(via: Via) {
    let there = Served::start(via).await;
    let replier = there.listener.replier("/ask").unwrap();
    let runtime = dialler();
    let requester = runtime.requester(terms());
    soon(requester.connect(&there.url("/ask"))).await.unwrap();
    let (ordered, said) = (
        client::CursorLevel::from_wire(2).unwrap(),
        server::CursorLevel::from_wire(2).unwrap(),
    );
    let answering = async {
        let mut request = soon(replier.accept()).await.unwrap();
        let mut reporter = request.body().reporter().unwrap();
        drop(soon(request.body().read_capped(64)).await.unwrap());
        soon(reporter.report(said, 8)).await.unwrap();
        soon(reporter.finish()).await.unwrap();
        let meta = server::TransferMeta::default().with_report([said]);
        let mut reply = soon(request.reply(meta)).await.unwrap();
        let mut cursors = reply.cursors().unwrap();
        soon(reply.write_all(b"answer")).await.unwrap();
        drop(reply.finish().unwrap());
        soon(async { while cursors.changed().await.is_some() {} }).await;
        cursors.offset(said)
    };
    let asking = async {
        let meta = client::TransferMeta::default().with_report([ordered]);
        let (mut request, reply) = soon(requester.open(meta)).await.unwrap();
        let mut cursors = request.cursors().unwrap();
        soon(request.write_all(b"question")).await.unwrap();
        drop(request.finish().unwrap());
        let reply = soon(reply.recv()).await.unwrap();
        let mut reporter = reply.reporter().unwrap();
        drop(soon(reply.collect(64)).await.unwrap());
        soon(reporter.report(ordered, 6)).await.unwrap();
        soon(reporter.finish()).await.unwrap();
        if via == Via::Unix && !client_is_ours() {
            assert!(cursors.snapshot().is_empty());
            return Some(8);
        }
        soon(async { while cursors.changed().await.is_some() {} }).await;
        cursors.offset(ordered)
    };
    let (of_reply, of_request) = tokio::join!(answering, asking);
    assert_eq!((of_request, of_reply), (Some(8), Some(6)));
}

/// Only ours parks a way back for what it pushes and asks.
fn client_is_ours() -> bool {
    std::any::TypeId::of::<client::Runtime>() == std::any::TypeId::of::<::weida::Runtime>()
}

async fn a_drain_hands_over_what_was_sent(via: Via) {
    let there = Served::start(via).await;
    let puller = there.listener.puller("/jobs").unwrap();
    let runtime = dialler();
    let pusher = runtime.pusher(terms());
    soon(pusher.connect(&there.url("/jobs"))).await.unwrap();
    for n in 0..50u8 {
        soon(pusher.send(&[n])).await.unwrap();
    }
    drop(pusher);
    // Taken while it drains, see the case of a pusher that leaves.
    let taking = async {
        let mut seen = Vec::new();
        for _ in 0..50 {
            let job = soon(puller.recv()).await.unwrap();
            seen.extend(soon(job.collect(1)).await.unwrap());
        }
        seen.sort_unstable();
        seen
    };
    let (drained, seen) = tokio::join!(soon(runtime.drain(PATIENCE)), taking);
    assert_eq!(drained.outstanding, 0);
    assert_eq!(seen, (0..50).collect::<Vec<u8>>());
}
