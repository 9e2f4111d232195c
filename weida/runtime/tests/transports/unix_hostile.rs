//! A hostile client of a binding on a socket: the rows of the table in wire
//! section 17, numbered from the top as in the QUIC suite, and the violations
//! of 20.5. `[wire 17, 20.4, 20.5]`
//!
//! Nothing on a socket says why it closes. What ended its group is seen by a
//! token that opens nothing any more, what did not by an answer to the next
//! request; and in both cases another group is served.

use tokio::io::AsyncWriteExt as _;
use weida::{
    Acceptor, Acknowledgement, CursorLevel, Error, Incoming, IncomingFlow, Limits, RuntimeConfig,
    TransferMeta,
};
use weida_protocol::{DataHeader, Decoded, decode_head};

use super::raw::{
    FLOWING, HELLO, Peer, chunk, credit, data, finished, frame, framed, hex, rest, subscription,
    text,
};
use super::unix::{RESET_3, Server};
use super::world::{eventually, soon, stays_pending};

/// ERROR 1 and FIN: how a living group answers a request to nowhere.
const NOWHERE: &str = "00 06000000 57 02 03 A1 00 01 01";

/// The group of `peer` goes on, and so does everybody else.
async fn lives(server: &Server, peer: &Peer) {
    for _ in 0..3 {
        let answer = peer.exchange(&data("/nope", b"")).await;
        assert_eq!(answer, hex(NOWHERE));
    }
    server.serves_others().await;
}

/// The group of `peer` is over, and nobody else's.
async fn is_over(server: &Server, peer: &Peer) {
    soon(async {
        while !peer.exchange(&data("/nope", b"")).await.is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    server.serves_others().await;
}

/// Each of `good` leaves the group alone; each of `bad` ends the one it is in.
async fn ends_unlike(server: &Server, good: &[Vec<u8>], bad: &[Vec<u8>]) {
    for good in good {
        let (peer, _) = Peer::enter_with(server.socket(), HELLO).await;
        peer.exchange(&finished(good)).await;
        lives(server, &peer).await;
    }
    for bad in bad {
        let (peer, _) = Peer::enter_with(server.socket(), HELLO).await;
        lives(server, &peer).await;
        let _held = peer.transfer(&finished(bad)).await;
        is_over(server, &peer).await;
    }
}

#[tokio::test]
async fn wire_17_05_unix_fin_inside_the_header() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let whole = frame("/pull", b"");
    for cut in 3..whole.len() {
        let answer = peer.exchange(&finished(&whole[..cut])).await;
        assert_eq!(answer, hex(RESET_3), "cut at {cut}");
    }
    lives(&server, &peer).await;
    assert!(
        stays_pending(puller.recv()).await,
        "no message was delivered"
    );
    drop(peer.push("/pull", b"").await);
    soon(puller.recv()).await.unwrap();
}

#[tokio::test]
async fn wire_17_07_unix_a_header_that_does_not_decode() {
    let server = Server::start(Limits::default());
    let endpoint = |kind: u8, fields: u8, more: &[u8]| {
        let parts = [&[0xA0 | fields, 0x00][..], &text("/nobody"), more];
        framed(kind, &parts.concat())
    };
    let good = [
        endpoint(1, 2, &[0x01, 0x05]),
        endpoint(3, 2, &[0x01, 0x60]),
        endpoint(4, 2, &[0x01, 0x60]),
        endpoint(5, 3, &[0x01, 0x60, 0x02, 0x01]),
        framed(6, &[0xA1, 0x00, 0x01]),
    ];
    let bad = [
        // DATA: a key twice. The filters as bytes, the limit as text.
        endpoint(1, 2, &[0x00, 0x60]),
        endpoint(3, 2, &[0x01, 0x40]),
        endpoint(4, 2, &[0x01, 0x40]),
        endpoint(5, 3, &[0x01, 0x60, 0x02, 0x60]),
        // CURSOR without an id, and no header at all.
        framed(6, &[0xA0]),
        framed(1, &[]),
    ];
    ends_unlike(&server, &good, &bad).await;
}

/// A client that says `hello` is let in, or is not and what it sent early is
/// not looked at.
async fn greeting(hello: &[u8], is_let_in: bool) {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let mut peer = Peer::knock(server.socket()).await;
    let _early = peer.transfer(&data("/pull", b"early")).await;
    peer.control.write_all(&chunk(hello)).await.unwrap();
    if is_let_in {
        soon(puller.recv()).await.unwrap();
        lives(&server, &peer).await;
    } else {
        is_over(&server, &peer).await;
        assert!(stays_pending(puller.recv()).await, "{hello:02x?}");
    }
}

/// A HELLO of the parts that vary.
fn hello(versions: &[u8], required: &[u8], more: u8, guarantees: &[u8]) -> Vec<u8> {
    let fixed = [0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x80, 0x04];
    let head = [0xA5 + more, 0x00];
    framed(
        0,
        &[&head[..], versions, &fixed, required, guarantees].concat(),
    )
}

#[tokio::test]
async fn wire_17_12_unix_a_hello_that_cannot_be_agreed_with() {
    let v0 = [0x81, 0x00];
    greeting(&hello(&[0x82, 0x00, 0x01], &[0x80], 0, &[]), true).await;
    greeting(&hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x04, 0x01]), true).await;
    let ordered = [0x05, 0xA1, 0x04, 0x01, 0x06, 0xA1, 0x04, 0x01];
    for bad in [
        // No version in common, or none at all.
        hello(&[0x81, 0x01], &[0x80], 0, &[]),
        hello(&[0x80], &[0x80], 0, &[]),
        // A capability that a socket never has, and one that is not on.
        hello(&v0, &[0x81, 0x02], 0, &[]),
        hello(&v0, &[0x81, 0x01], 0, &[]),
        // An order that a core binding does not give.
        hello(&v0, &[0x80], 2, &ordered),
    ] {
        greeting(&bad, false).await;
    }
}

