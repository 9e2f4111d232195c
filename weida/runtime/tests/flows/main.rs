//! Datagram flows against raw peers: frames byte for byte, and what is wrong
//! with them. What they promise on every transport is in
//! `tests/transports/flows.rs`. [wire 8.7, 15, 17, 25, 26.4]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

use std::time::Duration;

use quinn::{Connection, SendStream};
use weida::{
    Acceptor, Flow, FlowMeta, Incoming, IncomingFlow, Limits, Runtime, RuntimeConfig, Trust,
};

use common::raw::{self, RawClient, RawServer};
use common::{Server, eventually, soon, stays_pending};

/// HELLO of a side that takes datagrams (wire G3).
const HELLO: &[u8] = &[
    0x57, 0x00, 0x11, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x81, 0x01, 0x04, 0x80,
];

fn on(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = RuntimeConfig::default();
    config.limits.datagram_receive_bytes = weida::DEFAULT_DATAGRAM_RECEIVE_BYTES;
    adjust(&mut config.limits);
    config
}

/// FLOW `/v` with `id`, below 24.
fn flow(id: u8) -> Vec<u8> {
    [b"\x57\x07\x07\xA2\x00\x62\x2Fv\x01", &[id][..]].concat()
}

async fn greet(connection: &Connection) {
    raw::send_uni(connection, HELLO).await;
    let mut theirs = soon(connection.accept_uni()).await.unwrap();
    let theirs = soon(theirs.read_to_end(1024)).await.unwrap();
    assert_eq!(theirs, HELLO, "G3");
}

struct Accepting {
    server: Server,
    acceptor: Acceptor,
    raw: RawClient,
}

