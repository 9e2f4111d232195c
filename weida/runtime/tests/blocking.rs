//! The endpoints for threads that wait: what they do, how long they wait, and
//! that they refuse to wait on a reactor's own thread. `[weida 15.3]`

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::fmt::Debug;
use std::io::{ErrorKind, Read, Write};
use std::thread;
use std::time::Duration;

use weida::blocking::{Listener, Publisher, Runtime};
use weida::{
    Admission, Error, ErrorCode, Identity, PeerEvent, Result, RuntimeConfig, TransferMeta, Trust,
    UnixAddr,
};
use weida_testkit::free_address;

/// Anything that takes longer than this is a failure.
const PATIENCE: Duration = Duration::from_secs(20);

/// Short enough for a test, long enough to be a wait.
const SHORT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Via {
    Quic,
    Inproc,
    Unix,
}

const EVERY: [Via; 3] = [Via::Quic, Via::Inproc, Via::Unix];

/// A bound namespace; `Box` holds what is bound.
struct World {
    runtime: Runtime,
    listener: Listener,
    _bound: (Box<dyn Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl World {
    fn start(via: Via) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default())
            .unwrap()
            .with_wait(PATIENCE);
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn Debug>, _), _) = match via {
            Via::Quic => {
                let identity = Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap();
                let binding = listener.bind_quic(loopback(), identity).unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Via::Inproc => {
                let bus = format!("blocking-{:?}", thread::current().id());
                let bound = listener.bind_inproc(&bus).unwrap();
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
}

fn loopback() -> std::net::SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

#[track_caller]
fn timed_out<T: Debug>(result: Result<T>) {
    match result {
        Err(Error::Io(error)) if error.kind() == ErrorKind::TimedOut => {}
        other => panic!("expected a timeout: {other:?}"),
    }
}

#[track_caller]
fn refused<T>(what: &str, result: Result<T>) {
    match result.map(drop) {
        Err(Error::Runtime(text)) => assert!(text.contains("blocking call"), "{what}: {text}"),
        other => panic!("{what} did not fail: {other:?}"),
    }
}

#[test]
fn a_thread_asks_and_is_answered_on_every_transport() {
    for via in EVERY {
        let world = World::start(via);
        let replier = world.listener.replier("/rep").unwrap();
        let requester = world.runtime.requester(Trust::by_address());
        let server = thread::spawn(move || {
            let mut request = replier.accept()?;
            let body = request.read_body(64)?;
            assert_eq!(request.meta().topic.as_deref(), Some("t"));
            request.answer(&body)?;
            replier.accept()?.refuse(ErrorCode::Rejected)
        });
        requester.connect(&world.url("/rep")).unwrap();
        let meta = TransferMeta::default().with_topic("t");
        let reply = requester.request_with(meta, b"ping").unwrap();
        assert_eq!(reply.collect(64).unwrap(), b"ping", "{via:?}");
        let error = requester.request(b"again").map(drop).unwrap_err();
        assert!(matches!(error, Error::Rejected), "{via:?}: {error}");
        server.join().unwrap().unwrap();
        world.runtime.shutdown().unwrap();
    }
}

#[test]
fn work_is_pushed_pulled_and_receipted_on_every_transport() {
    for via in EVERY {
        let world = World::start(via);
        let puller = world.listener.puller("/pull").unwrap();
        let pusher = world.runtime.pusher(Trust::by_address());
        pusher.connect(&world.url("/pull")).unwrap();
        pusher.send(b"short").unwrap();
        assert_eq!(puller.recv().unwrap().collect(64).unwrap(), b"short");

        let mut transfer = pusher.open(TransferMeta::default()).unwrap();
        writeln!(transfer, "one").unwrap();
        transfer.write_chunk(&b"two"[..]).unwrap();
        let receipt = transfer.finish().unwrap();
        let mut text = String::new();
        puller.recv().unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "one\ntwo", "{via:?}");
        receipt.delivered().unwrap();
    }
}

#[test]
fn readings_are_published_to_a_thread_on_every_transport() {
    for via in EVERY {
        let world = World::start(via);
        let publisher = world.listener.publisher("/pub").unwrap();
        let subscriber = world.runtime.subscriber(Trust::by_address());
        subscriber.subscribe("a.*").unwrap();
        subscriber.connect(&world.url("/pub")).unwrap();
        reach(&publisher, "a.b");
        let reading = subscriber.recv().unwrap();
        assert_eq!(reading.meta().topic.as_deref(), Some("a.b"), "{via:?}");
        assert_eq!(reading.collect(64).unwrap(), b"x");

        let mut fan_out = publisher.open("a.c");
        assert_eq!(fan_out.subscribers(), 1);
        assert_eq!(fan_out.write_within(&b"12"[..], PATIENCE).unwrap(), 1);
        assert_eq!(fan_out.write_now(&b"3"[..]).unwrap(), 1);
        assert_eq!(fan_out.finish(), 1);
        loop {
            let reading = subscriber.recv().unwrap();
            if reading.meta().topic.as_deref() == Some("a.c") {
                assert_eq!(reading.collect(64).unwrap(), b"123");
                break;
            }
        }
        subscriber.unsubscribe("a.*").unwrap();
        assert_eq!(subscriber.filter_count(), 0);
    }
}

/// Publishes until somebody is there: a subscription is never answered.
fn reach(publisher: &Publisher, topic: &str) {
    let begun = tokio::time::Instant::now();
    while publisher.publish(topic, "x").unwrap() == 0 {
        assert!(begun.elapsed() < PATIENCE, "no subscriber registered");
        thread::yield_now();
    }
}

#[test]
fn a_publisher_declines_from_the_reactor_and_a_blocking_call_there_is_refused() {
    let world = World::start(Via::Quic);
    let requester = world.runtime.requester(Trust::by_address());
    let (said, heard) = std::sync::mpsc::sync_channel(16);
    let publisher = world.listener.publisher("/pub").unwrap();
    let publisher = publisher.with_admission(move |_| {
        drop(said.try_send(requester.request(b"who?").map(drop)));
        Admission::DeclineCopies
    });
    let subscriber = world.runtime.subscriber(Trust::by_address());
    subscriber.subscribe("").unwrap();
    subscriber.connect(&world.url("/pub")).unwrap();
    refused("inside a worker", heard.recv_timeout(PATIENCE).unwrap());
    let begun = tokio::time::Instant::now();
    while publisher.subscriber_count() == 0 {
        assert!(begun.elapsed() < PATIENCE);
        thread::yield_now();
    }
    assert_eq!(publisher.publish("t", "secret").unwrap(), 0);
    assert_eq!(publisher.dropped_on("t").unwrap().declined, 1);
}

/// Both sides stream more than any window holds, on two threads, and neither
/// has it in memory.
#[test]
fn a_large_exchange_streams_through_std_io() {
    const BYTES: u64 = 40 << 20;
    for via in EVERY {
        let world = World::start(via);
        let replier = world.listener.replier("/copy").unwrap();
        let server = thread::spawn(move || {
            let mut request = replier.accept().unwrap();
            let mut body = request.take_body();
            let mut reply = request.reply(TransferMeta::default()).unwrap();
            let copied = std::io::copy(&mut body, &mut reply).unwrap();
            reply.finish().unwrap();
            copied
        });
        let requester = world.runtime.requester(Trust::by_address());
        requester.connect(&world.url("/copy")).unwrap();
        let (mut out, reply) = requester.open(TransferMeta::default()).unwrap();
        let writer = thread::spawn(move || {
            std::io::copy(&mut std::io::repeat(7).take(BYTES), &mut out).unwrap();
            out.finish().unwrap()
        });
        let mut reply = reply.recv().unwrap();
        let mut chunk = vec![0; 256 << 10];
        let mut total = 0;
        loop {
            let read = reply.read(&mut chunk).unwrap();
            if read == 0 {
                break;
            }
            assert!(chunk[..read].iter().all(|byte| *byte == 7));
            total += read as u64;
        }
        assert_eq!(total, BYTES, "{via:?}");
        writer.join().unwrap().delivered().unwrap();
        assert_eq!(server.join().unwrap(), BYTES);
    }
}

#[test]
fn a_wait_ends_at_its_limit_and_loses_nothing() {
    let world = World::start(Via::Quic);
    let replier = world.listener.replier("/rep").unwrap();
    let puller = world.listener.puller("/pull").unwrap();
    let begun = tokio::time::Instant::now();
    let replier = replier.with_wait(SHORT);
    timed_out(replier.accept());
    timed_out(puller.clone().with_wait(Duration::ZERO).recv());
    let requester = world.runtime.requester(Trust::by_address());
    requester.connect(&world.url("/rep")).unwrap();
    let requester = requester.with_wait(SHORT);
    timed_out(requester.request(b"hello?"));
    assert!(replier.accept().is_ok());
    timed_out(requester.events().with_wait(SHORT).recv());
    assert!(begun.elapsed() >= 3 * SHORT);
    assert!(begun.elapsed() < PATIENCE, "{:?}", begun.elapsed());

    let pusher = world.runtime.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).unwrap();
    let mut slow = pusher.open(TransferMeta::default()).unwrap();
    slow.write_all(b"half").unwrap();
    let mut arrived = puller.recv().unwrap().with_wait(SHORT);
    let mut half = [0; 4];
    arrived.read_exact(&mut half).unwrap();
    let error = arrived.read(&mut half).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    slow.write_all(b" and half").unwrap();
    slow.finish().unwrap();
    let rest = arrived.with_wait(PATIENCE).collect(64).unwrap();
    assert_eq!((&half, &rest[..]), (b"half", &b" and half"[..]));
}

