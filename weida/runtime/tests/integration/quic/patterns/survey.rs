//! Tests of the survey pattern: wire format, deadlines and cancellation.

use std::time::Duration;

use weida::{TransferMeta, Trust};
use weida_testkit::{SteppedClock, wait_until};

use super::{config_with_limits, data_frame};
use crate::common::raw::{RawClient, RawServer};
use crate::common::{Server, client, raw, stays_pending, with_timeout};

const LONG_DEADLINE: Duration = Duration::from_secs(3600);
const SHORT_DEADLINE: Duration = Duration::from_millis(300);

/// A reply's DATA frame with an empty header.
const REPLY: &[u8] = &[0x57, 0x01, 0x01, 0xA0];

#[tokio::test]
async fn respondent_rejects_one_way_transfers() {
    let server = Server::start().await;
    let respondent = server.listener.respondent("/s").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let stream = raw::open_uni(&raw.connection, &data_frame("/s", b"?")).await;
    assert_eq!(raw::stop_code(&stream).await, Some(9));
    let (_send, mut recv) = raw::send_bi(&raw.connection, &data_frame("/s", b"?")).await;
    let request = with_timeout(respondent.accept()).await.unwrap();
    let reply = with_timeout(request.reply(TransferMeta::default()))
        .await
        .unwrap();
    drop(reply.finish().unwrap());
    assert_eq!(with_timeout(recv.read_to_end(64)).await.unwrap(), REPLY);
}

