//! A hostile binding on a socket: what it writes on parked connections and as
//! replies. `[wire 17, 20.4]`
//!
//! Our dialler ends its group by closing its control connection, and only for
//! a violation; what is wrong in a reply fails that request and no other.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use weida::{
    Acknowledgement, CursorLevel, Dish, Error, JoinTerms, Limits, Pusher, Received,
    ReconnectPolicy, Requester, Runtime, RuntimeConfig, Subscriber, TransferMeta,
};
use weida_protocol::{DataHeader, Decoded, decode_head};

use super::raw::{
    FLOWING, HELLO, chunk, credit, finished, framed, hex, is_quiet, rest, subscription, text,
};
use super::unix::RESET_3;
use super::world::{soon, stays_pending, terms, unix_base};

const TOKEN: [u8; 16] = [5; 16];

/// DATA for `/md` with `body`, as a server writes a copy.
fn copy(body: &[u8]) -> Vec<u8> {
    let header = [&[0xA1, 0x00][..], &text("/md")].concat();
    [framed(1, &header), body.to_vec()].concat()
}

/// A listening socket and one group of a runtime that dialled it.
struct Hostile {
    listener: UnixListener,
    control: UnixStream,
    _runtime: Runtime,
    _dir: tempfile::TempDir,
}

impl Hostile {
    /// A runtime of ours, dialling with `connect`, is let in.
    async fn greets<T>(
        hello: &[u8],
        connect: impl AsyncFnOnce(&Runtime, String) -> (T, weida::Result<()>),
    ) -> (Self, T, weida::Result<()>) {
        Self::greets_one_that_says(HELLO, hello, connect).await
    }

    /// The same where ours says `expected`; it takes flows if that says so.
    async fn greets_one_that_says<T>(
        expected: &str,
        hello: &[u8],
        connect: impl AsyncFnOnce(&Runtime, String) -> (T, weida::Result<()>),
    ) -> (Self, T, weida::Result<()>) {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let runtime = Runtime::new(RuntimeConfig {
            limits: Limits {
                header_timeout_ms: 400,
                max_parked_reverse: 2,
                datagram_receive_bytes: if expected == FLOWING { 1 << 16 } else { 0 },
                ..Limits::default()
            },
            reconnect: ReconnectPolicy::never(),
            ..RuntimeConfig::default()
        })
        .unwrap();
        let greeted = async {
            let (mut control, _) = listener.accept().await.unwrap();
            let mut opening = [0; 1];
            control.read_exact(&mut opening).await.unwrap();
            assert_eq!(opening, [1]);
            let said = [&TOKEN[..], hello].concat();
            control.write_all(&said).await.unwrap();
            let mut theirs = vec![0; hex(expected).len()];
            control.read_exact(&mut theirs).await.unwrap();
            assert_eq!(theirs, hex(expected));
            control
        };
        let connecting = connect(&runtime, unix_base(&socket));
        let ((endpoint, connected), control) =
            soon(async { tokio::join!(connecting, greeted) }).await;
        let hostile = Self {
            listener,
            control,
            _runtime: runtime,
            _dir: dir,
        };
        (hostile, endpoint, connected)
    }

    /// The next connection of the group, with its kind.
    async fn accept(&self) -> (u8, UnixStream) {
        soon(async {
            loop {
                let (mut stream, _) = self.listener.accept().await.unwrap();
                let mut opening = [0; 17];
                if stream.read_exact(&mut opening).await.is_ok() {
                    assert_eq!(opening[1..], TOKEN);
                    return (opening[0], stream);
                }
            }
        })
        .await
    }

    /// The next connection of the group of that kind; others are let go by.
    async fn next(&self, kind: u8) -> UnixStream {
        loop {
            if let (found, stream) = self.accept().await
                && found == kind
            {
                return stream;
            }
        }
    }

    /// The dialler left.
    async fn was_left(mut self) {
        assert_eq!(rest(&mut self.control).await, b"");
    }
}

fn let_in() -> Vec<u8> {
    [hex(HELLO), vec![1]].concat()
}

