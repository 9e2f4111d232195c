//! The back channel: reports a sender orders and a receiver sends.
//! `[weida 7.5]`, `[wire 14]`

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;

use std::time::Duration;

use common::raw::{self, RawClient, RawServer, stop_code};
use common::{Server, client, eventually, soon, stays_pending};
use weida::{
    Acknowledgement, CursorLevel, Cursors, Error, Limits, Puller, Pusher, ReportMode, Runtime,
    RuntimeConfig, TransferMeta, Trust,
};

const RECEIPT: CursorLevel = CursorLevel::Known(Acknowledgement::TransportReceipt);
const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);
const PROCESSED: CursorLevel = CursorLevel::Known(Acknowledgement::Processed);

fn stage(value: u64) -> CursorLevel {
    CursorLevel::application(value).unwrap()
}

fn order(levels: impl IntoIterator<Item = CursorLevel>) -> TransferMeta {
    TransferMeta::default().with_report(levels)
}

fn at_the_end(levels: impl IntoIterator<Item = CursorLevel>) -> TransferMeta {
    order(levels).with_report_mode(ReportMode::FinalOnly)
}

async fn pair(server: &Server, runtime: &Runtime) -> (Pusher, Puller) {
    let puller = server.listener.puller("/x").unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&server.url("/x"))).await.unwrap();
    (pusher, puller)
}

/// One whole message with its order.
async fn push(pusher: &Pusher, meta: TransferMeta, body: &[u8]) -> Cursors {
    let mut transfer = soon(pusher.open(meta)).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    assert!(
        transfer.cursors().is_none(),
        "the handle can be taken only once"
    );
    transfer.write_all(body).await.unwrap();
    soon(transfer.finish().unwrap().delivered()).await.unwrap();
    cursors
}

/// What is the point of it all: a pushed message that the receiving
/// application says it took.
#[tokio::test]
async fn e_7_5_a_push_is_accepted_by_the_application() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    let mut cursors = push(&pusher, at_the_end([ACCEPTED]), b"order 7").await;
    assert!(cursors.snapshot().is_empty());

    let arrived = soon(puller.recv()).await.unwrap();
    assert_eq!(arrived.meta().report, [ACCEPTED]);
    assert_eq!(arrived.meta().report_mode, ReportMode::FinalOnly);
    assert_eq!(arrived.meta().report_id, Some(1), "report IDs start at 1");
    let mut reporter = arrived.reporter().unwrap();
    assert_eq!(reporter.levels(), [ACCEPTED]);
    assert_eq!(reporter.mode(), ReportMode::FinalOnly);
    let body = soon(arrived.collect(64)).await.unwrap();
    reporter.report(ACCEPTED, body.len() as u64).await.unwrap();
    assert!(stays_pending(cursors.changed()).await, "final only");
    soon(reporter.finish()).await.unwrap();

    let set = soon(cursors.changed()).await.unwrap();
    assert_eq!(set.iter().collect::<Vec<_>>(), [(ACCEPTED, 7)]);
    assert_eq!(cursors.offset(ACCEPTED), Some(7));
    assert_eq!(soon(cursors.changed()).await, None);
    assert_eq!(
        cursors.offset(ACCEPTED),
        Some(7),
        "the last offset remains available"
    );
}

/// A header can order a level that no record can carry. Whoever reports everything that was ordered must not fall over it, and hears of
/// the others.
#[tokio::test]
async fn wire_14_a_level_beyond_every_record_is_never_reported() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    let beyond = stage(u64::MAX);
    let mut cursors = push(&pusher, order([ACCEPTED, beyond]), b"x").await;
    let mut reporter = soon(puller.recv()).await.unwrap().reporter().unwrap();
    assert_eq!(reporter.levels(), [ACCEPTED, beyond]);
    for level in [beyond, ACCEPTED] {
        reporter.report(level, 1).await.unwrap();
    }
    soon(reporter.finish()).await.unwrap();
    while soon(cursors.changed()).await.is_some() {}
    assert_eq!(
        (cursors.offset(ACCEPTED), cursors.offset(beyond)),
        (Some(1), None)
    );
}