/// A survey is a plain request, and its deadline is not sent. Unwanted replies are stopped with
/// CANCELED.
#[tokio::test]
async fn late_and_unwanted_replies_are_stopped() {
    let _clock = SteppedClock::start();
    let server = RawServer::start("/s");
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(surveyor.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let accept_request = async || {
        let (reply, mut request) = with_timeout(connection.accept_bi()).await.unwrap();
        let frame = with_timeout(request.read_to_end(1024)).await.unwrap();
        assert_eq!(frame, b"\x57\x01\x05\xA1\x00\x62\x2Fsload?");
        reply
    };

    let mut run = with_timeout(surveyor.survey(b"load?", SHORT_DEADLINE))
        .await
        .unwrap();
    let mut late = accept_request().await;
    assert!(with_timeout(run.next(64)).await.is_none());
    assert!(
        stays_pending(late.stopped()).await,
        "a late reply is still counted"
    );
    with_timeout(late.write_all(REPLY)).await.unwrap();
    assert_eq!(raw::stop_code(&late).await, Some(3));
    assert_eq!(run.late(), 1);

    let run = with_timeout(surveyor.survey(b"load?", LONG_DEADLINE))
        .await
        .unwrap();
    let unanswered = accept_request().await;
    drop(run);
    assert_eq!(raw::stop_code(&unanswered).await, Some(3));

    let run = with_timeout(surveyor.survey(b"load?", LONG_DEADLINE))
        .await
        .unwrap();
    let mut unread = accept_request().await;
    with_timeout(unread.write_all(REPLY)).await.unwrap();
    assert!(stays_pending(unread.stopped()).await);
    drop(run);
    assert_eq!(raw::stop_code(&unread).await, Some(3));

    let mut run = with_timeout(surveyor.survey(b"load?", LONG_DEADLINE))
        .await
        .unwrap();
    let mut half = accept_request().await;
    with_timeout(half.write_all(&[REPLY, b"ha"].concat()))
        .await
        .unwrap();
    assert!(stays_pending(run.next(64)).await);
    // `next` is cancel safe.
    with_timeout(half.write_all(b"lf")).await.unwrap();
    half.finish().unwrap();
    assert_eq!(with_timeout(run.next(64)).await.unwrap().unwrap(), b"half");
    assert!(with_timeout(run.next(64)).await.is_none());
    assert_eq!((run.late(), run.respondents()), (0, 1));
}

/// A request that cannot be sent before the deadline is not sent later.
#[tokio::test]
async fn respondent_without_stream_credit_blocks_no_other() {
    let _clock = SteppedClock::start();
    let full = Server::with_config(config_with_limits(|limits| {
        limits.max_concurrent_bidi_streams = 1
    }))
    .await;
    let free = Server::start().await;
    let full_respondent = full.listener.respondent("/s").unwrap();
    let free_respondent = free.listener.respondent("/s").unwrap();
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    for server in [&full, &free] {
        with_timeout(surveyor.connect(&server.url("/s")))
            .await
            .unwrap();
    }
    let first = with_timeout(surveyor.survey(b"1", LONG_DEADLINE))
        .await
        .unwrap();
    let unanswered = with_timeout(full_respondent.accept()).await.unwrap();
    let answered = with_timeout(free_respondent.accept()).await.unwrap();
    let mut second = with_timeout(surveyor.survey(b"2", SHORT_DEADLINE))
        .await
        .unwrap();
    let request = with_timeout(free_respondent.accept()).await.unwrap();
    let mut reply = with_timeout(request.reply(TransferMeta::default()))
        .await
        .unwrap();
    reply.write_all(b"here").await.unwrap();
    drop(reply.finish().unwrap());
    assert_eq!(
        with_timeout(second.next(64)).await.unwrap().unwrap(),
        b"here"
    );
    assert!(with_timeout(second.next(64)).await.is_none());
    assert_eq!((second.late(), second.respondents()), (0, 2));
    drop((first, unanswered, answered));
    assert!(
        stays_pending(full_respondent.accept()).await,
        "the expired request is not sent"
    );
    let _third = with_timeout(surveyor.survey(b"3", LONG_DEADLINE))
        .await
        .unwrap();
    let mut request = with_timeout(full_respondent.accept()).await.unwrap();
    assert_eq!(
        with_timeout(request.body().read_capped(8)).await.unwrap(),
        b"3"
    );
}

#[tokio::test]
async fn survey_continues_after_a_respondent_fails() {
    let failing = Server::start().await;
    let healthy = Server::start().await;
    let one = failing.listener.respondent("/s").unwrap();
    let other = healthy.listener.respondent("/s").unwrap();
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    for server in [&failing, &healthy] {
        with_timeout(surveyor.connect(&server.url("/s")))
            .await
            .unwrap();
    }
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    let (_unanswered, request) =
        tokio::join!(with_timeout(one.accept()), with_timeout(other.accept()));
    with_timeout(failing.runtime.clone().close_now()).await;
    let error = with_timeout(run.next(64)).await.unwrap().unwrap_err();
    assert!(matches!(error, weida::Error::Indeterminate), "{error}");
    let reply = with_timeout(request.unwrap().reply(TransferMeta::default())).await;
    drop(reply.unwrap().finish().unwrap());
    assert_eq!(with_timeout(run.next(64)).await.unwrap().unwrap(), b"");
    assert!(with_timeout(run.next(64)).await.is_none());
    // Invalid metadata is rejected before any request is sent.
    let meta = TransferMeta::default().with_topic("t".repeat(257));
    let error = with_timeout(surveyor.survey_with(meta, b"?", LONG_DEADLINE)).await;
    assert!(matches!(
        error.unwrap_err(),
        weida::Error::LimitExceeded(None)
    ));
    assert!(stays_pending(other.accept()).await);
    wait_until(|| surveyor.peer_count() == 1).await;
    // A deadline that overflows the clock never expires.
    let mut run = with_timeout(surveyor.survey(b"?", Duration::MAX))
        .await
        .unwrap();
    drop(with_timeout(other.accept()).await.unwrap());
    let error = with_timeout(run.next(64)).await.unwrap().unwrap_err();
    assert!(matches!(error, weida::Error::NoReply), "{error}");
    assert!(with_timeout(run.next(64)).await.is_none());
}