/// A subscriber of everything at `/md` and its hostile publisher.
async fn subscribed() -> (Hostile, Subscriber) {
    let (hostile, subscriber, connected) = Hostile::greets(&let_in(), async |runtime, base| {
        let subscriber = runtime.subscriber(terms());
        subscriber.subscribe("").await.unwrap();
        let connected = subscriber.connect(&(base + "/md")).await;
        (subscriber, connected)
    })
    .await;
    connected.unwrap();
    (hostile, subscriber)
}

/// A copy on the next parked connection still arrives, and is what arrives
/// next.
async fn survives(hostile: &mut Hostile, subscriber: &Subscriber) {
    for body in [&b"one"[..], b"two", b"three"] {
        let mut parked = hostile.next(3).await;
        parked.write_all(&finished(&copy(body))).await.unwrap();
        let arrived = soon(subscriber.recv()).await.unwrap();
        assert_eq!(soon(arrived.collect(8)).await.unwrap(), body);
    }
    assert!(
        is_quiet(&mut hostile.control).await,
        "the group is still open"
    );
}

#[tokio::test]
async fn wire_17_01_02_03_04_unix_client_no_frame_at_all() {
    for bad in [
        chunk(b"\x58\x01\x01\xA0"),
        chunk(&framed(9, &[0xA0])),
        chunk(&hex("57 01 C0 00 00 00 00 10 00 00")),
        vec![1],
        finished(&[0x57]),
        finished(&[0x57, 0x01, 0x80]),
    ] {
        violates(&bad).await;
    }
}

/// `bad` on a parked connection ends the group.
async fn violates(bad: &[u8]) {
    let (mut hostile, subscriber) = subscribed().await;
    survives(&mut hostile, &subscriber).await;
    let mut parked = hostile.next(3).await;
    parked.write_all(bad).await.unwrap();
    hostile.was_left().await;
    assert!(stays_pending(subscriber.recv()).await, "{bad:02x?}");
}

#[tokio::test]
async fn wire_17_07_08_09_11_unix_client_frames_that_may_not_stand_there() {
    for bad in [
        // A key twice; no path; no header.
        framed(
            1,
            &[&[0xA2, 0x00][..], &text("/md"), &[0x00, 0x60]].concat(),
        ),
        framed(1, &[0xA0]),
        framed(1, &[]),
        // ERROR, and a second HELLO.
        framed(2, &[0xA1, 0x00, 0x01]),
        hex(HELLO)[5..].to_vec(),
    ] {
        violates(&finished(&bad)).await;
    }
}

#[tokio::test]
async fn wire_17_15_17_unix_client_bad_filters_flows_and_reports() {
    for bad in [
        subscription(3, "/md", "a*b"),
        subscription(4, "/md", "a.#.b"),
        credit("/md", "**"),
        framed(7, &[&[0xA2, 0x00][..], &text("/md"), &[0x01, 0]].concat()),
        framed(8, &[0xA0]),
    ] {
        violates(&finished(&bad)).await;
    }
}

/// Each costs the connection it came on and nothing else.
#[tokio::test]
async fn wire_17_20_22_23_24_25_unix_client_what_is_ignored() {
    let (mut hostile, subscriber) = subscribed().await;
    let cursor = framed(6, &[0xA1, 0x00, 0x01]);
    let subscribe = subscription(3, "/md", "a");
    for ignored in [
        [&cursor[..], &[6, 0]].concat(),
        cursor,
        credit("/md", ""),
        subscription(4, "/md", "a"),
        [&subscribe[..], &[0xFF; 4096]].concat(),
        subscribe,
        framed(1, &[&[0xA1, 0x00][..], &text("/nobody")].concat()),
    ] {
        let mut parked = hostile.next(3).await;
        parked.write_all(&finished(&ignored)).await.unwrap();
        survives(&mut hostile, &subscriber).await;
    }
}

/// FLOW with `id` for the topic `t` at `/r`.
fn flow(id: u8) -> Vec<u8> {
    let parts = [
        &[0xA3, 0x00][..],
        &text("/r"),
        &[0x01, id, 0x05],
        &text("t"),
    ];
    framed(7, &parts.concat())
}

