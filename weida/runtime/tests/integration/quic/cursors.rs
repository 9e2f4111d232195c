//! Tests of cursor reports (`docs/internals/wire-protocol.md#cursors`).
//!
//! A sender can request a report for a message. The receiver then sends records, each with an
//! acknowledgement level and the payload offset up to which that level has been reached.

use std::time::Duration;

use weida::{
    Acknowledgement, CursorLevel, Cursors, Error, Limits, Pusher, ReportMode, RuntimeConfig,
    TransferMeta, Trust,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::{RawClient, RawServer, stop_code};
use crate::common::{Server, client, raw, stays_pending, test_config, with_timeout};

const RECEIPT: CursorLevel = CursorLevel::Known(Acknowledgement::TransportReceipt);
const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);
const PROCESSED: CursorLevel = CursorLevel::Known(Acknowledgement::Processed);

fn application_level(value: u64) -> CursorLevel {
    CursorLevel::application(value).unwrap()
}

fn with_report(levels: impl IntoIterator<Item = CursorLevel>) -> TransferMeta {
    TransferMeta::default().with_report(levels)
}

fn with_final_report(levels: impl IntoIterator<Item = CursorLevel>) -> TransferMeta {
    with_report(levels).with_report_mode(ReportMode::FinalOnly)
}

/// Pushes one message and returns the handle for its report.
async fn push(pusher: &Pusher, meta: TransferMeta, body: &[u8]) -> Cursors {
    let mut transfer = with_timeout(pusher.open(meta)).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    assert!(
        transfer.cursors().is_none(),
        "the handle can be taken only once"
    );
    transfer.write_all(body).await.unwrap();
    with_timeout(transfer.finish().unwrap().delivered())
        .await
        .unwrap();
    cursors
}

#[tokio::test]
async fn receiver_reports_acceptance_of_a_push() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut cursors = push(&pusher, with_final_report([ACCEPTED]), b"order 7").await;
    assert!(cursors.snapshot().is_empty());

    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(incoming.meta().report, [ACCEPTED]);
    assert_eq!(incoming.meta().report_mode, ReportMode::FinalOnly);
    assert_eq!(incoming.meta().report_id, Some(1), "report IDs start at 1");
    let mut reporter = incoming.reporter().unwrap();
    assert_eq!(reporter.levels(), [ACCEPTED]);
    assert_eq!(reporter.mode(), ReportMode::FinalOnly);
    let body = with_timeout(incoming.collect(64)).await.unwrap();
    reporter.report(ACCEPTED, body.len() as u64).await.unwrap();
    assert!(stays_pending(cursors.changed()).await, "final only");
    with_timeout(reporter.finish()).await.unwrap();

    let set = with_timeout(cursors.changed()).await.unwrap();
    assert_eq!(set.iter().collect::<Vec<_>>(), [(ACCEPTED, 7)]);
    assert_eq!(cursors.offset(ACCEPTED), Some(7));
    assert_eq!(with_timeout(cursors.changed()).await, None);
    assert_eq!(
        cursors.offset(ACCEPTED),
        Some(7),
        "the last offset remains available"
    );
}

/// A header can request a level that is too large for a record's varint. Reporting it is a no-op
/// and does not affect other levels.
#[tokio::test]
async fn unencodable_level_is_never_reported() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let unencodable = application_level(u64::MAX);
    let mut cursors = push(&pusher, with_report([ACCEPTED, unencodable]), b"x").await;
    let mut reporter = with_timeout(puller.recv())
        .await
        .unwrap()
        .reporter()
        .unwrap();
    assert_eq!(reporter.levels(), [ACCEPTED, unencodable]);
    for level in [unencodable, ACCEPTED] {
        reporter.report(level, 1).await.unwrap();
    }
    with_timeout(reporter.finish()).await.unwrap();
    while with_timeout(cursors.changed()).await.is_some() {}
    assert_eq!(
        (cursors.offset(ACCEPTED), cursors.offset(unencodable)),
        (Some(1), None)
    );
}