#[tokio::test]
async fn wire_17_13_unix_a_hello_that_contradicts_itself() {
    let v0 = [0x81, 0x00];
    let window = [0x05, 0xA2, 0x05, 0x01, 0x06, 0x18, 0x64];
    greeting(&hello(&v0, &[0x80], 1, &window), true).await;
    for bad in [
        // Requires more than it offers; a level that is none.
        hello(&v0, &[0x80], 1, &[0x06, 0xA1, 0x04, 0x01]),
        hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x04, 0x09]),
        // A window without deduplication.
        hello(&v0, &[0x80], 1, &[0x05, 0xA1, 0x06, 0x01]),
        // A key is missing.
        framed(
            0,
            &[0xA4, 0x00, 0x81, 0x00, 0x01, 0x01, 0x02, 0x01, 0x03, 0x80],
        ),
    ] {
        greeting(&bad, false).await;
    }
}

#[tokio::test]
async fn wire_17_15_unix_a_filter_outside_the_grammar() {
    let server = Server::start(Limits::default());
    let (longest, over) = ("a".repeat(256), "a".repeat(257));
    let mut good = Vec::new();
    for filter in ["*", "#", "a.*.b", "", &longest] {
        good.extend([subscription(3, "/md", filter), credit("/md", filter)]);
    }
    let bad = [
        subscription(3, "/md", "a*b"),
        subscription(4, "/md", "a.#.b"),
        credit("/md", "**"),
        subscription(3, "/md", &over),
        subscription(4, "/md", &over),
        credit("/md", &over),
    ];
    ends_unlike(&server, &good, &bad).await;
}

#[tokio::test]
async fn wire_17_16_unix_one_filter_too_many() {
    let server = Server::start(Limits {
        max_subscriptions: 4,
        ..Limits::default()
    });
    let publisher = server.listener.publisher("/md").unwrap();
    let modest = Peer::enter(server.socket()).await;
    modest
        .exchange(&finished(&subscription(3, "/md", "mine")))
        .await;
    let greedy = Peer::enter(server.socket()).await;
    for filter in ["a", "b", "c", "d"] {
        // A repeat is one filter.
        for _ in 0..2 {
            let subscribe = finished(&subscription(3, "/md", filter));
            assert_eq!(greedy.exchange(&subscribe).await, hex(RESET_3));
        }
    }
    assert_eq!(publisher.filter_count(), 5);
    lives(&server, &greedy).await;
    let _held = greedy
        .transfer(&finished(&subscription(3, "/md", "e")))
        .await;
    is_over(&server, &greedy).await;
    eventually(|| publisher.filter_count() == 1).await;
    lives(&server, &modest).await;
}

/// FLOW for `path`.
fn flow(path: &str, id: u8) -> Vec<u8> {
    framed(7, &[&[0xA2, 0x00][..], &text(path), &[0x01, id]].concat())
}

