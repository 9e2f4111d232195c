//! Tests that an owned runtime works under a non-tokio executor, on every transport.

use std::fmt::Debug;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use futures_util::join;
use weida::{
    Identity, IncomingTransfer, Listener, OutgoingTransfer, Runtime, RuntimeConfig, TransferMeta,
    Trust, UnixAddr,
};

use crate::common::{TEST_TIMEOUT, private_dir};

/// A minimal executor without a tokio context. Panics on timeout.
fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    assert!(tokio::runtime::Handle::try_current().is_err());
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut cx = Context::from_waker(&waker);
    let mut future = pin!(future);
    let started = tokio::time::Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        let remaining = TEST_TIMEOUT
            .checked_sub(started.elapsed())
            .expect("took too long");
        std::thread::park_timeout(remaining);
    }
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    Quic,
    Inproc(&'static str),
    Unix,
}

/// An owned runtime with a listener bound on one transport.
struct Fixture {
    runtime: Runtime,
    listener: Listener,
    _bound: (Box<dyn Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Fixture {
    async fn start(transport: Transport) -> Self {
        let runtime = Runtime::owned(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn Debug>, _), _) = match transport {
            Transport::Quic => {
                let identity = Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap();
                let addr = ([127, 0, 0, 1], 0).into();
                let binding = listener.bind_quic(addr, identity).await.unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Transport::Inproc(bus) => {
                let bound = listener.bind_inproc(bus).unwrap();
                ((Box::new(bound), None), format!("weida+inproc://{bus}"))
            }
            Transport::Unix => {
                let dir = private_dir();
                let path = dir.path().join("w.sock");
                let bound = listener.bind_unix(&path).unwrap();
                let addr = UnixAddr {
                    socket: path.to_str().unwrap().into(),
                    path: String::new(),
                };
                ((Box::new(bound), Some(dir)), addr.to_string())
            }
        };
        Self {
            runtime,
            listener,
            _bound: bound,
            base,
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Opens a transfer and returns both of its ends.
    async fn transfer(&self) -> (OutgoingTransfer, IncomingTransfer) {
        let puller = self.listener.puller("/pull").unwrap();
        let pusher = self.runtime.pusher(Trust::by_address());
        pusher.connect(&self.url("/pull")).await.unwrap();
        let mut out = pusher.open(TransferMeta::default()).await.unwrap();
        // On a Unix socket, a transfer arrives only with its first byte.
        out.write_all(b"!").await.unwrap();
        let mut incoming = puller.recv().await.unwrap();
        assert_eq!(incoming.read_chunk(1).await.unwrap().unwrap(), "!");
        (out, incoming)
    }
}

async fn request_and_reply(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/rep").unwrap();
    let requester = fixture.runtime.requester(Trust::by_address());
    requester.connect(&fixture.url("/rep")).await.unwrap();
    let serve = async {
        let mut request = replier.accept().await.unwrap();
        let body = request.body().read_capped(64).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    };
    let (reply, ()) = join!(requester.request(b"ping"), serve);
    assert_eq!(reply.unwrap().collect(64).await.unwrap(), b"ping");
    fixture.runtime.shutdown().await;
}

async fn push_and_pull(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let puller = fixture.listener.puller("/pull").unwrap();
    let pusher = fixture.runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).await.unwrap();
    pusher.send(b"one").await.unwrap();
    let mut open = pusher.open(TransferMeta::default()).await.unwrap();
    // Creates a timer outside a tokio context.
    open.expire_at(tokio::time::Instant::now().into_std() + TEST_TIMEOUT);
    open.write_all(b"two").await.unwrap();
    let receipt = open.finish().unwrap();
    let mut bodies = Vec::new();
    for _ in 0..2 {
        bodies.push(puller.recv().await.unwrap().collect(64).await.unwrap());
    }
    bodies.sort();
    assert_eq!(bodies, [&b"one"[..], b"two"]);
    receipt.delivered().await.unwrap();
    let drained = fixture.runtime.drain(TEST_TIMEOUT).await;
    assert_eq!(drained.outstanding, 0, "{transport:?}");
}

async fn publish_and_subscribe(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let publisher = fixture.listener.publisher("/pub").unwrap();
    let subscriber = fixture.runtime.subscriber(Trust::by_address());
    subscriber.connect(&fixture.url("/pub")).await.unwrap();
    subscriber.subscribe("a.#").await.unwrap();
    let exec = fixture.runtime.exec();
    let started = exec.now();
    while publisher.publish("a.b", "x").unwrap() == 0 {
        assert!(started.elapsed() < TEST_TIMEOUT, "no subscriber registered");
        exec.sleep(Duration::from_millis(5)).await;
    }
    let copy = subscriber.recv().await.unwrap();
    assert_eq!(copy.meta().topic.as_deref(), Some("a.b"));
    assert_eq!(copy.collect(64).await.unwrap(), b"x");
}

/// Payload size: 8 MiB, more than the stream window.
const PAYLOAD_BYTES: u64 = 8 << 20;

async fn futures_copy(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let (mut out, mut incoming) = fixture.transfer().await;
    let write = async {
        let source = futures_util::io::repeat(5).take(PAYLOAD_BYTES);
        let copied = futures_util::io::copy(source, &mut out).await.unwrap();
        out.close().await.unwrap();
        copied
    };
    let read = async {
        let mut sink = futures_util::io::sink();
        futures_util::io::copy(&mut incoming, &mut sink).await
    };
    let (written, read) = join!(write, read);
    assert_eq!(
        (written, read.unwrap()),
        (PAYLOAD_BYTES, PAYLOAD_BYTES),
        "{transport:?}"
    );
}

async fn tokio_copy(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let (mut out, mut incoming) = fixture.transfer().await;
    let write = async {
        let mut source = tokio::io::AsyncReadExt::take(tokio::io::repeat(5), PAYLOAD_BYTES);
        let copied = tokio::io::copy(&mut source, &mut out).await.unwrap();
        tokio::io::AsyncWriteExt::shutdown(&mut out).await.unwrap();
        copied
    };
    let read = async {
        let mut sink = tokio::io::sink();
        tokio::io::copy(&mut incoming, &mut sink).await
    };
    let (written, read) = join!(write, read);
    assert_eq!(
        (written, read.unwrap()),
        (PAYLOAD_BYTES, PAYLOAD_BYTES),
        "{transport:?}"
    );
}

#[test]
fn any_executor_drives_request_and_reply() {
    for transport in [
        Transport::Quic,
        Transport::Inproc("executors-req"),
        Transport::Unix,
    ] {
        block_on(request_and_reply(transport));
    }
}

#[test]
fn any_executor_drives_push_and_pull() {
    for transport in [
        Transport::Quic,
        Transport::Inproc("executors-push"),
        Transport::Unix,
    ] {
        block_on(push_and_pull(transport));
    }
}

#[test]
fn any_executor_drives_publish_and_subscribe() {
    for transport in [
        Transport::Quic,
        Transport::Inproc("executors-pub"),
        Transport::Unix,
    ] {
        block_on(publish_and_subscribe(transport));
    }
}

#[test]
fn futures_io_copies_through_transfers_on_every_transport() {
    for transport in [
        Transport::Quic,
        Transport::Inproc("executors-futures"),
        Transport::Unix,
    ] {
        block_on(futures_copy(transport));
    }
}

#[test]
fn tokio_io_copies_through_transfers_on_every_transport() {
    for transport in [
        Transport::Quic,
        Transport::Inproc("executors-tokio"),
        Transport::Unix,
    ] {
        block_on(tokio_copy(transport));
    }
}