/// Progress is told as it goes, coarsely, and its end is always told.
#[tokio::test]
async fn e_7_5_progress_is_coalesced_and_its_end_is_not() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    let mut cursors = push(&pusher, order([PROCESSED, RECEIPT]), &[0; 1000]).await;
    let arrived = soon(puller.recv()).await.unwrap();
    let hour = Duration::from_secs(3600);
    let mut reporter = arrived.reporter().unwrap().with_granularity(100, hour);
    let next = async |cursors: &mut Cursors| {
        let set = soon(cursors.changed()).await.unwrap();
        set.iter().map(|(_, offset)| offset).collect::<Vec<_>>()
    };
    reporter.report(RECEIPT, 10).await.unwrap();
    assert_eq!(
        next(&mut cursors).await,
        [10],
        "the first record is sent immediately"
    );
    reporter.report(RECEIPT, 109).await.unwrap();
    assert!(stays_pending(cursors.changed()).await);
    reporter.report(RECEIPT, 110).await.unwrap();
    assert_eq!(next(&mut cursors).await, [110]);
    // Each level has its own clock, and nothing goes back.
    reporter.report(PROCESSED, 5).await.unwrap();
    assert_eq!(next(&mut cursors).await, [110, 5]);
    reporter.report(RECEIPT, 1).await.unwrap();
    reporter.report(PROCESSED, 104).await.unwrap();
    // Not ordered, so not said.
    reporter.report(ACCEPTED, 1000).await.unwrap();
    assert!(stays_pending(cursors.changed()).await);
    soon(reporter.finish()).await.unwrap();
    assert_eq!(next(&mut cursors).await, [110, 104]);
    assert_eq!(cursors.offset(ACCEPTED), None);
    assert_eq!(soon(cursors.changed()).await, None);

    // By time alone.
    let mut cursors = push(&pusher, order([RECEIPT]), b"x").await;
    let arrived = soon(puller.recv()).await.unwrap();
    let mut reporter = arrived
        .reporter()
        .unwrap()
        .with_granularity(u64::MAX, Duration::ZERO);
    for offset in 1..4 {
        reporter.report(RECEIPT, offset).await.unwrap();
        assert_eq!(next(&mut cursors).await, [offset]);
    }
}

/// At most 16 levels; application stages are carried as they are.
#[tokio::test]
async fn inv_11_sixteen_levels_and_no_more() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    let many = (16..16 + 17).rev().map(stage);
    let refused = soon(pusher.open(order(many.clone()))).await;
    assert!(matches!(refused, Err(Error::LimitExceeded(None))));
    let refused = soon(pusher.send_with(order(many), b"never")).await;
    assert!(matches!(refused, Err(Error::LimitExceeded(None))));
    let mut reserved = TransferMeta::default();
    reserved.report.push(CursorLevel::Application(9));
    let refused = soon(pusher.open(reserved)).await;
    assert!(matches!(refused, Err(Error::LimitExceeded(None))));

    // In any order and twice: the wire form is the same.
    let sixteen: Vec<_> = (0..16_u64).map(|at| stage((1 << 40) + at)).collect();
    let said = sixteen.iter().rev().chain(&sixteen).copied();
    let mut cursors = push(&pusher, order(said), b"these").await;
    let arrived = soon(puller.recv()).await.unwrap();
    assert_eq!(arrived.meta().report, sixteen);
    let mut reporter = arrived.reporter().unwrap();
    for (at, level) in sixteen.iter().enumerate() {
        reporter.report(*level, at as u64).await.unwrap();
    }
    let over = reporter.report(sixteen[0], 1 << 62).await;
    assert!(matches!(over, Err(Error::LimitExceeded(None))));
    soon(reporter.finish()).await.unwrap();
    while soon(cursors.changed()).await.is_some() {}
    assert_eq!(cursors.snapshot().len(), 16);
    assert_eq!(cursors.offset(sixteen[15]), Some(15));
    assert_eq!(soon(arrived.collect(9)).await.unwrap(), b"these");
}

/// An order is not a guarantee: who says nothing, or gives up half way, fails
/// nothing, and the sender hears that no more is coming once that is certain.
#[tokio::test]
async fn e_7_5_silence_reset_and_loss_fail_nothing() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    // Nothing was ordered.
    soon(pusher.send(b"plain")).await.unwrap();
    let plain = soon(puller.recv()).await.unwrap();
    assert!(plain.reporter().is_none());
    drop(plain);

    // Abandoned after a first word.
    let mut cursors = push(&pusher, order([ACCEPTED]), b"one").await;
    let arrived = soon(puller.recv()).await.unwrap();
    let mut reporter = arrived.reporter().unwrap();
    reporter.report(ACCEPTED, 1).await.unwrap();
    assert_eq!(soon(cursors.changed()).await.unwrap().len(), 1);
    drop(reporter);
    assert_eq!(soon(cursors.changed()).await, None);
    assert_eq!(soon(arrived.collect(9)).await.unwrap(), b"one");

    // Ended with no word at all.
    let mut cursors = push(&pusher, order([ACCEPTED]), b"two").await;
    let arrived = soon(puller.recv()).await.unwrap();
    soon(arrived.reporter().unwrap().finish()).await.unwrap();
    assert_eq!(soon(cursors.changed()).await, None);
    assert!(cursors.snapshot().is_empty());

    // Never begun: over with the connection, and not before.
    let mut cursors = push(&pusher, order([ACCEPTED]), b"three").await;
    let arrived = soon(puller.recv()).await.unwrap();
    let mut reporter = arrived.reporter().unwrap();
    assert_eq!(soon(arrived.collect(9)).await.unwrap(), b"three");
    assert!(stays_pending(cursors.changed()).await);
    soon(server.runtime.shutdown()).await;
    assert_eq!(soon(cursors.changed()).await, None);
    // Reporting to nobody is no failure either.
    reporter.report(ACCEPTED, 5).await.unwrap();
    soon(reporter.finish()).await.unwrap();
}

