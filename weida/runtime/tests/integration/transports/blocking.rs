//! Tests of the blocking API: messaging, timeouts, and calls from tokio threads.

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

use crate::common::{TEST_TIMEOUT, private_dir};

/// Timeout for operations that are expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Transport {
    Quic,
    Inproc,
    Unix,
}

const ALL_TRANSPORTS: [Transport; 3] = [Transport::Quic, Transport::Inproc, Transport::Unix];

/// A runtime with a listener bound on one transport.
struct Fixture {
    runtime: Runtime,
    listener: Listener,
    _bound: (Box<dyn Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Fixture {
    fn start(transport: Transport) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default())
            .unwrap()
            .with_wait(TEST_TIMEOUT);
        let listener = runtime.listener();
        let (bound, base): ((Box<dyn Debug>, _), _) = match transport {
            Transport::Quic => {
                let identity = Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap();
                let binding = listener.bind_quic(loopback(), identity).unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                ((Box::new(binding), None), base)
            }
            Transport::Inproc => {
                let bus = format!("blocking-{:?}", thread::current().id());
                let bound = listener.bind_inproc(&bus).unwrap();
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
}

fn loopback() -> std::net::SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

#[track_caller]
fn assert_timed_out<T: Debug>(result: Result<T>) {
    match result {
        Err(Error::Io(error)) if error.kind() == ErrorKind::TimedOut => {}
        other => panic!("expected a timeout: {other:?}"),
    }
}

#[track_caller]
fn assert_blocking_rejected<T>(operation: &str, result: Result<T>) {
    match result.map(drop) {
        Err(Error::Runtime(text)) => assert!(text.contains("blocking call"), "{operation}: {text}"),
        other => panic!("{operation} did not fail: {other:?}"),
    }
}

#[test]
fn request_reply_works_on_every_transport() {
    for transport in ALL_TRANSPORTS {
        let fixture = Fixture::start(transport);
        let replier = fixture.listener.replier("/rep").unwrap();
        let requester = fixture.runtime.requester(Trust::by_address());
        let server = thread::spawn(move || {
            let mut request = replier.accept()?;
            let body = request.read_body(64)?;
            assert_eq!(request.meta().topic.as_deref(), Some("t"));
            request.answer(&body)?;
            replier.accept()?.refuse(ErrorCode::Rejected)
        });
        requester.connect(&fixture.url("/rep")).unwrap();
        let meta = TransferMeta::default().with_topic("t");
        let reply = requester.request_with(meta, b"ping").unwrap();
        assert_eq!(reply.collect(64).unwrap(), b"ping", "{transport:?}");
        let error = requester.request(b"again").map(drop).unwrap_err();
        assert!(matches!(error, Error::Rejected), "{transport:?}: {error}");
        server.join().unwrap().unwrap();
        fixture.runtime.shutdown().unwrap();
    }
}

#[test]
fn push_pull_works_on_every_transport() {
    for transport in ALL_TRANSPORTS {
        let fixture = Fixture::start(transport);
        let puller = fixture.listener.puller("/pull").unwrap();
        let pusher = fixture.runtime.pusher(Trust::by_address());
        pusher.connect(&fixture.url("/pull")).unwrap();
        pusher.send(b"short").unwrap();
        assert_eq!(puller.recv().unwrap().collect(64).unwrap(), b"short");

        let mut transfer = pusher.open(TransferMeta::default()).unwrap();
        writeln!(transfer, "one").unwrap();
        transfer.write_chunk(&b"two"[..]).unwrap();
        let receipt = transfer.finish().unwrap();
        let mut text = String::new();
        puller.recv().unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "one\ntwo", "{transport:?}");
        receipt.delivered().unwrap();
    }
}

#[test]
fn pub_sub_works_on_every_transport() {
    for transport in ALL_TRANSPORTS {
        let fixture = Fixture::start(transport);
        let publisher = fixture.listener.publisher("/pub").unwrap();
        let subscriber = fixture.runtime.subscriber(Trust::by_address());
        subscriber.subscribe("a.*").unwrap();
        subscriber.connect(&fixture.url("/pub")).unwrap();
        publish_until_subscribed(&publisher, "a.b");
        let reading = subscriber.recv().unwrap();
        assert_eq!(
            reading.meta().topic.as_deref(),
            Some("a.b"),
            "{transport:?}"
        );
        assert_eq!(reading.collect(64).unwrap(), b"x");

        let mut fan_out = publisher.open("a.c");
        assert_eq!(fan_out.subscribers(), 1);
        assert_eq!(fan_out.write_within(&b"12"[..], TEST_TIMEOUT).unwrap(), 1);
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

/// Publishes until a subscriber is registered, since subscriptions are not acknowledged.
fn publish_until_subscribed(publisher: &Publisher, topic: &str) {
    let started = tokio::time::Instant::now();
    while publisher.publish(topic, "x").unwrap() == 0 {
        assert!(started.elapsed() < TEST_TIMEOUT, "no subscriber registered");
        thread::yield_now();
    }
}

#[test]
fn blocking_call_in_admission_callback_fails() {
    let fixture = Fixture::start(Transport::Quic);
    let requester = fixture.runtime.requester(Trust::by_address());
    let (result_tx, result_rx) = std::sync::mpsc::sync_channel(16);
    let publisher = fixture.listener.publisher("/pub").unwrap();
    let publisher = publisher.with_admission(move |_| {
        drop(result_tx.try_send(requester.request(b"who?").map(drop)));
        Admission::DeclineCopies
    });
    let subscriber = fixture.runtime.subscriber(Trust::by_address());
    subscriber.subscribe("").unwrap();
    subscriber.connect(&fixture.url("/pub")).unwrap();
    assert_blocking_rejected(
        "inside a worker",
        result_rx.recv_timeout(TEST_TIMEOUT).unwrap(),
    );
    let started = tokio::time::Instant::now();
    while publisher.subscriber_count() == 0 {
        assert!(started.elapsed() < TEST_TIMEOUT);
        thread::yield_now();
    }
    assert_eq!(publisher.publish("t", "secret").unwrap(), 0);
    assert_eq!(publisher.dropped_on("t").unwrap().declined, 1);
}

/// The payload exceeds the flow control windows and is never buffered as a whole.
#[test]
fn large_request_streams_through_std_io() {
    const BYTES: u64 = 40 << 20;
    for transport in ALL_TRANSPORTS {
        let fixture = Fixture::start(transport);
        let replier = fixture.listener.replier("/copy").unwrap();
        let server = thread::spawn(move || {
            let mut request = replier.accept().unwrap();
            let mut body = request.take_body();
            let mut reply = request.reply(TransferMeta::default()).unwrap();
            let copied = std::io::copy(&mut body, &mut reply).unwrap();
            reply.finish().unwrap();
            copied
        });
        let requester = fixture.runtime.requester(Trust::by_address());
        requester.connect(&fixture.url("/copy")).unwrap();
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
            assert!(chunk[..read] == vec![7; read]);
            total += read as u64;
        }
        assert_eq!(total, BYTES, "{transport:?}");
        writer.join().unwrap().delivered().unwrap();
        assert_eq!(server.join().unwrap(), BYTES);
    }
}

#[test]
fn timeouts_lose_no_data() {
    let fixture = Fixture::start(Transport::Quic);
    let replier = fixture.listener.replier("/rep").unwrap();
    let puller = fixture.listener.puller("/pull").unwrap();
    let started = tokio::time::Instant::now();
    let replier = replier.with_wait(SHORT_TIMEOUT);
    assert_timed_out(replier.accept());
    assert_timed_out(puller.clone().with_wait(Duration::ZERO).recv());
    let requester = fixture.runtime.requester(Trust::by_address());
    requester.connect(&fixture.url("/rep")).unwrap();
    // A request that times out may be canceled before it is sent, so this one stays open.
    let (request, _reply) = requester.open(TransferMeta::default()).unwrap();
    request.finish().unwrap();
    let requester = requester.with_wait(SHORT_TIMEOUT);
    assert_timed_out(requester.request(b"hello?"));
    let replier = replier.with_wait(TEST_TIMEOUT);
    assert!(replier.accept().is_ok());
    assert_timed_out(requester.events().with_wait(SHORT_TIMEOUT).recv());
    assert!(started.elapsed() >= 3 * SHORT_TIMEOUT);
    assert!(started.elapsed() < TEST_TIMEOUT, "{:?}", started.elapsed());

    let pusher = fixture.runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).unwrap();
    let mut slow = pusher.open(TransferMeta::default()).unwrap();
    slow.write_all(b"half").unwrap();
    let mut incoming = puller.recv().unwrap();
    let mut half = [0; 4];
    incoming.read_exact(&mut half).unwrap();
    let mut incoming = incoming.with_wait(SHORT_TIMEOUT);
    let error = incoming.read(&mut half).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    slow.write_all(b" and half").unwrap();
    slow.finish().unwrap();
    let rest = incoming.with_wait(TEST_TIMEOUT).collect(64).unwrap();
    assert_eq!((&half, &rest[..]), (b"half", &b" and half"[..]));
}

#[test]
fn write_times_out_when_flow_control_is_exhausted() {
    let fixture = Fixture::start(Transport::Quic);
    let puller = fixture.listener.puller("/pull").unwrap();
    let pusher = fixture.runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).unwrap();
    let mut transfer = pusher
        .open(TransferMeta::default())
        .unwrap()
        .with_wait(4 * SHORT_TIMEOUT);
    let chunk = vec![1; 1 << 20];
    let mut written = 0;
    let error = loop {
        match transfer.write(&chunk) {
            Ok(bytes) => written += bytes,
            Err(error) => break error,
        }
        assert!(written < 256 << 20, "flow control never blocked the writer");
    };
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    let mut incoming = puller.recv().unwrap();
    let reader = thread::spawn(move || {
        let mut total = 0;
        while let Some(chunk) = incoming.read_chunk(1 << 20).unwrap() {
            total += chunk.len();
        }
        total
    });
    // Once the peer reads, the transfer resumes.
    let mut transfer = transfer.with_wait(TEST_TIMEOUT);
    transfer.write_all(b"tail").unwrap();
    transfer.finish().unwrap().delivered().unwrap();
    assert_eq!(reader.join().unwrap(), written + 4);
}

#[test]
fn dropped_transfer_fails_the_reader() {
    let fixture = Fixture::start(Transport::Quic);
    let puller = fixture.listener.puller("/pull").unwrap();
    let pusher = fixture.runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).unwrap();
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"half").unwrap();
    let incoming = puller.recv().unwrap();
    drop(transfer);
    let error = incoming.collect(64).unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
}