/// A dish that takes datagrams, and its hostile radio.
async fn tuned() -> (Hostile, Dish) {
    let let_in = [hex(FLOWING), vec![1]].concat();
    let dialling = async |runtime: &Runtime, base: String| {
        let dish = runtime.dish(terms());
        dish.join("t", JoinTerms::default()).await.unwrap();
        let connected = dish.connect(&(base + "/r")).await;
        (dish, connected)
    };
    let greeted = Hostile::greets_one_that_says(FLOWING, &let_in, dialling).await;
    let (hostile, dish, connected) = greeted;
    connected.unwrap();
    (hostile, dish)
}

/// The segment of `number` arrives on `flow`, which goes on.
async fn hears(dish: &Dish, flow: &mut UnixStream, number: u8) {
    let record = [2, number, b'x'];
    flow.write_all(&chunk(&record)).await.unwrap();
    let Received::Datagram {
        segment, payload, ..
    } = soon(dish.recv()).await.unwrap()
    else {
        panic!("expected a datagram");
    };
    assert_eq!((segment, &payload[..]), (u64::from(number), &b"x"[..]));
}

/// On a socket records follow the header, so only the id can be wrong, or a
/// record. `[wire 20.5]`
#[tokio::test]
async fn wire_17_18_unix_client_the_id_of_a_live_flow() {
    let (mut hostile, dish) = tuned().await;
    let mut first = hostile.next(3).await;
    first.write_all(&chunk(&flow(0))).await.unwrap();
    hears(&dish, &mut first, 1).await;
    // Ended, it gives its id back.
    first.write_all(&[1]).await.unwrap();
    assert_eq!(rest(&mut first).await, b"");
    let mut again = hostile.next(3).await;
    again.write_all(&chunk(&flow(0))).await.unwrap();
    hears(&dish, &mut again, 2).await;
    assert!(
        is_quiet(&mut hostile.control).await,
        "the group is still open"
    );
    let mut repeated = hostile.next(3).await;
    repeated.write_all(&chunk(&flow(0))).await.unwrap();
    hostile.was_left().await;

    // Longer than a record may be; cut short.
    for bad in [&[0x44, 0xB1][..], &[0x02, 0x03]] {
        let (hostile, dish) = tuned().await;
        let mut broken = hostile.next(3).await;
        broken.write_all(&chunk(&flow(0))).await.unwrap();
        hears(&dish, &mut broken, 1).await;
        broken.write_all(&finished(bad)).await.unwrap();
        hostile.was_left().await;
    }
}

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// A report that a pusher ordered, on the connection it parked for that.
async fn reported(records: &[u8], is_legal: bool) {
    let (mut hostile, pusher, connected) = Hostile::greets(&let_in(), async |runtime, base| {
        let pusher: Pusher = runtime.pusher(terms());
        let connected = pusher.connect(&(base + "/jobs")).await;
        (pusher, connected)
    })
    .await;
    connected.unwrap();
    let pushing = async {
        let order = TransferMeta::default().with_report([ACCEPTED]);
        let mut transfer = pusher.open(order).await.unwrap();
        let cursors = transfer.cursors().unwrap();
        transfer.write_all(b"ping").await.unwrap();
        drop(transfer.finish().unwrap());
        cursors
    };
    let taking = async {
        let (mut pushed, mut parked) = (None, None);
        loop {
            match hostile.accept().await {
                (2, stream) => pushed = Some(stream),
                (3, stream) => parked = parked.or(Some(stream)),
                (kind, _) => panic!("{kind}"),
            }
            if let Some(parked) = parked.take_if(|_| pushed.is_some()) {
                return (pushed.unwrap(), parked);
            }
        }
    };
    let (mut cursors, (mut pushed, mut parked)) =
        soon(async { tokio::join!(pushing, taking) }).await;
    // The first chunk has the head, behind its own five bytes.
    let mut bytes = [0; 64];
    let read = soon(pushed.read(&mut bytes)).await.unwrap();
    let Ok(Decoded::Value { value: head, .. }) = decode_head(&bytes[5..read], 1 << 14) else {
        panic!("no head: {bytes:02x?}");
    };
    let id = DataHeader::decode(head.header).unwrap().report_id.unwrap();
    let head = framed(6, &[0xA1, 0x00, u8::try_from(id).unwrap()]);
    let report = finished(&[&head[..], records].concat());
    parked.write_all(&report).await.unwrap();
    if is_legal {
        let said = soon(cursors.changed()).await.unwrap();
        assert_eq!(said.offset(ACCEPTED), Some(4));
        assert_eq!(soon(cursors.changed()).await, None);
        assert!(
            is_quiet(&mut hostile.control).await,
            "the group is still open"
        );
    } else {
        hostile.was_left().await;
    }
}