impl Accepting {
    async fn start(config: RuntimeConfig) -> Self {
        let server = Server::with(config).await;
        let acceptor = server.listener.acceptor("/v").unwrap();
        let raw = soon(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        greet(&raw.connection).await;
        Self {
            server,
            acceptor,
            raw,
        }
    }

    async fn open(&self, bytes: &[u8]) -> SendStream {
        raw::open_uni(&self.raw.connection, bytes).await
    }

    fn datagram(&self, bytes: &[u8]) {
        let sent = self.raw.connection.send_datagram(bytes.to_vec().into());
        sent.unwrap();
    }

    async fn accepted(&self) -> IncomingFlow {
        match soon(self.acceptor.accept()).await.unwrap() {
            Incoming::Flow(flow) => flow,
            other => panic!("{other:?}"),
        }
    }
}

/// The captured exchange, byte for byte.
#[tokio::test]
async fn wire_26_4_flow_is_a_stream_and_datagrams_with_its_id() {
    let server = RawServer::start("/cam");
    let runtime = Runtime::new(on(|_| {})).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let greeted = async {
        let connection = server.accept().await;
        greet(&connection).await;
        connection
    };
    let (connected, connection) = tokio::join!(soon(peer.connect(&server.url)), greeted);
    connected.unwrap();
    let opened = async |id: u8| -> (Flow, quinn::RecvStream) {
        let meta = FlowMeta::default().with_topic("t");
        let flow = soon(peer.open_flow(meta)).await.unwrap();
        let mut stream = soon(connection.accept_uni()).await.unwrap();
        let mut head = [0; 15];
        soon(stream.read_exact(&mut head)).await.unwrap();
        let expected = [
            b"\x57\x07\x0C\xA3\x00\x64\x2Fcam\x01",
            &[id][..],
            b"\x05\x61t",
        ]
        .concat();
        assert_eq!(head[..], expected);
        (flow, stream)
    };
    let (first, mut first_stream) = opened(0).await;
    first.send("hi").unwrap();
    assert_eq!(soon(connection.read_datagram()).await.unwrap(), "\x00hi");
    let (second, mut second_stream) = opened(1).await;
    second.send("").unwrap();
    assert_eq!(soon(connection.read_datagram()).await.unwrap(), "\x01");
    // Held open until it is closed, or abandoned.
    let mut rest = [0; 1];
    assert!(stays_pending(first_stream.read(&mut rest)).await);
    drop(first);
    assert_eq!(soon(first_stream.read(&mut rest)).await.unwrap(), None);
    second.abort();
    let reset = soon(second_stream.read(&mut rest)).await.unwrap_err();
    assert!(matches!(reset, quinn::ReadError::Reset(code) if code == raw::code(3)));
    // A refusal is what the next datagram hears.
    let (third, mut stream) = opened(2).await;
    stream.stop(raw::code(7)).unwrap();
    let error = soon(async {
        loop {
            if let Err(error) = third.send("x") {
                return error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(matches!(error, weida::Error::Rejected), "{error}");
}

#[tokio::test]
async fn wire_15_2_flow_adopts_what_overtook_its_header() {
    let world = Accepting::start(on(|_| {})).await;
    for datagram in [&b"\x05first"[..], b"\x05second", b"\x06other"] {
        world.datagram(datagram);
    }
    eventually(|| world.raw.connection.stats().frame_tx.datagram == 3).await;
    let mut stream = world.open(&flow(5)).await;
    let arriving = world.accepted().await;
    assert_eq!(arriving.info().endpoint, "/v");
    assert_eq!(soon(arriving.recv()).await.unwrap(), "first");
    assert_eq!(soon(arriving.recv()).await.unwrap(), "second");
    assert!(stays_pending(arriving.recv()).await);
    // What came before the end is handed out after it.
    for _ in 0..20 {
        world.datagram(b"\x05late");
    }
    eventually(|| arriving.stats().received == 22).await;
    stream.finish().unwrap();
    for _ in 0..20 {
        assert_eq!(soon(arriving.recv()).await.unwrap(), "late");
    }
    assert_eq!(soon(arriving.recv()).await, None);
    assert_eq!(
        world.server.runtime.stray_datagrams(),
        0,
        "the datagram of flow 6 is still buffered"
    );
}

/// Nobody's datagrams are counted and forgotten, and nothing else happens.
#[tokio::test]
async fn wire_15_2_flow_less_datagrams_are_strays() {
    let world = Accepting::start(on(|limits| {
        limits.flow_early_bytes = 0;
    }))
    .await;
    for datagram in [&b"\x3Fnobody"[..], b"", b"\x40", b"\xC0\x00"] {
        world.datagram(datagram);
    }
    eventually(|| world.server.runtime.stray_datagrams() == 4).await;
    let _stream = world.open(&flow(0)).await;
    let arriving = world.accepted().await;
    world.datagram(b"\x00here");
    assert_eq!(soon(arriving.recv()).await.unwrap(), "here");
    world.raw.connection.close(raw::code(0), b"");
    assert_eq!(soon(arriving.recv()).await, None);
    assert_eq!(world.server.runtime.stray_datagrams(), 4);
}

/// A flood for no flow holds what it may, and other flows go on.
#[tokio::test]
async fn inv_14_flow_floods_are_bounded() {
    let world = Accepting::start(on(|_| {})).await;
    let _stream = world.open(&flow(0)).await;
    let arriving = world.accepted().await;
    for round in 0..50_u64 {
        for _ in 0..100 {
            world.datagram(b"\x0F");
            world.datagram(b"\x00");
        }
        world.datagram(b"\x00mark");
        eventually(|| {
            while let Some(datagram) = arriving.try_recv() {
                if datagram == "mark" {
                    return true;
                }
            }
            false
        })
        .await;
        // 4096 bytes of what is held, 64 each.
        let strays = world.server.runtime.stray_datagrams();
        assert!(strays <= (round + 1) * 100);
    }
    eventually(|| world.server.runtime.stray_datagrams() > 1000).await;
}

/// A flow that ended and nobody accepted keeps what it carried, and its place.
#[tokio::test]
async fn inv_14_acceptor_keeps_little_of_flows_that_ended() {
    let mut config = on(|limits| limits.max_flows = 3);
    config.endpoint_queue = 1;
    let world = Accepting::start(config).await;
    for id in 0..3 {
        let mut stream = world.open(&flow(id)).await;
        world.datagram(&[&[id][..], b"last words"].concat());
        stream.finish().unwrap();
    }
    // The others cannot take their places, however often they try.
    for id in 3..20 {
        let stream = world.open(&flow(id)).await;
        assert_eq!(raw::stop_code(&stream).await, Some(5), "{id}");
    }
    for _ in 0..3 {
        let arriving = world.accepted().await;
        assert_eq!(soon(arriving.recv()).await.unwrap(), "last words");
        assert_eq!(soon(arriving.recv()).await, None);
    }
    let _stream = world.open(&flow(20)).await;
    world.datagram(b"\x14here");
    assert_eq!(soon(world.accepted().await.recv()).await.unwrap(), "here");
}

#[tokio::test]
async fn wire_10_flow_is_refused_by_path_and_bound() {
    let world = Accepting::start(on(|limits| limits.max_flows = 1)).await;
    let listener = &world.server.listener;
    let _replier = listener.replier("/r").unwrap();
    let _respondent = listener.respondent("/s").unwrap();
    let _puller = listener.puller("/p").unwrap();
    let _pair = listener.pair("/q").unwrap();
    let _publisher = listener.publisher("/d").unwrap();
    let _bus = listener.bus("/b", Trust::by_address()).unwrap();
    for (path, code) in [
        (b"r", 9),
        (b"s", 9),
        (b"p", 9),
        (b"q", 9),
        (b"d", 9),
        (b"b", 9),
        (b"n", 8),
    ] {
        let head = [b"\x57\x07\x07\xA2\x00\x62\x2F", &path[..], b"\x01\x09"].concat();
        let stream = world.open(&head).await;
        assert_eq!(raw::stop_code(&stream).await, Some(code), "{path:?}");
    }
    let first = world.open(&flow(1)).await;
    let arriving = world.accepted().await;
    let second = world.open(&flow(2)).await;
    assert_eq!(raw::stop_code(&second).await, Some(5));
    drop(arriving);
    assert_eq!(raw::stop_code(&first).await, Some(3));
    // Its place is free a moment later.
    let third = soon(async {
        for id in 3..20 {
            let stream = world.open(&flow(id)).await;
            let stopped = tokio::time::timeout(Duration::from_millis(200), stream.stopped());
            if stopped.await.is_err() {
                return stream;
            }
        }
        panic!("still full");
    })
    .await;
    world.accepted().await.refuse();
    assert_eq!(raw::stop_code(&third).await, Some(7));
    // An acceptor that goes leaves an empty path.
    let unread = soon(async {
        loop {
            let stream = world.open(&flow(0)).await;
            let stopped = tokio::time::timeout(Duration::from_millis(200), stream.stopped());
            if stopped.await.is_err() {
                return stream;
            }
        }
    })
    .await;
    drop(world.acceptor);
    assert_eq!(raw::stop_code(&unread).await, Some(8));
}

/// Streams overtake each other: what ends a flow may be read behind the next one
/// with its id.
#[tokio::test]
async fn wire_15_1_flow_ids_are_free_with_the_end_of_their_flow() {
    let world = Accepting::start(on(|_| {})).await;
    let mut first = world.open(&flow(0)).await;
    let arriving = world.accepted().await;
    let _again = world.open(&flow(0)).await;
    first.finish().unwrap();
    assert_eq!(soon(arriving.recv()).await, None);
    let _arriving = world.accepted().await;
    assert!(world.raw.connection.close_reason().is_none());
}

/// Wire 17: a byte after the header, and the id of a live flow. One that ended
/// gives its id back.
#[tokio::test]
async fn wire_15_1_flow_violations_close_the_connection() {
    let world = Accepting::start(on(|_| {})).await;
    let mut first = world.open(&flow(0)).await;
    let arriving = world.accepted().await;
    first.finish().unwrap();
    assert_eq!(soon(arriving.recv()).await, None);
    let _again = world.open(&flow(0)).await;
    let _arriving = world.accepted().await;
    let _repeated = world.open(&flow(0)).await;
    assert_eq!(raw::close_code(&world.raw.connection).await, 2);

    let world = Accepting::start(on(|_| {})).await;
    let mut stream = world.open(&flow(0)).await;
    let _arriving = world.accepted().await;
    soon(stream.write_all(b"x")).await.unwrap();
    assert_eq!(raw::close_code(&world.raw.connection).await, 2);

    let world = Accepting::start(on(|_| {})).await;
    let _stream = world.open(&[flow(0), b"x".to_vec()].concat()).await;
    assert_eq!(raw::close_code(&world.raw.connection).await, 2);
}