#[tokio::test]
async fn progress_is_coalesced_and_flushed_on_finish() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut cursors = push(&pusher, with_report([PROCESSED, RECEIPT]), &[0; 1000]).await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let hour = Duration::from_secs(3600);
    let mut reporter = incoming.reporter().unwrap().with_granularity(100, hour);
    let next = async |cursors: &mut Cursors| {
        let set = with_timeout(cursors.changed()).await.unwrap();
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
    // Each level is coalesced separately, and offsets never decrease.
    reporter.report(PROCESSED, 5).await.unwrap();
    assert_eq!(next(&mut cursors).await, [110, 5]);
    reporter.report(RECEIPT, 1).await.unwrap();
    reporter.report(PROCESSED, 104).await.unwrap();
    // A level that was not requested is not sent.
    reporter.report(ACCEPTED, 1000).await.unwrap();
    assert!(stays_pending(cursors.changed()).await);
    with_timeout(reporter.finish()).await.unwrap();
    assert_eq!(next(&mut cursors).await, [110, 104]);
    assert_eq!(cursors.offset(ACCEPTED), None);
    assert_eq!(with_timeout(cursors.changed()).await, None);

    // Coalescing by time only.
    let mut cursors = push(&pusher, with_report([RECEIPT]), b"x").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming
        .reporter()
        .unwrap()
        .with_granularity(u64::MAX, Duration::ZERO);
    for offset in 1..4 {
        reporter.report(RECEIPT, offset).await.unwrap();
        assert_eq!(next(&mut cursors).await, [offset]);
    }
}

#[tokio::test]
async fn at_most_sixteen_levels_can_be_requested() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let many = (16..16 + 17).rev().map(application_level);
    let result = with_timeout(pusher.open(with_report(many.clone()))).await;
    assert!(matches!(result, Err(Error::LimitExceeded(None))));
    let result = with_timeout(pusher.send_with(with_report(many), b"never")).await;
    assert!(matches!(result, Err(Error::LimitExceeded(None))));
    let mut reserved = TransferMeta::default();
    reserved.report.push(CursorLevel::Application(9));
    let result = with_timeout(pusher.open(reserved)).await;
    assert!(matches!(result, Err(Error::LimitExceeded(None))));

    // Order and duplicates do not affect the encoding.
    let sixteen: Vec<_> = (0..16_u64)
        .map(|index| application_level((1 << 40) + index))
        .collect();
    let requested = sixteen.iter().rev().chain(&sixteen).copied();
    let mut cursors = push(&pusher, with_report(requested), b"these").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(incoming.meta().report, sixteen);
    let mut reporter = incoming.reporter().unwrap();
    for (index, level) in sixteen.iter().enumerate() {
        reporter.report(*level, index as u64).await.unwrap();
    }
    let error = reporter.report(sixteen[0], 1 << 62).await;
    assert!(matches!(error, Err(Error::LimitExceeded(None))));
    with_timeout(reporter.finish()).await.unwrap();
    while with_timeout(cursors.changed()).await.is_some() {}
    assert_eq!(cursors.snapshot().len(), 16);
    assert_eq!(cursors.offset(sixteen[15]), Some(15));
    assert_eq!(with_timeout(incoming.collect(9)).await.unwrap(), b"these");
}

/// Reports are optional. A missing or abandoned report fails nothing, and the sender's handle ends
/// once no more records can arrive.
#[tokio::test]
async fn missing_or_abandoned_report_is_not_an_error() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    // No report requested.
    with_timeout(pusher.send(b"plain")).await.unwrap();
    let plain = with_timeout(puller.recv()).await.unwrap();
    assert!(plain.reporter().is_none());
    drop(plain);

    // Abandoned after the first record.
    let mut cursors = push(&pusher, with_report([ACCEPTED]), b"one").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming.reporter().unwrap();
    reporter.report(ACCEPTED, 1).await.unwrap();
    assert_eq!(with_timeout(cursors.changed()).await.unwrap().len(), 1);
    drop(reporter);
    assert_eq!(with_timeout(cursors.changed()).await, None);
    assert_eq!(with_timeout(incoming.collect(9)).await.unwrap(), b"one");

    // Finished without any record.
    let mut cursors = push(&pusher, with_report([ACCEPTED]), b"two").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    with_timeout(incoming.reporter().unwrap().finish())
        .await
        .unwrap();
    assert_eq!(with_timeout(cursors.changed()).await, None);
    assert!(cursors.snapshot().is_empty());

    // Never started: the handle ends only with the connection.
    let mut cursors = push(&pusher, with_report([ACCEPTED]), b"three").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming.reporter().unwrap();
    assert_eq!(with_timeout(incoming.collect(9)).await.unwrap(), b"three");
    assert!(stays_pending(cursors.changed()).await);
    with_timeout(server.runtime.close_now()).await;
    assert_eq!(with_timeout(cursors.changed()).await, None);
    // Reporting on a closed connection is not an error.
    reporter.report(ACCEPTED, 5).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
}