#[tokio::test]
async fn wire_17_21_unix_client_a_record_of_no_level_or_cut_at_fin() {
    reported(&[2, 4], true).await;
    for bad in [&[2, 1, 6, 1][..], &[15, 1], &[2], &[2, 0x40], &[2, 1, 0x80]] {
        reported(bad, false).await;
    }
}

#[tokio::test]
async fn wire_17_05_06_28_unix_client_copies_that_are_cut() {
    let (mut hostile, subscriber) = subscribed().await;
    let whole = copy(b"");
    for cut in 3..whole.len() {
        let mut parked = hostile.next(3).await;
        parked.write_all(&finished(&whole[..cut])).await.unwrap();
    }
    // Not complete in time: given up, and only that.
    let mut slow = hostile.next(3).await;
    slow.write_all(&chunk(&whole[..4])).await.unwrap();
    assert_eq!(rest(&mut slow).await, b"");
    survives(&mut hostile, &subscriber).await;
    // Reset in the head nobody hears of; in the payload it is no whole one, and
    // neither is one whose connection just ends.
    let mut parked = hostile.next(3).await;
    let cut = [chunk(&whole[..4]), hex(RESET_3)].concat();
    parked.write_all(&cut).await.unwrap();
    for end in [hex(RESET_3), vec![], vec![9]] {
        let mut parked = hostile.next(3).await;
        let cut = [chunk(&copy(b"half")), end].concat();
        parked.write_all(&cut).await.unwrap();
        let arrived = soon(subscriber.recv()).await.unwrap();
        drop(parked);
        let error = soon(arrived.collect(8)).await.unwrap_err();
        let torn = matches!(error, Error::Canceled | Error::ConnectionLost(_));
        assert!(torn, "{error}");
    }
    survives(&mut hostile, &subscriber).await;
}

#[tokio::test]
async fn wire_17_31_unix_client_content_length_and_trace_may_lie() {
    let (mut hostile, subscriber) = subscribed().await;
    for lie in [vec![0x01, 0x00], [vec![0x03], text("zzz")].concat()] {
        let header = [&[0xA2, 0x00][..], &text("/md"), &lie].concat();
        let whole = [framed(1, &header), b"four".to_vec()].concat();
        let mut parked = hostile.next(3).await;
        parked.write_all(&finished(&whole)).await.unwrap();
        let arrived = soon(subscriber.recv()).await.unwrap();
        assert_eq!(soon(arrived.collect(8)).await.unwrap(), b"four");
    }
    survives(&mut hostile, &subscriber).await;
}

/// A HELLO that cannot be agreed with, or contradicts itself, fails the dial.
#[tokio::test]
async fn wire_17_12_13_unix_client_a_bad_hello_fails_the_dial() {
    let fixed = [0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x80, 0x04];
    let hello = |fields: u8, versions: &[u8], more: &[u8]| {
        let head = [0xA0 | fields, 0x00];
        let header = [&head[..], versions, &fixed, more].concat();
        [chunk(&framed(0, &header)), vec![1]].concat()
    };
    for (bad, is_contradiction) in [
        (hello(5, &[0x81, 0x01], &[0x80]), false),
        (hello(5, &[0x81, 0x00], &[0x81, 0x02]), false),
        (
            hello(6, &[0x81, 0x00], &[0x80, 0x06, 0xA1, 0x04, 0x01]),
            true,
        ),
        (
            hello(6, &[0x81, 0x00], &[0x80, 0x05, 0xA1, 0x04, 0x09]),
            true,
        ),
    ] {
        let (hostile, (), connected) = Hostile::greets(&bad, async |runtime, base| {
            let pusher = runtime.pusher(terms());
            ((), pusher.connect(&(base + "/x")).await)
        })
        .await;
        let error = connected.unwrap_err();
        let expected = match is_contradiction {
            true => matches!(error, Error::Protocol(_)),
            false => matches!(error, Error::Negotiation(_)),
        };
        assert!(expected, "{bad:02x?}: {error}");
        hostile.was_left().await;
    }
}