/// The windows of a reader that reads nothing fill up; the write that finds no
/// room ends at its limit with nothing written.
#[test]
fn a_write_without_room_ends_at_its_limit() {
    let world = World::start(Via::Quic);
    let puller = world.listener.puller("/pull").unwrap();
    let pusher = world.runtime.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).unwrap();
    let mut stuck = pusher
        .open(TransferMeta::default())
        .unwrap()
        .with_wait(4 * SHORT);
    let chunk = vec![1; 1 << 20];
    let mut written = 0;
    let error = loop {
        match stuck.write(&chunk) {
            Ok(bytes) => written += bytes,
            Err(error) => break error,
        }
        assert!(written < 256 << 20, "flow control never blocked the writer");
    };
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    let mut arrived = puller.recv().unwrap();
    let reader = thread::spawn(move || {
        let mut total = 0;
        while let Some(chunk) = arrived.read_chunk(1 << 20).unwrap() {
            total += chunk.len();
        }
        total
    });
    // Reading makes room, and the transfer goes on where it was.
    let mut stuck = stuck.with_wait(PATIENCE);
    stuck.write_all(b"tail").unwrap();
    stuck.finish().unwrap().delivered().unwrap();
    assert_eq!(reader.join().unwrap(), written + 4);
}

#[test]
fn an_unfinished_transfer_is_never_a_short_payload() {
    let world = World::start(Via::Quic);
    let puller = world.listener.puller("/pull").unwrap();
    let pusher = world.runtime.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).unwrap();
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"half").unwrap();
    let arrived = puller.recv().unwrap();
    drop(transfer);
    let error = arrived.collect(64).unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
}