/// Both halves of an exchange carry an order, each reported by its receiver.
#[tokio::test]
async fn e_7_5_both_halves_of_an_exchange_are_reported() {
    let server = Server::start().await;
    let runtime = client();
    let replier = server.listener.replier("/x").unwrap();
    let requester = runtime.requester(Trust::by_address());
    soon(requester.connect(&server.url("/x"))).await.unwrap();
    let (mut asked, reply) = soon(requester.open(at_the_end([ACCEPTED]))).await.unwrap();
    let mut of_request = asked.cursors().unwrap();
    asked.write_all(b"question").await.unwrap();
    drop(asked.finish().unwrap());

    let mut request = soon(replier.accept()).await.unwrap();
    let mut reporter = request.body().reporter().unwrap();
    assert_eq!(
        soon(request.body().read_capped(64)).await.unwrap(),
        b"question"
    );
    reporter.report(ACCEPTED, 8).await.unwrap();
    soon(reporter.finish()).await.unwrap();
    assert_eq!(
        soon(of_request.changed()).await.unwrap().offset(ACCEPTED),
        Some(8)
    );
    let mut answer = soon(request.reply(at_the_end([PROCESSED]))).await.unwrap();
    let mut of_reply = answer.cursors().unwrap();
    answer.write_all(b"answer").await.unwrap();
    drop(answer.finish().unwrap());

    let answer = soon(reply.recv()).await.unwrap();
    assert_eq!(
        answer.meta().report_id,
        Some(1),
        "each direction has its own report IDs"
    );
    let mut reporter = answer.reporter().unwrap();
    assert_eq!(soon(answer.collect(64)).await.unwrap(), b"answer");
    reporter.report(PROCESSED, 6).await.unwrap();
    soon(reporter.finish()).await.unwrap();
    assert_eq!(
        soon(of_reply.changed()).await.unwrap().offset(PROCESSED),
        Some(6)
    );
}

/// An order nobody can read is said all the same, and what answers it is
/// stopped; so is a report that was given up. The connection lives.
#[tokio::test]
async fn wire_14_a_released_number_is_stopped() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = pair(&server, &runtime).await;
    soon(pusher.send_with(order([ACCEPTED]), b"unread"))
        .await
        .unwrap();
    drop(push(&pusher, order([ACCEPTED]), b"given up").await);
    let mut began = push(&pusher, order([ACCEPTED]), b"given up late").await;
    for id in 1..=3 {
        let arrived = soon(puller.recv()).await.unwrap();
        assert_eq!(arrived.meta().report_id, Some(id));
        let mut reporter = arrived
            .reporter()
            .unwrap()
            .with_granularity(0, Duration::ZERO);
        drop(soon(arrived.collect(64)).await.unwrap());
        if id == 3 {
            reporter.report(ACCEPTED, 1).await.unwrap();
            assert!(soon(began.changed()).await.is_some());
            break;
        }
        // As often as it likes: it goes quiet and nobody minds.
        for offset in 1..50 {
            reporter.report(ACCEPTED, offset).await.unwrap();
        }
        soon(reporter.finish()).await.unwrap();
    }
    drop(began);
    let mut after = push(&pusher, at_the_end([ACCEPTED]), b"after").await;
    let arrived = soon(puller.recv()).await.unwrap();
    let mut reporter = arrived.reporter().unwrap();
    reporter.report(ACCEPTED, 5).await.unwrap();
    soon(reporter.finish()).await.unwrap();
    assert!(soon(after.changed()).await.is_some());
    assert_eq!(pusher.peer_count(), 1);
}