// === replies ===

async fn requesting() -> (Hostile, Requester) {
    let (hostile, requester, connected) = Hostile::greets(&let_in(), async |runtime, base| {
        let requester = runtime.requester(terms());
        let connected = requester.connect(&(base + "/echo")).await;
        (requester, connected)
    })
    .await;
    connected.unwrap();
    (hostile, requester)
}

/// What a request comes to that is answered with these chunks and the end of
/// the connection.
async fn answered(
    hostile: &Hostile,
    requester: &Requester,
    chunks: &[u8],
) -> weida::Result<Vec<u8>> {
    let asking = async { requester.request(b"ping").await?.collect(64).await };
    let answering = async {
        let mut request = hostile.next(2).await;
        // Its frame, the FIN; read first, as a server does.
        let mut ask = [0; 5 + 11 + 4 + 1];
        request.read_exact(&mut ask).await.unwrap();
        assert_eq!(ask.last(), Some(&1), "{ask:02x?}");
        drop(request.write_all(chunks).await);
        request
    };
    soon(async { tokio::join!(asking, answering).0 }).await
}

async fn answers(hostile: &Hostile, requester: &Requester) {
    let good = [framed(1, &[0xA0]), b"pong".to_vec()].concat();
    for _ in 0..2 {
        let reply = answered(hostile, requester, &finished(&good)).await;
        assert_eq!(reply.unwrap(), b"pong");
    }
    assert_eq!(requester.peer_count(), 1);
}

#[tokio::test]
async fn wire_17_26_unix_broken_reply_half() {
    let (hostile, requester) = requesting().await;
    answers(&hostile, &requester).await;
    for bad in [
        subscription(3, "/echo", ""),
        hex(HELLO)[5..].to_vec(),
        framed(6, &[0xA1, 0x00, 0x01]),
        framed(8, &[0xA0]),
        framed(9, &[0xA0]),
        vec![0x58, 0x01, 0x01, 0xA0],
        framed(1, &[0x80]),
        framed(1, &[]),
        framed(2, &[0xA0]),
        vec![0x57, 0x01, 0x80, 0x00, 0x40, 0x01],
        // Cut by the FIN, in the preamble and in the header.
        vec![],
        vec![0x57, 0x01],
        vec![0x57, 0x01, 0x01],
    ] {
        let outcome = answered(&hostile, &requester, &finished(&bad)).await;
        let broken = matches!(outcome, Err(Error::Protocol(_)));
        assert!(broken, "{bad:02x?}: {outcome:?}");
        answers(&hostile, &requester).await;
    }
}

#[tokio::test]
async fn wire_17_27_unix_error_with_an_unknown_code() {
    let (hostile, requester) = requesting().await;
    let error = |code: u8| finished(&framed(2, &[0xA1, 0x00, code]));
    let known = answered(&hostile, &requester, &error(2)).await;
    assert!(matches!(known, Err(Error::Rejected)), "{known:?}");
    for code in [0, 6, 23] {
        let outcome = answered(&hostile, &requester, &error(code)).await;
        assert!(matches!(outcome, Err(Error::Transport(_))), "{outcome:?}");
    }
    answers(&hostile, &requester).await;
}

#[tokio::test]
async fn wire_17_28_unix_reply_reset_before_fin() {
    let (hostile, requester) = requesting().await;
    let head = framed(1, &[0xA0]);
    for before in [vec![], chunk(&head), chunk(&[&head[..], b"half"].concat())] {
        let bytes = [before, hex(RESET_3)].concat();
        let outcome = answered(&hostile, &requester, &bytes).await;
        assert!(matches!(outcome, Err(Error::Canceled)), "{outcome:?}");
    }
    answers(&hostile, &requester).await;
}
