//! What a survey writes and how it ends, seen by its respondents. `[wire 10, 11]`

use std::time::Duration;

use weida::{TransferMeta, Trust};

use crate::common::raw::{self, RawClient, RawServer};
use crate::common::{Server, client, eventually, soon, stays_pending};
use crate::{data, limited};

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(300);

/// DATA on a reply half: an empty header.
const REPLY: &[u8] = &[0x57, 0x01, 0x01, 0xA0];

#[tokio::test]
async fn wire_10_respondent_refuses_one_way_transfers() {
    let server = Server::start().await;
    let respondent = server.listener.respondent("/s").unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    let stream = raw::open_uni(&raw.connection, &data("/s", b"?")).await;
    assert_eq!(raw::stop_code(&stream).await, Some(9));
    let (_send, mut recv) = raw::send_bi(&raw.connection, &data("/s", b"?")).await;
    let request = soon(respondent.accept()).await.unwrap();
    let reply = soon(request.reply(TransferMeta::default())).await.unwrap();
    drop(reply.finish().unwrap());
    assert_eq!(soon(recv.read_to_end(64)).await.unwrap(), REPLY);
}

/// The question is a request and nothing more; the deadline stays at home. Each
/// way of not being wanted any more is a stop with CANCELED.
#[tokio::test]
async fn wire_11_survey_stops_late_and_unwanted_replies() {
    let server = RawServer::start("/s");
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    let (connected, connection) =
        tokio::join!(soon(surveyor.connect(&server.url)), server.greeted());
    connected.unwrap();
    let question = async || {
        let (reply, mut request) = soon(connection.accept_bi()).await.unwrap();
        let asked = soon(request.read_to_end(1024)).await.unwrap();
        assert_eq!(asked, b"\x57\x01\x05\xA1\x00\x62\x2Fsload?");
        reply
    };

    let mut run = soon(surveyor.survey(b"load?", SHORT)).await.unwrap();
    let mut late = question().await;
    assert!(soon(run.next(64)).await.is_none());
    assert!(
        stays_pending(late.stopped()).await,
        "a late reply is still counted"
    );
    soon(late.write_all(REPLY)).await.unwrap();
    assert_eq!(raw::stop_code(&late).await, Some(3));
    assert_eq!(run.late(), 1);

    let run = soon(surveyor.survey(b"load?", LONG)).await.unwrap();
    let unanswered = question().await;
    drop(run);
    assert_eq!(raw::stop_code(&unanswered).await, Some(3));

    let run = soon(surveyor.survey(b"load?", LONG)).await.unwrap();
    let mut unread = question().await;
    soon(unread.write_all(REPLY)).await.unwrap();
    assert!(stays_pending(unread.stopped()).await);
    drop(run);
    assert_eq!(raw::stop_code(&unread).await, Some(3));

    let mut run = soon(surveyor.survey(b"load?", LONG)).await.unwrap();
    let mut half = question().await;
    soon(half.write_all(&[REPLY, b"ha"].concat()))
        .await
        .unwrap();
    assert!(stays_pending(run.next(64)).await);
    // The wait was dropped, what it had read was not.
    soon(half.write_all(b"lf")).await.unwrap();
    half.finish().unwrap();
    assert_eq!(soon(run.next(64)).await.unwrap().unwrap(), b"half");
    assert!(soon(run.next(64)).await.is_none());
    assert_eq!((run.late(), run.respondents()), (0, 1));
}

/// One respondent without room holds up nobody, and whom the question did not
/// reach by the deadline is not asked after it.
#[tokio::test]
async fn weida_12_survey_waits_for_no_budget() {
    let full = Server::with(limited(|limits| limits.max_concurrent_bidi_streams = 1)).await;
    let free = Server::start().await;
    let (at_full, at_free) = (
        full.listener.respondent("/s").unwrap(),
        free.listener.respondent("/s").unwrap(),
    );
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    for server in [&full, &free] {
        soon(surveyor.connect(&server.url("/s"))).await.unwrap();
    }
    let first = soon(surveyor.survey(b"1", LONG)).await.unwrap();
    let held = soon(at_full.accept()).await.unwrap();
    let answered = soon(at_free.accept()).await.unwrap();
    let mut second = soon(surveyor.survey(b"2", SHORT)).await.unwrap();
    let request = soon(at_free.accept()).await.unwrap();
    let mut reply = soon(request.reply(TransferMeta::default())).await.unwrap();
    reply.write_all(b"here").await.unwrap();
    drop(reply.finish().unwrap());
    assert_eq!(soon(second.next(64)).await.unwrap().unwrap(), b"here");
    assert!(soon(second.next(64)).await.is_none());
    assert_eq!((second.late(), second.respondents()), (0, 2));
    drop((first, held, answered));
    assert!(
        stays_pending(at_full.accept()).await,
        "the expired request is not sent"
    );
    let _third = soon(surveyor.survey(b"3", LONG)).await.unwrap();
    let mut request = soon(at_full.accept()).await.unwrap();
    assert_eq!(soon(request.body().read_capped(8)).await.unwrap(), b"3");
}

/// A respondent that dies is one error, and the others go on.
#[tokio::test]
async fn weida_12_survey_outlives_a_respondent() {
    let (dying, living) = (Server::start().await, Server::start().await);
    let (one, other) = (
        dying.listener.respondent("/s").unwrap(),
        living.listener.respondent("/s").unwrap(),
    );
    let runtime = client();
    let surveyor = runtime.surveyor(Trust::by_address());
    for server in [&dying, &living] {
        soon(surveyor.connect(&server.url("/s"))).await.unwrap();
    }
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    let (_gone, request) = tokio::join!(soon(one.accept()), soon(other.accept()));
    soon(dying.runtime.clone().shutdown()).await;
    let error = soon(run.next(64)).await.unwrap().unwrap_err();
    assert!(matches!(error, weida::Error::Indeterminate), "{error}");
    let reply = soon(request.unwrap().reply(TransferMeta::default())).await;
    drop(reply.unwrap().finish().unwrap());
    assert_eq!(soon(run.next(64)).await.unwrap().unwrap(), b"");
    assert!(soon(run.next(64)).await.is_none());
    // Metadata that cannot travel is refused before anybody is asked.
    let meta = TransferMeta::default().with_topic("t".repeat(257));
    let error = soon(surveyor.survey_with(meta, b"?", LONG)).await;
    assert!(matches!(
        error.unwrap_err(),
        weida::Error::LimitExceeded(None)
    ));
    assert!(stays_pending(other.accept()).await);
    eventually(|| surveyor.peer_count() == 1).await;
    // No deadline the clock can tell is none.
    let mut run = soon(surveyor.survey(b"?", Duration::MAX)).await.unwrap();
    drop(soon(other.accept()).await.unwrap());
    let error = soon(run.next(64)).await.unwrap().unwrap_err();
    assert!(matches!(error, weida::Error::NoReply), "{error}");
    assert!(soon(run.next(64)).await.is_none());
}
