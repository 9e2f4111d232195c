//! Interoperability of raw streams, streaming publishes, drop counts, reports and drains, over QUIC
//! and Unix sockets.
//!
//! A Unix socket server can send to a client only on a parked connection: an idle socket that the
//! client has opened in advance.

use std::time::Duration;

use weida_testkit::{TIMEOUT, wait_until};

use super::{client, server};
use crate::common::config::TestConfig as _;
use crate::common::interop::{Transport, let_sockets_park, on_quic_and_unix, with_timeout};

/// A runtime with a listener bound on one transport.
struct Server {
    listener: server::Listener,
    _runtime: server::Runtime,
    /// The binding and the directory of its socket.
    _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Server {
    async fn start(transport: Transport) -> Self {
        let runtime = server::Runtime::new(server::RuntimeConfig::for_test()).unwrap();
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn std::fmt::Debug>, _), _) = match transport {
            Transport::Quic => {
                let identity = server::Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap().to_string();
                let loopback = "127.0.0.1:0".parse().unwrap();
                let binding = with_timeout(listener.bind_quic(loopback, identity))
                    .await
                    .unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Transport::Unix => {
                let dir = weida_testkit::private_dir();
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

fn client_runtime() -> client::Runtime {
    client::Runtime::new(client::RuntimeConfig::for_test()).unwrap()
}

fn trust() -> client::Trust {
    client::Trust::by_address()
}

on_quic_and_unix! {
    raw_streams_and_requests_reach_an_acceptor,
    streaming_publish_arrives_complete,
    messages_for_a_stalled_subscriber_are_dropped,
    request_and_reply_are_reported,
    drain_delivers_sent_messages,
}

/// A Unix socket does not distinguish stream types, so an acceptor sees every stream as a request.
async fn raw_streams_and_requests_reach_an_acceptor(transport: Transport) {
    let remote = Server::start(transport).await;
    let acceptor = remote.listener.acceptor("/raw").unwrap();
    let runtime = client_runtime();
    let peer = runtime.peer(trust());
    with_timeout(peer.connect(&remote.url("/raw")))
        .await
        .unwrap();
    let meta = || client::TransferMeta::default().with_topic("t");

    with_timeout(peer.send(meta(), b"one way")).await.unwrap();
    let mut incoming = with_timeout(acceptor.accept()).await.unwrap();
    let body = match &mut incoming {
        server::Incoming::Stream(stream) if transport == Transport::Quic => {
            assert_eq!(stream.meta().topic.as_deref(), Some("t"));
            with_timeout(stream.read_capped(64)).await.unwrap()
        }
        server::Incoming::Exchange(request) if transport == Transport::Unix => {
            assert_eq!(request.meta().topic.as_deref(), Some("t"));
            with_timeout(request.body().read_capped(64)).await.unwrap()
        }
        other => panic!("{transport:?}: {other:?}"),
    };
    assert_eq!(body, b"one way");
    drop(incoming);

    let requesting = async {
        let (mut request, reply) = with_timeout(peer.open_bi(meta())).await.unwrap();
        with_timeout(request.write_all(b"ask")).await.unwrap();
        drop(request.finish().unwrap());
        let reply = with_timeout(reply.recv()).await.unwrap();
        with_timeout(reply.collect(64)).await.unwrap()
    };
    let replying = async {
        let incoming = with_timeout(acceptor.accept()).await.unwrap();
        let server::Incoming::Exchange(mut request) = incoming else {
            panic!("not an exchange: {incoming:?}");
        };
        let body = with_timeout(request.body().read_capped(64)).await.unwrap();
        let mut reply = with_timeout(request.reply(server::TransferMeta::default()))
            .await
            .unwrap();
        with_timeout(reply.write_all(&body)).await.unwrap();
        drop(reply.finish().unwrap());
    };
    let (reply, ()) = tokio::join!(requesting, replying);
    assert_eq!(reply, b"ask");
}

async fn streaming_publish_arrives_complete(transport: Transport) {
    let remote = Server::start(transport).await;
    let publisher = remote.listener.publisher("/md").unwrap();
    let runtime = client_runtime();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("big").await.unwrap();
    with_timeout(subscriber.connect(&remote.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    let_sockets_park().await;
    let sending = async {
        let mut fan_out = publisher.open("big");
        for n in 0..30u8 {
            let recipients = fan_out.write_within(vec![n; 100_000], TIMEOUT).await;
            assert_eq!(recipients.unwrap(), 1);
        }
        assert_eq!(fan_out.finish(), 1);
    };
    let receiving = async {
        let copy = subscriber.recv().await.unwrap();
        copy.collect(4 << 20).await.unwrap()
    };
    let ((), copy) = with_timeout(async { tokio::join!(sending, receiving) }).await;
    assert_eq!(copy.len(), 3_000_000);
    assert!((0..30u8).all(|n| copy[usize::from(n) * 100_000] == n));
}

async fn messages_for_a_stalled_subscriber_are_dropped(transport: Transport) {
    // With other tests, its sockets could exceed the limit on open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let remote = Server::start(transport).await;
    let publisher = remote.listener.publisher("/md").unwrap();
    let runtime = client_runtime();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("").await.unwrap();
    with_timeout(subscriber.connect(&remote.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    let_sockets_park().await;
    let mut published: u64 = 0;
    wait_until(|| {
        for _ in 0..100 {
            publisher.publish("t", vec![7; 50_000]).unwrap();
        }
        published += 100;
        publisher.dropped() > 0
    })
    .await;
    assert!(publisher.dropped() <= published);
    assert_eq!(publisher.filter_count(), 1, "the subscription is kept");
    // The queued messages still arrive.
    let copy = with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(
        with_timeout(copy.collect(1 << 20)).await.unwrap().len(),
        50_000
    );
    let reading = async {
        loop {
            let copy = subscriber.recv().await.unwrap();
            if copy.meta().topic.as_deref() == Some("last") {
                return copy.collect(8).await.unwrap();
            }
            drop(copy.collect(1 << 20).await);
        }
    };
    // Publish repeatedly, because on a Unix socket a queued copy is dropped if no connection is
    // parked.
    let last = async {
        loop {
            publisher.publish("last", "done").unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let body = with_timeout(async {
        tokio::select! {
            body = reading => body,
            () = last => unreachable!("the loop never ends"),
        }
    });
    assert_eq!(body.await, b"done");
}

/// On a Unix socket, the report for a request needs a parked connection. The alpha.11 requester
/// parks none, so it gets no report and no error.
async fn request_and_reply_are_reported(transport: Transport) {
    let remote = Server::start(transport).await;
    let replier = remote.listener.replier("/ask").unwrap();
    let runtime = client_runtime();
    let requester = runtime.requester(trust());
    with_timeout(requester.connect(&remote.url("/ask")))
        .await
        .unwrap();
    let_sockets_park().await;
    let client_level = client::CursorLevel::from_wire(2).unwrap();
    let server_level = server::CursorLevel::from_wire(2).unwrap();
    let replying = async {
        let mut request = with_timeout(replier.accept()).await.unwrap();
        let mut reporter = request.body().reporter().unwrap();
        drop(with_timeout(request.body().read_capped(64)).await.unwrap());
        with_timeout(reporter.report(server_level, 8))
            .await
            .unwrap();
        with_timeout(reporter.finish()).await.unwrap();
        let meta = server::TransferMeta::default().with_report([server_level]);
        let mut reply = with_timeout(request.reply(meta)).await.unwrap();
        let mut cursors = reply.cursors().unwrap();
        with_timeout(reply.write_all(b"answer")).await.unwrap();
        drop(reply.finish().unwrap());
        with_timeout(async { while cursors.changed().await.is_some() {} }).await;
        cursors.offset(server_level)
    };
    let requesting = async {
        let meta = client::TransferMeta::default().with_report([client_level]);
        let (mut request, reply) = with_timeout(requester.open(meta)).await.unwrap();
        let mut cursors = request.cursors().unwrap();
        with_timeout(request.write_all(b"question")).await.unwrap();
        drop(request.finish().unwrap());
        let reply = with_timeout(reply.recv()).await.unwrap();
        let mut reporter = reply.reporter().unwrap();
        drop(with_timeout(reply.collect(64)).await.unwrap());
        with_timeout(reporter.report(client_level, 6))
            .await
            .unwrap();
        with_timeout(reporter.finish()).await.unwrap();
        if transport == Transport::Unix && !client_is_ours() {
            assert!(cursors.snapshot().is_empty());
            return Some(8);
        }
        with_timeout(async { while cursors.changed().await.is_some() {} }).await;
        cursors.offset(client_level)
    };
    let (reply_offset, request_offset) = tokio::join!(replying, requesting);
    assert_eq!((request_offset, reply_offset), (Some(8), Some(6)));
}

/// Returns `true` if the client is this workspace's runtime, which parks connections for reports.
fn client_is_ours() -> bool {
    std::any::TypeId::of::<client::Runtime>() == std::any::TypeId::of::<::weida::Runtime>()
}

async fn drain_delivers_sent_messages(transport: Transport) {
    let remote = Server::start(transport).await;
    let puller = remote.listener.puller("/jobs").unwrap();
    let runtime = client_runtime();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&remote.url("/jobs")))
        .await
        .unwrap();
    for n in 0..50u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    drop(pusher);
    // Receive during the drain, because alpha.11 discards unread messages on close.
    let receiving = async {
        let mut received = Vec::new();
        for _ in 0..50 {
            let job = with_timeout(puller.recv()).await.unwrap();
            received.extend(with_timeout(job.collect(1)).await.unwrap());
        }
        received.sort_unstable();
        received
    };
    let (drained, received) = tokio::join!(with_timeout(runtime.drain(TIMEOUT)), receiving);
    assert_eq!(drained.outstanding, 0);
    assert_eq!(received, (0..50).collect::<Vec<u8>>());
}