/// Every handle keeps an owned reactor running, transfers included.
#[test]
fn a_transfer_outlives_every_other_handle_of_its_runtime() {
    let world = World::start(Via::Quic);
    let puller = world.listener.puller("/pull").unwrap();
    let client = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = client.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).unwrap();
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"still ").unwrap();
    drop((pusher, client));
    let arrived = puller.recv().unwrap();
    transfer.write_all(b"here").unwrap();
    let receipt = transfer.finish().unwrap();
    assert_eq!(arrived.collect(64).unwrap(), b"still here");
    receipt.with_wait(PATIENCE).delivered().unwrap();
}

#[test]
fn a_close_frees_the_port_and_a_drain_counts() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let binding = listener
        .bind_quic(free_address(), Identity::generate().unwrap())
        .unwrap();
    let addr = binding.local_addr();
    binding.close().unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let again = listener.bind_quic(addr, identity).unwrap();
    assert_eq!(again.local_addr(), addr);

    let puller = listener.puller("/pull").unwrap();
    let client = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = client.pusher(Trust::by_address());
    let mut events = pusher.events();
    pusher
        .connect(&format!("weida://{key}@{addr}/pull"))
        .unwrap();
    assert!(matches!(
        events.recv().unwrap(),
        Some(PeerEvent::Connected { .. })
    ));
    pusher.send(b"one").unwrap();
    let drained = client.drain(PATIENCE).unwrap();
    assert_eq!(drained.outstanding, 0);
    assert_eq!(puller.recv().unwrap().collect(8).unwrap(), b"one");
    runtime.shutdown().unwrap();
}

