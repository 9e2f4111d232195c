//! Interoperability of cursor reports. See `docs/internals/wire-protocol.md#cursors`.

use super::*;

const ACCEPTED: u64 = 2;
const PROCESSED: u64 = 5;
const APPLICATION_LEVEL: u64 = 70;

fn client_level(level: u64) -> client::CursorLevel {
    client::CursorLevel::from_wire(level).unwrap()
}

fn server_level(level: u64) -> server::CursorLevel {
    server::CursorLevel::from_wire(level).unwrap()
}

fn with_report(levels: &[u64]) -> client::TransferMeta {
    client::TransferMeta::default().with_report(levels.iter().map(|level| client_level(*level)))
}

/// Waits for a report to end and returns its final levels and offsets.
async fn final_offsets(cursors: &mut client::Cursors) -> Vec<(u64, u64)> {
    with_timeout("the end of the report", async {
        while cursors.changed().await.is_some() {}
    })
    .await;
    let set = cursors.snapshot();
    set.iter()
        .map(|(level, index)| (level.to_wire(), index))
        .collect()
}

async fn push_pull(server: &Server, client: &client::Runtime) -> (client::Pusher, server::Puller) {
    let puller = server.listener.puller("/jobs").unwrap();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    (pusher, puller)
}

async fn push(pusher: &client::Pusher, meta: client::TransferMeta, body: &[u8]) -> client::Cursors {
    let mut transfer = with_timeout("open", pusher.open(meta)).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    assert!(transfer.cursors().is_none());
    transfer.write_all(body).await.unwrap();
    drop(transfer.finish().unwrap());
    cursors
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_reports_acceptance_of_a_push() {
    let server = Server::start().await;
    let client = client_runtime();
    let (pusher, puller) = push_pull(&server, &client).await;
    for (index, len) in [0, 7, 300_000].into_iter().enumerate() {
        let body = test_payload(len);
        let meta = with_report(&[APPLICATION_LEVEL, ACCEPTED])
            .with_report_mode(client::ReportMode::FinalOnly);
        let receiving = async {
            let incoming = with_timeout("the push", puller.recv()).await.unwrap();
            let meta = incoming.meta();
            assert_eq!(
                meta.report,
                [server_level(ACCEPTED), server_level(APPLICATION_LEVEL)]
            );
            assert_eq!(meta.report_mode, server::ReportMode::FinalOnly);
            assert_eq!(meta.report_id, Some(index as u64 + 1));
            let mut reporter = incoming.reporter().unwrap();
            assert_eq!(
                reporter.levels(),
                [server_level(ACCEPTED), server_level(APPLICATION_LEVEL)]
            );
            assert_eq!(reporter.mode(), server::ReportMode::FinalOnly);
            let body = with_timeout("the body", incoming.collect(1 << 20))
                .await
                .unwrap();
            for part in [0, body.len() / 2, body.len()] {
                with_timeout(
                    "a report",
                    reporter.report(server_level(ACCEPTED), part as u64),
                )
                .await
                .unwrap();
            }
            with_timeout("the end", reporter.finish()).await.unwrap();
        };
        let (mut cursors, ()) = tokio::join!(push(&pusher, meta, &body), receiving);
        let offsets = final_offsets(&mut cursors).await;
        assert_eq!(offsets, [(ACCEPTED, len as u64)]);
        assert_eq!(cursors.offset(client_level(ACCEPTED)), Some(len as u64));
        assert_eq!(cursors.offset(client_level(APPLICATION_LEVEL)), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_levels_progress_monotonically() {
    let server = Server::start().await;
    let client = client_runtime();
    let (pusher, puller) = push_pull(&server, &client).await;
    let levels: Vec<u64> = (0..=5).chain(100..110).collect();
    let receiving = async {
        let incoming = with_timeout("the push", puller.recv()).await.unwrap();
        let mut reporter = incoming
            .reporter()
            .unwrap()
            .with_granularity(1, Duration::ZERO);
        for offset in [1, 5, 3, 40] {
            for (index, level) in levels.iter().enumerate() {
                let offset = offset + index as u64;
                with_timeout("a report", reporter.report(server_level(*level), offset))
                    .await
                    .unwrap();
            }
        }
        with_timeout("the end", reporter.finish()).await.unwrap();
    };
    let (mut cursors, ()) = tokio::join!(push(&pusher, with_report(&levels), b"x"), receiving);
    let mut before = Vec::new();
    while let Some(set) = with_timeout("a change", cursors.changed()).await {
        let now: Vec<_> = set.iter().collect();
        for (level, offset) in &before {
            assert!(
                set.offset(*level) >= Some(*offset),
                "the offset of {level:?} decreased"
            );
        }
        before = now;
    }
    let expected: Vec<_> = levels
        .iter()
        .zip(40..)
        .map(|(l, index)| (*l, index))
        .collect();
    assert_eq!(final_offsets(&mut cursors).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_or_abandoned_report_is_not_an_error() {
    let server = Server::start().await;
    let client = client_runtime();
    let (pusher, puller) = push_pull(&server, &client).await;
    // The sender drops its handle.
    drop(push(&pusher, with_report(&[ACCEPTED]), b"one").await);
    let incoming = with_timeout("the push", puller.recv()).await.unwrap();
    let mut reporter = incoming
        .reporter()
        .unwrap()
        .with_granularity(1, Duration::ZERO);
    for offset in 1..20 {
        with_timeout("a report", reporter.report(server_level(ACCEPTED), offset))
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    with_timeout("the end", reporter.finish()).await.unwrap();
    drop(incoming);
    // The receiver never reports.
    let mut cursors = push(&pusher, with_report(&[ACCEPTED]), b"two").await;
    let incoming = with_timeout("the push", puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout("the body", incoming.collect(9)).await.unwrap(),
        b"two"
    );
    assert!(cursors.snapshot().is_empty());
    with_timeout("shutdown", server.runtime.shutdown()).await;
    assert_eq!(final_offsets(&mut cursors).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_and_reply_are_reported() {
    let server = Server::start().await;
    let client = client_runtime();
    let replier = server.listener.replier("/ask").unwrap();
    let requester = client.requester(client::Trust::by_address());
    with_timeout("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let replying = async {
        let mut request = with_timeout("the request", replier.accept()).await.unwrap();
        let mut reporter = request.body().reporter().unwrap();
        let body = with_timeout("the body", request.body().read_capped(64))
            .await
            .unwrap();
        let len = body.len() as u64;
        with_timeout("a report", reporter.report(server_level(ACCEPTED), len))
            .await
            .unwrap();
        with_timeout("the end", reporter.finish()).await.unwrap();
        let meta = server::TransferMeta::default().with_report([server_level(PROCESSED)]);
        let mut reply = with_timeout("the reply", request.reply(meta))
            .await
            .unwrap();
        let mut cursors = reply.cursors().unwrap();
        reply.write_all(b"answer").await.unwrap();
        drop(reply.finish().unwrap());
        with_timeout("the report", async {
            while cursors.changed().await.is_some() {}
        })
        .await;
        cursors.offset(server_level(PROCESSED))
    };
    let requesting = async {
        let (mut request, reply) = requester.open(with_report(&[ACCEPTED])).await.unwrap();
        let mut cursors = request.cursors().unwrap();
        request.write_all(b"question").await.unwrap();
        drop(request.finish().unwrap());
        let response = with_timeout("the answer", reply.recv()).await.unwrap();
        let mut reporter = response.reporter().unwrap();
        let response = with_timeout("the body", response.collect(64))
            .await
            .unwrap();
        let len = response.len() as u64;
        with_timeout("a report", reporter.report(client_level(PROCESSED), len))
            .await
            .unwrap();
        with_timeout("the end", reporter.finish()).await.unwrap();
        final_offsets(&mut cursors).await
    };
    let (reply_offset, request_offsets) = tokio::join!(replying, requesting);
    assert_eq!(request_offsets, [(ACCEPTED, 8)]);
    assert_eq!(reply_offset, Some(6));
}