#[test]
fn transfer_keeps_its_runtime_alive() {
    let fixture = Fixture::start(Transport::Quic);
    let puller = fixture.listener.puller("/pull").unwrap();
    let client = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = client.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).unwrap();
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"still ").unwrap();
    drop((pusher, client));
    let incoming = puller.recv().unwrap();
    transfer.write_all(b"here").unwrap();
    let receipt = transfer.finish().unwrap();
    assert_eq!(incoming.collect(64).unwrap(), b"still here");
    receipt.with_wait(TEST_TIMEOUT).delivered().unwrap();
}

#[test]
fn close_frees_the_port_and_drain_delivers() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let binding = listener
        .bind_quic(free_address(), Identity::generate().unwrap())
        .unwrap();
    let addr = binding.local_addr();
    binding.close().unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let rebound = listener.bind_quic(addr, identity).unwrap();
    assert_eq!(rebound.local_addr(), addr);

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
    let drained = client.drain(TEST_TIMEOUT).unwrap();
    assert_eq!(drained.outstanding, 0);
    assert_eq!(puller.recv().unwrap().collect(8).unwrap(), b"one");
    runtime.shutdown().unwrap();
}

#[test]
fn block_on_runs_async_operations() {
    let fixture = Fixture::start(Transport::Inproc);
    let acceptor = fixture.runtime.as_async().listener();
    let _bound = acceptor.bind_inproc("blocking-raw").unwrap();
    let acceptor = acceptor.acceptor("/raw").unwrap();
    let peer = fixture.runtime.as_async().peer(Trust::by_address());
    let url = |path: &str| format!("weida+inproc://blocking-raw{path}");
    let connected = fixture.runtime.block_on(peer.connect(&url("/raw")));
    connected.unwrap().unwrap();
    let sent = peer.send(TransferMeta::default(), b"raw");
    fixture.runtime.block_on(sent).unwrap().unwrap();
    let incoming = fixture.runtime.block_on(acceptor.accept()).unwrap();
    assert!(matches!(incoming, Ok(weida::Incoming::Stream(_))));
    let never = std::future::pending::<()>();
    assert_timed_out(fixture.runtime.with_wait(SHORT_TIMEOUT).block_on(never));
}

