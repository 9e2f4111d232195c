//! Tests that a sender can distinguish a rejection from a shutdown.

use weida::{Error, StopReason, TransferMeta, Trust, codes};

use crate::common::raw::RawServer;
use crate::common::{client, raw, with_timeout};

/// Both codes map to `Error::Rejected`. Only the stop reason shows that a retry may succeed.
const REASONS: [(u64, StopReason); 2] = [
    (codes::REJECTED, StopReason::Rejected),
    (codes::SHUTDOWN, StopReason::ShuttingDown),
];

#[tokio::test]
async fn stop_reason_distinguishes_shutdown_for_transfers() {
    let server = RawServer::start("/x");
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(pusher.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    for (code, reason) in REASONS {
        let mut written = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let mut recv_stream = with_timeout(connection.accept_uni()).await.unwrap();
        recv_stream.stop(raw::code(code)).unwrap();
        assert_eq!(written.stop_reason(), None, "nothing failed yet");
        let error = with_timeout(async {
            loop {
                match written.write_all(b"more").await {
                    Ok(()) => tokio::task::yield_now().await,
                    Err(error) => break error,
                }
            }
        })
        .await;
        assert!(matches!(error, Error::Rejected), "{error}");
        assert_eq!(written.stop_reason(), Some(reason));

        let finished = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let mut recv_stream = with_timeout(connection.accept_uni()).await.unwrap();
        recv_stream.stop(raw::code(code)).unwrap();
        let failure = with_timeout(finished.finish().unwrap().settled())
            .await
            .unwrap_err();
        assert_eq!(failure.stop_reason(), Some(reason));
        assert_eq!(failure.is_shutdown(), code == codes::SHUTDOWN);
        assert!(matches!(Error::from(failure), Error::Rejected));
    }
}

#[tokio::test]
async fn stop_reason_distinguishes_shutdown_for_requests() {
    let server = RawServer::start("/x");
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(requester.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();

    let (_request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let (mut reply_stream, mut recv_stream) = with_timeout(connection.accept_bi()).await.unwrap();
    recv_stream.stop(raw::code(codes::SHUTDOWN)).unwrap();
    reply_stream.reset(raw::code(codes::SHUTDOWN)).unwrap();
    let failure = with_timeout(reply.recv_detailed()).await.unwrap_err();
    assert!(failure.is_shutdown() && failure.error().is_definite_failure());
    assert!(failure.to_string().contains("shutting down"));
    assert!(matches!(failure.into_error(), Error::Rejected));

    // `recv` returns the plain error, as it does in alpha.11.
    let (_request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let (mut reply_stream, _recv_stream) = with_timeout(connection.accept_bi()).await.unwrap();
    reply_stream.reset(raw::code(codes::SHUTDOWN)).unwrap();
    assert!(matches!(
        with_timeout(reply.recv()).await,
        Err(Error::Rejected)
    ));

    // An ERROR frame has no stop reason, and a reset with CANCELED is a cancellation.
    let (_request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let (mut reply_stream, _recv_stream) = with_timeout(connection.accept_bi()).await.unwrap();
    reply_stream
        .write_all(b"\x57\x02\x03\xA1\x00\x02")
        .await
        .unwrap();
    reply_stream.finish().unwrap();
    let failure = with_timeout(reply.recv_detailed()).await.unwrap_err();
    assert!(!failure.is_shutdown() && failure.stop_reason().is_none());
    assert!(matches!(failure.into_error(), Error::Rejected));
    let (_request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let (mut reply_stream, _recv_stream) = with_timeout(connection.accept_bi()).await.unwrap();
    reply_stream.reset(raw::code(codes::CANCELED)).unwrap();
    let failure = with_timeout(reply.recv_detailed()).await.unwrap_err();
    assert_eq!(failure.stop_reason(), Some(StopReason::Canceled));
    assert!(matches!(failure.into_error(), Error::Canceled));
}