/// The bytes of a reporter, and what stops the stream once the reader left.
#[tokio::test]
async fn wire_14_what_a_reporter_writes() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    // DATA to /x with keys 9 (id 7), 10 ([2, 16]) and 11 (final only).
    let head = [
        0x57, 0x01, 0x0C, 0xA4, 0x00, 0x62, b'/', b'x', 0x09, 0x07, 0x0A, 0x82, 0x02, 0x10, 0x0B,
        0x01,
    ];
    let head = [&[0x57, 0x01, head.len() as u8 - 3][..], &head[3..]].concat();
    raw::send_uni(&raw.connection, &[&head[..], b"body"].concat()).await;
    let arrived = soon(puller.recv()).await.unwrap();
    let mut reporter = arrived.reporter().unwrap();
    reporter.report(stage(16), 3).await.unwrap();
    reporter.report(stage(16), 64).await.unwrap();
    reporter.report(ACCEPTED, 4).await.unwrap();
    soon(reporter.finish()).await.unwrap();
    let mut stream = soon(raw.connection.accept_uni()).await.unwrap();
    let bytes = soon(stream.read_to_end(64)).await.unwrap();
    let head = [0x57, 0x06, 0x03, 0xA1, 0x00, 0x07];
    assert_eq!(bytes, [&head[..], &[2, 4], &[16, 0x40, 64]].concat());
}

/// Nothing waits on a cursor: a peer that grants no stream for it, or takes no
/// byte of it, is given up in time and served all the while.
#[tokio::test]
async fn wire_14_a_reporter_nobody_listens_to_gives_up() {
    let config = RuntimeConfig {
        limits: Limits {
            header_timeout_ms: 300,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let server = Server::with(config).await;
    let puller = server.listener.puller("/x").unwrap();
    // It grants one stream and leaves our HELLO on it unread for ever.
    let raw = RawClient::dial_granting(server.binding.local_addr(), 1).await;
    raw::send_uni(&raw.connection, raw::HELLO).await;
    let head = [
        0x57, 0x01, 0x0B, 0xA3, 0x00, 0x62, b'/', b'x', 0x09, 0x01, 0x0A, 0x81, 0x02,
    ];
    let head = [&[0x57, 0x01, head.len() as u8 - 3][..], &head[3..]].concat();
    for _ in 0..2 {
        raw::send_uni(&raw.connection, &head).await;
    }
    let begun = tokio::time::Instant::now();
    let mut told = soon(puller.recv()).await.unwrap().reporter().unwrap();
    told.report(ACCEPTED, 1).await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_millis(300),
        "`report` blocked"
    );
    soon(told.finish()).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(300));
    // The other goes quiet by itself.
    let mut told = soon(puller.recv())
        .await
        .unwrap()
        .reporter()
        .unwrap()
        .with_granularity(0, Duration::ZERO);
    let begun = tokio::time::Instant::now();
    let mut offset = 0;
    while begun.elapsed() < Duration::from_millis(400) {
        offset += 1;
        told.report(ACCEPTED, offset).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let quiet = tokio::time::Instant::now();
    soon(told.finish()).await.unwrap();
    assert!(
        quiet.elapsed() < Duration::from_millis(250),
        "the reporter has already timed out"
    );
    assert!(raw.connection.close_reason().is_none());
}

/// The table of what is ordered has a bound, and a transfer beyond it is not
/// sent; what is no longer waited for makes room.
#[tokio::test]
async fn inv_11_ordered_reports_are_bounded() {
    let server = RawServer::start("/x");
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, raw) = tokio::join!(soon(pusher.connect(&server.url)), server.greeted());
    connected.unwrap();
    let mut held = Vec::new();
    let over = loop {
        assert!(held.len() <= 4096);
        match soon(pusher.open(order([ACCEPTED]))).await {
            Ok(mut transfer) => {
                held.push(transfer.cursors().unwrap());
                drop(transfer.finish().unwrap());
                let mut arrived = soon(raw.accept_uni()).await.unwrap();
                drop(soon(arrived.read_to_end(64)).await.unwrap());
            }
            Err(over) => break over,
        }
    };
    assert!(matches!(over, Error::LimitExceeded(None)));
    assert_eq!(held.len(), 4096);
    soon(pusher.send(b"one that orders nothing")).await.unwrap();
    held.pop();
    let transfer = soon(pusher.open(order([ACCEPTED]))).await.unwrap();
    drop(transfer);
    // A report that began is not in the table any more.
    let cursor = raw::send_uni(&raw, &[0x57, 0x06, 0x03, 0xA1, 0x00, 0x05]).await;
    assert_eq!(stop_code(&cursor).await, None);
    assert_eq!(soon(held[4].changed()).await, None);
    let again = raw::open_uni(&raw, &[0x57, 0x06, 0x03, 0xA1, 0x00, 0x05]).await;
    assert_eq!(
        stop_code(&again).await,
        Some(3),
        "one stream for each report"
    );
    eventually(|| pusher.peer_count() == 1).await;
}
