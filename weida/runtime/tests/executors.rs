//! Futures and streams of an owned runtime under an executor that knows nothing
//! of Tokio, on every transport. `[weida RT-1, RT-2]`

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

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

/// Anything that takes longer than this is a failure.
const PATIENCE: Duration = Duration::from_secs(20);

/// A whole executor: one thread, one future, no Tokio context. It panics instead
/// of waiting for ever.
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
    let begun = tokio::time::Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        let left = PATIENCE
            .checked_sub(begun.elapsed())
            .expect("took too long");
        std::thread::park_timeout(left);
    }
}

#[derive(Clone, Copy, Debug)]
enum Via {
    Quic,
    Inproc(&'static str),
    Unix,
}

/// A bound namespace of an owned runtime.
struct World {
    runtime: Runtime,
    listener: Listener,
    _bound: (Box<dyn Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl World {
    async fn start(via: Via) -> Self {
        let runtime = Runtime::owned(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn Debug>, _), _) = match via {
            Via::Quic => {
                let identity = Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap();
                let addr = ([127, 0, 0, 1], 0).into();
                let binding = listener.bind_quic(addr, identity).await.unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Via::Inproc(bus) => {
                let bound = listener.bind_inproc(bus).unwrap();
                ((Box::new(bound), None), format!("weida+inproc://{bus}"))
            }
            Via::Unix => {
                let dir = tempfile::tempdir().unwrap();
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

    /// A transfer that was opened and the same where it arrived.
    async fn transfer(&self) -> (OutgoingTransfer, IncomingTransfer) {
        let puller = self.listener.puller("/pull").unwrap();
        let pusher = self.runtime.pusher(Trust::by_address());
        pusher.connect(&self.url("/pull")).await.unwrap();
        let mut out = pusher.open(TransferMeta::default()).await.unwrap();
        // A socket shows a transfer with its first byte.
        out.write_all(b"!").await.unwrap();
        let mut arrived = puller.recv().await.unwrap();
        assert_eq!(arrived.read_chunk(1).await.unwrap().unwrap(), "!");
        (out, arrived)
    }
}

async fn request_and_reply(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/rep").unwrap();
    let requester = world.runtime.requester(Trust::by_address());
    requester.connect(&world.url("/rep")).await.unwrap();
    let serve = async {
        let mut request = replier.accept().await.unwrap();
        let body = request.body().read_capped(64).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    };
    let (reply, ()) = join!(requester.request(b"ping"), serve);
    assert_eq!(reply.unwrap().collect(64).await.unwrap(), b"ping");
    world.runtime.shutdown().await;
}

async fn push_and_pull(via: Via) {
    let world = World::start(via).await;
    let puller = world.listener.puller("/pull").unwrap();
    let pusher = world.runtime.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).await.unwrap();
    pusher.send(b"one").await.unwrap();
    let mut open = pusher.open(TransferMeta::default()).await.unwrap();
    // Its timer is made where no timer driver is.
    open.expire_at(tokio::time::Instant::now().into_std() + PATIENCE);
    open.write_all(b"two").await.unwrap();
    let receipt = open.finish().unwrap();
    let mut bodies = Vec::new();
    for _ in 0..2 {
        bodies.push(puller.recv().await.unwrap().collect(64).await.unwrap());
    }
    bodies.sort();
    assert_eq!(bodies, [&b"one"[..], b"two"]);
    receipt.delivered().await.unwrap();
    let drained = world.runtime.drain(PATIENCE).await;
    assert_eq!(drained.outstanding, 0, "{via:?}");
}

async fn publish_and_subscribe(via: Via) {
    let world = World::start(via).await;
    let publisher = world.listener.publisher("/pub").unwrap();
    let subscriber = world.runtime.subscriber(Trust::by_address());
    subscriber.connect(&world.url("/pub")).await.unwrap();
    subscriber.subscribe("a.#").await.unwrap();
    let exec = world.runtime.exec();
    let begun = exec.now();
    while publisher.publish("a.b", "x").unwrap() == 0 {
        assert!(begun.elapsed() < PATIENCE, "no subscriber registered");
        exec.sleep(Duration::from_millis(5)).await;
    }
    let copy = subscriber.recv().await.unwrap();
    assert_eq!(copy.meta().topic.as_deref(), Some("a.b"));
    assert_eq!(copy.collect(64).await.unwrap(), b"x");
}

/// 8 MiB from one side to the other, which no window holds whole.
const COPIED: u64 = 8 << 20;

async fn futures_copy(via: Via) {
    let world = World::start(via).await;
    let (mut out, mut arrived) = world.transfer().await;
    let write = async {
        let source = futures_util::io::repeat(5).take(COPIED);
        let copied = futures_util::io::copy(source, &mut out).await.unwrap();
        out.close().await.unwrap();
        copied
    };
    let read = async {
        let mut sink = futures_util::io::sink();
        futures_util::io::copy(&mut arrived, &mut sink).await
    };
    let (written, read) = join!(write, read);
    assert_eq!((written, read.unwrap()), (COPIED, COPIED), "{via:?}");
}

async fn tokio_copy(via: Via) {
    let world = World::start(via).await;
    let (mut out, mut arrived) = world.transfer().await;
    let write = async {
        let mut source = tokio::io::AsyncReadExt::take(tokio::io::repeat(5), COPIED);
        let copied = tokio::io::copy(&mut source, &mut out).await.unwrap();
        tokio::io::AsyncWriteExt::shutdown(&mut out).await.unwrap();
        copied
    };
    let read = async {
        let mut sink = tokio::io::sink();
        tokio::io::copy(&mut arrived, &mut sink).await
    };
    let (written, read) = join!(write, read);
    assert_eq!((written, read.unwrap()), (COPIED, COPIED), "{via:?}");
}

#[test]
fn rt_1_any_executor_drives_request_and_reply() {
    for via in [Via::Quic, Via::Inproc("executors-req"), Via::Unix] {
        block_on(request_and_reply(via));
    }
}

#[test]
fn rt_1_any_executor_drives_push_and_pull() {
    for via in [Via::Quic, Via::Inproc("executors-push"), Via::Unix] {
        block_on(push_and_pull(via));
    }
}

#[test]
fn rt_1_any_executor_drives_publish_and_subscribe() {
    for via in [Via::Quic, Via::Inproc("executors-pub"), Via::Unix] {
        block_on(publish_and_subscribe(via));
    }
}

#[test]
fn rt_2_futures_io_copies_through_transfers_on_every_transport() {
    for via in [Via::Quic, Via::Inproc("executors-futures"), Via::Unix] {
        block_on(futures_copy(via));
    }
}

#[test]
fn rt_2_tokio_io_copies_through_transfers_on_every_transport() {
    for via in [Via::Quic, Via::Inproc("executors-tokio"), Via::Unix] {
        block_on(tokio_copy(via));
    }
}