/// What has no blocking form is driven by `block_on`.
#[test]
fn the_rest_of_the_crate_is_reached_through_block_on() {
    let world = World::start(Via::Inproc);
    let acceptor = world.runtime.as_async().listener();
    let _bound = acceptor.bind_inproc("blocking-raw").unwrap();
    let acceptor = acceptor.acceptor("/raw").unwrap();
    let peer = world.runtime.as_async().peer(Trust::by_address());
    let on = |what: &str| format!("weida+inproc://blocking-raw{what}");
    let connected = world.runtime.block_on(peer.connect(&on("/raw")));
    connected.unwrap().unwrap();
    let sent = peer.send(TransferMeta::default(), b"raw");
    world.runtime.block_on(sent).unwrap().unwrap();
    let arrived = world.runtime.block_on(acceptor.accept()).unwrap();
    assert!(matches!(arrived, Ok(weida::Incoming::Stream(_))));
    let never = std::future::pending::<()>();
    timed_out(world.runtime.with_wait(SHORT).block_on(never));
}

/// On a worker, in `block_on`, and on the blocking pool; never a panic, never a
/// wait.
#[test]
fn weida_15_3_inside_a_reactor_every_blocking_call_fails_at_once() {
    let world = World::start(Via::Quic);
    let listener = &world.listener;
    let replier = listener.replier("/rep").unwrap();
    let puller = listener.puller("/pull").unwrap();
    let publisher = listener.publisher("/pub").unwrap();
    let requester = world.runtime.requester(Trust::by_address());
    requester.connect(&world.url("/rep")).unwrap();
    let pusher = world.runtime.pusher(Trust::by_address());
    pusher.connect(&world.url("/pull")).unwrap();
    let subscriber = world.runtime.subscriber(Trust::by_address());
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"x").unwrap();
    let mut arrived = puller.recv().unwrap();
    let (mut asked, reply) = requester.open(TransferMeta::default()).unwrap();
    asked.write_all(b"?").unwrap();
    let request = replier.accept().unwrap();
    let receipt = asked.finish().unwrap();
    let closing = Runtime::new(RuntimeConfig::default()).unwrap();
    let draining = Runtime::new(RuntimeConfig::default()).unwrap();

    let host = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let begun = tokio::time::Instant::now();
    host.block_on(async {
        refused("new", Runtime::new(RuntimeConfig::default()));
        let identity = Identity::generate().unwrap();
        refused("bind", listener.bind_quic(loopback(), identity));
        refused("connect", requester.connect("weida://127.0.0.1:1/x"));
        refused("request", requester.request(b""));
        refused("open", requester.open(TransferMeta::default()));
        refused("accept", replier.accept());
        refused("push", pusher.send(b""));
        refused("recv", puller.recv());
        refused("subscribe", subscriber.subscribe("a"));
        refused("recv", subscriber.recv());
        refused("events", subscriber.events().recv());
        refused("fan-out", publisher.open("t").write_within("x", SHORT));
        refused("chunk", transfer.write_chunk("x"));
        refused("write", transfer.write(b"x").map_err(Error::from));
        refused("read", arrived.read(&mut [0; 4]).map_err(Error::from));
        refused("collect", arrived.collect(4));
        refused("receipt", receipt.delivered());
        refused("reply", reply.recv());
        refused("answer", request.reply(TransferMeta::default()));
        refused("block_on", closing.block_on(async {}));
        refused("shutdown", closing.shutdown());
        refused("drain", draining.drain(PATIENCE));
        // What never waits is as good here as anywhere.
        assert_eq!(publisher.publish("t", "x").unwrap(), 0);
        let pool = tokio::task::spawn_blocking(move || puller.recv().map(drop));
        refused("blocking pool", pool.await.unwrap());
    });
    assert!(begun.elapsed() < PATIENCE, "{:?}", begun.elapsed());
}