#[tokio::test]
async fn wire_17_17_unix_a_flow_or_report_without_the_capability() {
    let server = Server::start(Limits::default());
    let _acceptor = server.listener.acceptor("/cam").unwrap();
    let report = framed(8, &[0xA0]);
    ends_unlike(&server, &[], &[flow("/cam", 0), report.clone()]).await;
    // The binding offers flows, this client does not; and no socket has path
    // reports, whatever both sides would.
    let flowing = Flowing::start().await;
    let both = [flow("/cam", 0), report.clone()];
    ends_unlike(&flowing.server, &[], &both).await;
    let _held = flowing.peer.transfer(&finished(&report)).await;
    is_over(&flowing.server, &flowing.peer).await;
}

/// A binding that takes flows and a client that does.
struct Flowing {
    server: Server,
    acceptor: Acceptor,
    peer: Peer,
}

impl Flowing {
    async fn start() -> Self {
        let server = Server::start(Limits {
            datagram_receive_bytes: weida::DEFAULT_DATAGRAM_RECEIVE_BYTES,
            path_report: true,
            ..Limits::default()
        });
        let acceptor = server.listener.acceptor("/cam").unwrap();
        let (peer, theirs) = Peer::enter_with(server.socket(), FLOWING).await;
        assert_eq!(
            theirs[..theirs.len() - 1],
            hex(FLOWING),
            "capability 1 only"
        );
        Self {
            server,
            acceptor,
            peer,
        }
    }

    async fn accepted(&self) -> IncomingFlow {
        match soon(self.acceptor.accept()).await.unwrap() {
            Incoming::Flow(flow) => flow,
            other => panic!("{other:?}"),
        }
    }
}

/// On a socket records follow the header, so only the id can be wrong.
#[tokio::test]
async fn wire_17_18_unix_the_id_of_a_live_flow() {
    let world = Flowing::start().await;
    let mut first = world.peer.transfer(&chunk(&flow("/cam", 0))).await;
    let arriving = world.accepted().await;
    // Ended, it gives its id back.
    first.write_all(&[1]).await.unwrap();
    assert_eq!(soon(arriving.recv()).await, None);
    let _again = world.peer.transfer(&chunk(&flow("/cam", 0))).await;
    let _arriving = world.accepted().await;
    lives(&world.server, &world.peer).await;
    let _repeated = world.peer.transfer(&chunk(&flow("/cam", 0))).await;
    is_over(&world.server, &world.peer).await;
}

#[tokio::test]
async fn wire_20_5_unix_records_at_their_bound_and_over_it() {
    let head = flow("/cam", 0);
    let record = |length: u16| {
        let mut record = (0x4000 | length).to_be_bytes().to_vec();
        record.resize(2 + usize::from(length), 7);
        record
    };
    let good = [&head[..], &[0x00], &record(1200), &[0x02, 1, 2]].concat();
    let world = Flowing::start().await;
    let _whole = world.peer.transfer(&finished(&good)).await;
    let arriving = world.accepted().await;
    for length in [0, 1200, 2] {
        assert_eq!(soon(arriving.recv()).await.unwrap().len(), length);
    }
    assert_eq!(soon(arriving.recv()).await, None);
    lives(&world.server, &world.peer).await;
    for bad in [
        record(1201),
        // What is announced is enough.
        vec![0x80, 0x10, 0x00, 0x00],
        vec![0xFF; 8],
        // Cut at FIN: in the bytes, before them, and in the length itself.
        record(1200)[..1000].to_vec(),
        vec![0x01],
        vec![0x40],
    ] {
        let world = Flowing::start().await;
        let bytes = finished(&[&head[..], &[0x01, 9], &bad].concat());
        let _stream = world.peer.transfer(&bytes).await;
        is_over(&world.server, &world.peer).await;
    }
}