#[tokio::test]
async fn request_and_reply_can_both_be_reported() {
    let server = Server::start().await;
    let runtime = client();
    let replier = server.listener.replier("/x").unwrap();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let (mut outgoing, reply) = with_timeout(requester.open(with_final_report([ACCEPTED])))
        .await
        .unwrap();
    let mut request_cursors = outgoing.cursors().unwrap();
    outgoing.write_all(b"question").await.unwrap();
    drop(outgoing.finish().unwrap());

    let mut request = with_timeout(replier.accept()).await.unwrap();
    let mut reporter = request.body().reporter().unwrap();
    assert_eq!(
        with_timeout(request.body().read_capped(64)).await.unwrap(),
        b"question"
    );
    reporter.report(ACCEPTED, 8).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
    assert_eq!(
        with_timeout(request_cursors.changed())
            .await
            .unwrap()
            .offset(ACCEPTED),
        Some(8)
    );
    let mut response = with_timeout(request.reply(with_final_report([PROCESSED])))
        .await
        .unwrap();
    let mut reply_cursors = response.cursors().unwrap();
    response.write_all(b"answer").await.unwrap();
    drop(response.finish().unwrap());

    let response = with_timeout(reply.recv()).await.unwrap();
    assert_eq!(
        response.meta().report_id,
        Some(1),
        "each direction has its own report IDs"
    );
    let mut reporter = response.reporter().unwrap();
    assert_eq!(with_timeout(response.collect(64)).await.unwrap(), b"answer");
    reporter.report(PROCESSED, 6).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
    assert_eq!(
        with_timeout(reply_cursors.changed())
            .await
            .unwrap()
            .offset(PROCESSED),
        Some(6)
    );
}

/// A report is requested even if the sender has no `Cursors` handle for it. The sender then stops
/// the report's stream, and the connection stays open.
#[tokio::test]
async fn report_without_a_handle_is_stopped() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    with_timeout(pusher.send_with(with_report([ACCEPTED]), b"unread"))
        .await
        .unwrap();
    drop(push(&pusher, with_report([ACCEPTED]), b"given up").await);
    let mut started_report = push(&pusher, with_report([ACCEPTED]), b"given up late").await;
    for id in 1..=3 {
        let incoming = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(incoming.meta().report_id, Some(id));
        let mut reporter = incoming
            .reporter()
            .unwrap()
            .with_granularity(0, Duration::ZERO);
        drop(with_timeout(incoming.collect(64)).await.unwrap());
        if id == 3 {
            reporter.report(ACCEPTED, 1).await.unwrap();
            assert!(with_timeout(started_report.changed()).await.is_some());
            break;
        }
        // Reporting on a stopped stream is a no-op.
        for offset in 1..50 {
            reporter.report(ACCEPTED, offset).await.unwrap();
        }
        with_timeout(reporter.finish()).await.unwrap();
    }
    drop(started_report);
    let mut after = push(&pusher, with_final_report([ACCEPTED]), b"after").await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming.reporter().unwrap();
    reporter.report(ACCEPTED, 5).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
    assert!(with_timeout(after.changed()).await.is_some());
    assert_eq!(pusher.peer_count(), 1);
}

#[tokio::test]
async fn reporter_writes_the_expected_bytes() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    // DATA to /x with keys 9 (id 7), 10 ([2, 16]) and 11 (final only).
    let header = [
        0x57, 0x01, 0x0C, 0xA4, 0x00, 0x62, b'/', b'x', 0x09, 0x07, 0x0A, 0x82, 0x02, 0x10, 0x0B,
        0x01,
    ];
    let header = [&[0x57, 0x01, header.len() as u8 - 3][..], &header[3..]].concat();
    raw::send_uni(&raw.connection, &[&header[..], b"body"].concat()).await;
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming.reporter().unwrap();
    reporter.report(application_level(16), 3).await.unwrap();
    reporter.report(application_level(16), 64).await.unwrap();
    reporter.report(ACCEPTED, 4).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
    let mut stream = with_timeout(raw.connection.accept_uni()).await.unwrap();
    let bytes = with_timeout(stream.read_to_end(64)).await.unwrap();
    let header = [0x57, 0x06, 0x03, 0xA1, 0x00, 0x07];
    assert_eq!(bytes, [&header[..], &[2, 4], &[16, 0x40, 64]].concat());
}

