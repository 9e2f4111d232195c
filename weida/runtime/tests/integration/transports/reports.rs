//! Tests of cursor reports (`docs/internals/wire-protocol.md#cursors`) on every transport.
//!
//! On a Unix socket, the server can send a report only on a parked connection: an idle socket that
//! the client has opened in advance for streams from the server.

use tokio::task::JoinSet;
use weida::{Acknowledgement, CursorLevel, Limits, ReportMode, RuntimeConfig, TransferMeta};

use crate::common::{client, test_config, with_timeout};
use crate::transports::fixture::{Fixture, Transport, trust};

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// More messages than the client has parked connections.
const MESSAGES: usize = 50;

fn with_report() -> TransferMeta {
    TransferMeta::default()
        .with_report([ACCEPTED])
        .with_report_mode(ReportMode::FinalOnly)
}

#[tokio::test]
async fn push_is_reported_over_quic() {
    assert_push_is_reported(Transport::Quic).await;
}

#[tokio::test]
async fn push_is_reported_in_process() {
    assert_push_is_reported(Transport::Inproc).await;
}

#[tokio::test]
async fn push_is_reported_over_a_socket() {
    assert_push_is_reported(Transport::Unix).await;
}

async fn assert_push_is_reported(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let puller = fixture.listener.puller("/x").unwrap();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let mut reporting = JoinSet::new();
    let receiving = async {
        for _ in 0..MESSAGES {
            let incoming = with_timeout(puller.recv()).await.unwrap();
            reporting.spawn(async move {
                let mut reporter = incoming.reporter().unwrap();
                let body = with_timeout(incoming.collect(1 << 10)).await.unwrap();
                reporter.report(ACCEPTED, body.len() as u64).await.unwrap();
                with_timeout(reporter.finish()).await.unwrap();
            });
        }
    };
    let pushing = async {
        let mut handles = Vec::new();
        for index in 0..MESSAGES {
            let mut transfer = with_timeout(pusher.open(with_report())).await.unwrap();
            handles.push(transfer.cursors().unwrap());
            transfer.write_all(&vec![7; index]).await.unwrap();
            drop(transfer.finish().unwrap());
        }
        handles
    };
    let ((), handles) = tokio::join!(receiving, pushing);
    for (index, mut cursors) in handles.into_iter().enumerate() {
        let report = with_timeout(cursors.changed()).await.unwrap();
        assert_eq!(report.offset(ACCEPTED), Some(index as u64));
        assert_eq!(with_timeout(cursors.changed()).await, None);
    }
}

#[tokio::test]
async fn request_and_reply_are_reported_in_process() {
    assert_request_and_reply_are_reported(Transport::Inproc).await;
}

#[tokio::test]
async fn request_and_reply_are_reported_over_a_socket() {
    assert_request_and_reply_are_reported(Transport::Unix).await;
}

async fn assert_request_and_reply_are_reported(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let replier = fixture.listener.replier("/x").unwrap();
    let requester = runtime.requester(trust());
    with_timeout(requester.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let replying = async {
        let mut request = with_timeout(replier.accept()).await.unwrap();
        let mut reporter = request.body().reporter().unwrap();
        drop(with_timeout(request.body().read_capped(64)).await.unwrap());
        reporter.report(ACCEPTED, 8).await.unwrap();
        with_timeout(reporter.finish()).await.unwrap();
        let mut reply = with_timeout(request.reply(with_report())).await.unwrap();
        let mut cursors = reply.cursors().unwrap();
        reply.write_all(b"answer").await.unwrap();
        drop(reply.finish().unwrap());
        with_timeout(cursors.changed())
            .await
            .unwrap()
            .offset(ACCEPTED)
    };
    let requesting = async {
        let (mut request, reply) = with_timeout(requester.open(with_report())).await.unwrap();
        let mut cursors = request.cursors().unwrap();
        request.write_all(b"question").await.unwrap();
        drop(request.finish().unwrap());
        let reply = with_timeout(reply.recv()).await.unwrap();
        let mut reporter = reply.reporter().unwrap();
        drop(with_timeout(reply.collect(64)).await.unwrap());
        reporter.report(ACCEPTED, 6).await.unwrap();
        with_timeout(reporter.finish()).await.unwrap();
        with_timeout(cursors.changed())
            .await
            .unwrap()
            .offset(ACCEPTED)
    };
    let (reply_offset, request_offset) = tokio::join!(replying, requesting);
    assert_eq!((reply_offset, request_offset), (Some(6), Some(8)));
}

/// The transfer itself still succeeds.
#[tokio::test]
async fn client_without_parked_connections_gets_no_report() {
    let fixture = Fixture::start(Transport::Unix).await;
    let config = RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 0,
            ..Limits::default()
        },
        ..test_config()
    };
    let runtime = weida::Runtime::new(config).unwrap();
    let puller = fixture.listener.puller("/x").unwrap();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let mut transfer = with_timeout(pusher.open(with_report())).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    transfer.write_all(b"body").await.unwrap();
    with_timeout(transfer.finish().unwrap().delivered())
        .await
        .unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let mut reporter = incoming.reporter().unwrap();
    assert_eq!(with_timeout(incoming.collect(64)).await.unwrap(), b"body");
    reporter.report(ACCEPTED, 4).await.unwrap();
    with_timeout(reporter.finish()).await.unwrap();
    assert!(cursors.snapshot().is_empty());
}