#[test]
fn blocking_calls_fail_on_tokio_threads() {
    let fixture = Fixture::start(Transport::Quic);
    let listener = &fixture.listener;
    let replier = listener.replier("/rep").unwrap();
    let puller = listener.puller("/pull").unwrap();
    let publisher = listener.publisher("/pub").unwrap();
    let requester = fixture.runtime.requester(Trust::by_address());
    requester.connect(&fixture.url("/rep")).unwrap();
    let pusher = fixture.runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/pull")).unwrap();
    let subscriber = fixture.runtime.subscriber(Trust::by_address());
    let mut transfer = pusher.open(TransferMeta::default()).unwrap();
    transfer.write_all(b"x").unwrap();
    let mut incoming = puller.recv().unwrap();
    let (mut outgoing, reply) = requester.open(TransferMeta::default()).unwrap();
    outgoing.write_all(b"?").unwrap();
    let request = replier.accept().unwrap();
    let receipt = outgoing.finish().unwrap();
    let closing = Runtime::new(RuntimeConfig::default()).unwrap();
    let draining = Runtime::new(RuntimeConfig::default()).unwrap();

    let host = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let started = tokio::time::Instant::now();
    host.block_on(async {
        assert_blocking_rejected("new", Runtime::new(RuntimeConfig::default()));
        let identity = Identity::generate().unwrap();
        assert_blocking_rejected("bind", listener.bind_quic(loopback(), identity));
        assert_blocking_rejected("connect", requester.connect("weida://127.0.0.1:1/x"));
        assert_blocking_rejected("request", requester.request(b""));
        assert_blocking_rejected("open", requester.open(TransferMeta::default()));
        assert_blocking_rejected("accept", replier.accept());
        assert_blocking_rejected("push", pusher.send(b""));
        assert_blocking_rejected("recv", puller.recv());
        assert_blocking_rejected("subscribe", subscriber.subscribe("a"));
        assert_blocking_rejected("recv", subscriber.recv());
        assert_blocking_rejected("events", subscriber.events().recv());
        assert_blocking_rejected(
            "fan-out",
            publisher.open("t").write_within("x", SHORT_TIMEOUT),
        );
        assert_blocking_rejected("chunk", transfer.write_chunk("x"));
        assert_blocking_rejected("write", transfer.write(b"x").map_err(Error::from));
        assert_blocking_rejected("read", incoming.read(&mut [0; 4]).map_err(Error::from));
        assert_blocking_rejected("collect", incoming.collect(4));
        assert_blocking_rejected("receipt", receipt.delivered());
        assert_blocking_rejected("reply", reply.recv());
        assert_blocking_rejected("answer", request.reply(TransferMeta::default()));
        assert_blocking_rejected("block_on", closing.block_on(async {}));
        assert_blocking_rejected("shutdown", closing.shutdown());
        assert_blocking_rejected("drain", draining.drain(TEST_TIMEOUT));
        // Calls that never block still work.
        assert_eq!(publisher.publish("t", "x").unwrap(), 0);
        let pool = tokio::task::spawn_blocking(move || puller.recv().map(drop));
        assert_blocking_rejected("blocking pool", pool.await.unwrap());
    });
    assert!(started.elapsed() < TEST_TIMEOUT, "{:?}", started.elapsed());
}