#[tokio::test]
async fn wire_17_20_unix_a_cursor_for_an_unknown_id() {
    let server = Server::start(Limits::default());
    let peer = Peer::enter(server.socket()).await;
    for (id, records) in [
        (0x00, &[][..]),
        (0x01, &[0x02, 0x03]),
        // Whatever follows: a level that is none, and half a record.
        (0x01, &[0x06, 0x00]),
        (0x17, &[0x02]),
    ] {
        let cursor = [&framed(6, &[0xA1, 0x00, id])[..], records].concat();
        assert_eq!(peer.exchange(&finished(&cursor)).await, hex(RESET_3));
    }
    lives(&server, &peer).await;
}

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// What the client reports about a reply that ordered it.
async fn reported(records: &[u8], is_legal: bool) {
    let server = Server::start(Limits::default());
    let replier = server.listener.replier("/echo").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let ask = data("/echo", b"?");
    let (answer, cursors) = tokio::join!(peer.exchange(&ask), async {
        let request = soon(replier.accept()).await.unwrap();
        let meta = TransferMeta::default().with_report([ACCEPTED]);
        let mut reply = request.reply(meta).await.unwrap();
        let cursors = reply.cursors().unwrap();
        reply.finish().unwrap();
        cursors
    });
    let mut cursors = cursors;
    let Ok(Decoded::Value { value: head, .. }) = decode_head(&answer[5..], 1 << 14) else {
        panic!("no head: {answer:02x?}");
    };
    let id = DataHeader::decode(head.header).unwrap().report_id.unwrap();
    let head = framed(6, &[0xA1, 0x00, u8::try_from(id).unwrap()]);
    let bytes = finished(&[&head[..], records].concat());
    let _cursor = peer.transfer(&bytes).await;
    if is_legal {
        let said = soon(cursors.changed()).await.unwrap();
        assert_eq!(said.offset(ACCEPTED), Some(4));
        assert_eq!(soon(cursors.changed()).await, None);
        lives(&server, &peer).await;
    } else {
        is_over(&server, &peer).await;
    }
}

#[tokio::test]
async fn wire_17_21_unix_a_record_of_no_level_or_cut_at_fin() {
    reported(&[2, 4], true).await;
    for bad in [&[2, 1, 6, 1][..], &[15, 1], &[2], &[2, 0x40], &[2, 1, 0x80]] {
        reported(bad, false).await;
    }
}

/// Rows 22 and 23 share a shape: answered as everything is, and ignored.
async fn is_ignored(frames: &[Vec<u8>]) {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let _puller = server.listener.puller("/jobs").unwrap();
    let peer = Peer::enter(server.socket()).await;
    peer.exchange(&finished(&subscription(3, "/md", "a"))).await;
    for frame in frames {
        assert_eq!(peer.exchange(&finished(frame)).await, hex(RESET_3));
    }
    lives(&server, &peer).await;
    assert_eq!(publisher.filter_count(), 1, "the subscription is kept");
}

#[tokio::test]
async fn wire_17_22_unix_credit_where_no_queue_is() {
    is_ignored(&["/md", "/jobs", "/nobody"].map(|path| credit(path, ""))).await;
}

#[tokio::test]
async fn wire_17_23_unix_unsubscribe_of_what_is_not_held() {
    let held = [("/md", "b"), ("/nobody", "a"), ("/jobs", ""), ("/md", "")];
    is_ignored(&held.map(|(path, filter)| subscription(4, path, filter))).await;
}

#[tokio::test]
async fn wire_17_24_unix_bytes_after_a_header_only_frame() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = Peer::enter(server.socket()).await;
    for (kind, held) in [(3, 1), (4, 0)] {
        let whole = subscription(kind, "/md", "a");
        for more in [1, 4096, 256 << 10] {
            let long = [&whole[..], &vec![0xFF; more]].concat();
            rest(&mut peer.transfer(&finished(&long)).await).await;
        }
        lives(&server, &peer).await;
        assert_eq!(publisher.filter_count(), held);
    }
}

#[tokio::test]
async fn wire_17_31_unix_content_length_and_trace_may_lie() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let huge = [0x01, 0x1B, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF];
    for lie in [
        vec![0x01, 0x00],
        huge.to_vec(),
        [vec![0x03], text("")].concat(),
        [vec![0x03], text("zzz")].concat(),
    ] {
        let header = [&[0xA2, 0x00][..], &text("/pull"), &lie].concat();
        let whole = [framed(1, &header), b"four".to_vec()].concat();
        let _held = peer.transfer(&finished(&whole)).await;
        let job = soon(puller.recv()).await.unwrap();
        assert_eq!(soon(job.collect(8)).await.unwrap(), b"four", "{lie:02x?}");
    }
    lives(&server, &peer).await;
}

/// Row 28: what came of a payload is not a whole one.
#[tokio::test]
async fn wire_17_28_unix_reset_before_fin() {
    let server = Server::with(RuntimeConfig::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    // In the head nobody hears of it.
    let cut = [chunk(&frame("/pull", b"")[..4]), hex(RESET_3)].concat();
    rest(&mut peer.transfer(&cut).await).await;
    let half = [chunk(&frame("/pull", b"half")), hex(RESET_3)].concat();
    let _held = peer.transfer(&half).await;
    let job = soon(puller.recv()).await.unwrap();
    let error = soon(job.collect(8)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    lives(&server, &peer).await;
}