/// Reporting never blocks. If the peer grants no stream credit, the reporter times out and the
/// connection stays open.
#[tokio::test]
async fn reporter_times_out_without_stream_credit() {
    let _clock = SteppedClock::start();
    let config = RuntimeConfig {
        limits: Limits {
            header_timeout_ms: 300,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let puller = server.listener.puller("/x").unwrap();
    // The peer allows one stream and never reads the HELLO that occupies it.
    let raw = RawClient::dial_with_stream_limit(server.binding.local_addr(), 1).await;
    raw::send_uni(&raw.connection, raw::HELLO).await;
    let header = [
        0x57, 0x01, 0x0B, 0xA3, 0x00, 0x62, b'/', b'x', 0x09, 0x01, 0x0A, 0x81, 0x02,
    ];
    let header = [&[0x57, 0x01, header.len() as u8 - 3][..], &header[3..]].concat();
    for _ in 0..2 {
        raw::send_uni(&raw.connection, &header).await;
    }
    let started = tokio::time::Instant::now();
    let mut reporter = with_timeout(puller.recv())
        .await
        .unwrap()
        .reporter()
        .unwrap();
    reporter.report(ACCEPTED, 1).await.unwrap();
    assert!(
        started.elapsed() < Duration::from_millis(300),
        "`report` blocked"
    );
    with_timeout(reporter.finish()).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(300));
    // The second reporter times out without `finish` being called.
    let mut reporter = with_timeout(puller.recv())
        .await
        .unwrap()
        .reporter()
        .unwrap()
        .with_granularity(0, Duration::ZERO);
    let started = tokio::time::Instant::now();
    let mut offset = 0;
    while started.elapsed() < Duration::from_millis(400) {
        offset += 1;
        reporter.report(ACCEPTED, offset).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let finish_started = tokio::time::Instant::now();
    with_timeout(reporter.finish()).await.unwrap();
    assert!(
        finish_started.elapsed() < Duration::from_millis(250),
        "the reporter has already timed out"
    );
    assert!(raw.connection.close_reason().is_none());
}

/// A connection has at most 4096 pending reports. A transfer that would exceed the limit is not
/// sent, and dropping a `Cursors` handle frees its entry.
#[tokio::test]
async fn pending_reports_are_limited() {
    let server = RawServer::start("/x");
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, raw) = tokio::join!(
        with_timeout(pusher.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let mut handles = Vec::new();
    let error = loop {
        assert!(handles.len() <= 4096);
        match with_timeout(pusher.open(with_report([ACCEPTED]))).await {
            Ok(mut transfer) => {
                handles.push(transfer.cursors().unwrap());
                drop(transfer.finish().unwrap());
                let mut incoming = with_timeout(raw.accept_uni()).await.unwrap();
                drop(with_timeout(incoming.read_to_end(64)).await.unwrap());
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Full));
    assert_eq!(handles.len(), 4096);
    with_timeout(pusher.send(b"no report requested"))
        .await
        .unwrap();
    handles.pop();
    let transfer = with_timeout(pusher.open(with_report([ACCEPTED])))
        .await
        .unwrap();
    drop(transfer);
    // A report stops counting against the limit when its CURSOR stream arrives.
    let cursor = raw::send_uni(&raw, &[0x57, 0x06, 0x03, 0xA1, 0x00, 0x05]).await;
    assert_eq!(stop_code(&cursor).await, None);
    assert_eq!(with_timeout(handles[4].changed()).await, None);
    let duplicate = raw::open_uni(&raw, &[0x57, 0x06, 0x03, 0xA1, 0x00, 0x05]).await;
    assert_eq!(
        stop_code(&duplicate).await,
        Some(3),
        "one stream for each report"
    );
    wait_until(|| pusher.peer_count() == 1).await;
}
