//! The back channel between two implementations. `[wire 14]`

use super::*;

const ACCEPTED: u64 = 2;
const PROCESSED: u64 = 5;
const STAGE: u64 = 70;

fn ordered(level: u64) -> client::CursorLevel {
    client::CursorLevel::from_wire(level).unwrap()
}

fn reported(level: u64) -> server::CursorLevel {
    server::CursorLevel::from_wire(level).unwrap()
}

fn order(levels: &[u64]) -> client::TransferMeta {
    client::TransferMeta::default().with_report(levels.iter().map(|level| ordered(*level)))
}

/// What a report says until it ends.
async fn last_word(cursors: &mut client::Cursors) -> Vec<(u64, u64)> {
    soon("the end of the report", async {
        while cursors.changed().await.is_some() {}
    })
    .await;
    let set = cursors.snapshot();
    set.iter()
        .map(|(level, at)| (level.to_wire(), at))
        .collect()
}

async fn pair(server: &Server, client: &client::Runtime) -> (client::Pusher, server::Puller) {
    let puller = server.listener.puller("/jobs").unwrap();
    let pusher = client.pusher(client::Trust::by_address());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    (pusher, puller)
}

async fn push(pusher: &client::Pusher, meta: client::TransferMeta, body: &[u8]) -> client::Cursors {
    let mut transfer = soon("open", pusher.open(meta)).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    assert!(transfer.cursors().is_none());
    transfer.write_all(body).await.unwrap();
    drop(transfer.finish().unwrap());
    cursors
}

/// A pushed message is accepted by the application that took it, with one record at the end.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_is_accepted_by_the_application() {
    let server = Server::start().await;
    let client = dialler();
    let (pusher, puller) = pair(&server, &client).await;
    for (at, len) in [0, 7, 300_000].into_iter().enumerate() {
        let body = pattern(len);
        let meta = order(&[STAGE, ACCEPTED]).with_report_mode(client::ReportMode::FinalOnly);
        let taking = async {
            let arrived = soon("the push", puller.recv()).await.unwrap();
            let meta = arrived.meta();
            assert_eq!(meta.report, [reported(ACCEPTED), reported(STAGE)]);
            assert_eq!(meta.report_mode, server::ReportMode::FinalOnly);
            assert_eq!(meta.report_id, Some(at as u64 + 1));
            let mut reporter = arrived.reporter().unwrap();
            assert_eq!(reporter.levels(), [reported(ACCEPTED), reported(STAGE)]);
            assert_eq!(reporter.mode(), server::ReportMode::FinalOnly);
            let body = soon("the body", arrived.collect(1 << 20)).await.unwrap();
            for part in [0, body.len() / 2, body.len()] {
                soon("a report", reporter.report(reported(ACCEPTED), part as u64))
                    .await
                    .unwrap();
            }
            soon("the end", reporter.finish()).await.unwrap();
        };
        let (mut cursors, ()) = tokio::join!(push(&pusher, meta, &body), taking);
        let said = last_word(&mut cursors).await;
        assert_eq!(said, [(ACCEPTED, len as u64)]);
        assert_eq!(cursors.offset(ordered(ACCEPTED)), Some(len as u64));
        assert_eq!(cursors.offset(ordered(STAGE)), None);
    }
}

/// Progress moves forward only, sixteen levels fit, and the last word of each arrives.
#[tokio::test(flavor = "multi_thread")]
async fn progress_of_sixteen_levels_ends_with_the_last_word_of_each() {
    let server = Server::start().await;
    let client = dialler();
    let (pusher, puller) = pair(&server, &client).await;
    let levels: Vec<u64> = (0..=5).chain(100..110).collect();
    let taking = async {
        let arrived = soon("the push", puller.recv()).await.unwrap();
        let mut reporter = arrived
            .reporter()
            .unwrap()
            .with_granularity(1, Duration::ZERO);
        for offset in [1, 5, 3, 40] {
            for (at, level) in levels.iter().enumerate() {
                let offset = offset + at as u64;
                soon("a report", reporter.report(reported(*level), offset))
                    .await
                    .unwrap();
            }
        }
        soon("the end", reporter.finish()).await.unwrap();
    };
    let (mut cursors, ()) = tokio::join!(push(&pusher, order(&levels), b"x"), taking);
    let mut before = Vec::new();
    while let Some(set) = soon("a change", cursors.changed()).await {
        let now: Vec<_> = set.iter().collect();
        for (level, offset) in &before {
            assert!(
                set.offset(*level) >= Some(*offset),
                "the offset of {level:?} decreased"
            );
        }
        before = now;
    }
    let expected: Vec<_> = levels.iter().zip(40..).map(|(l, at)| (*l, at)).collect();
    assert_eq!(last_word(&mut cursors).await, expected);
}

/// Who ignores an order, gives a report up, or has it given up, fails nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_report_that_does_not_come_fails_nothing() {
    let server = Server::start().await;
    let client = dialler();
    let (pusher, puller) = pair(&server, &client).await;
    // Given up by who ordered it, before and while it is reported.
    drop(push(&pusher, order(&[ACCEPTED]), b"one").await);
    let arrived = soon("the push", puller.recv()).await.unwrap();
    let mut reporter = arrived
        .reporter()
        .unwrap()
        .with_granularity(1, Duration::ZERO);
    for offset in 1..20 {
        soon("a report", reporter.report(reported(ACCEPTED), offset))
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    soon("the end", reporter.finish()).await.unwrap();
    drop(arrived);
    // Ignored, until the connection is gone.
    let mut cursors = push(&pusher, order(&[ACCEPTED]), b"two").await;
    let arrived = soon("the push", puller.recv()).await.unwrap();
    assert_eq!(soon("the body", arrived.collect(9)).await.unwrap(), b"two");
    assert!(cursors.snapshot().is_empty());
    soon("shutdown", server.runtime.shutdown()).await;
    assert_eq!(last_word(&mut cursors).await, []);
}

/// Each half of an exchange is reported by who receives it.
#[tokio::test(flavor = "multi_thread")]
async fn both_halves_of_an_exchange_are_reported() {
    let server = Server::start().await;
    let client = dialler();
    let replier = server.listener.replier("/ask").unwrap();
    let requester = client.requester(client::Trust::by_address());
    soon("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let answering = async {
        let mut request = soon("the request", replier.accept()).await.unwrap();
        let mut reporter = request.body().reporter().unwrap();
        let body = soon("the body", request.body().read_capped(64))
            .await
            .unwrap();
        let taken = body.len() as u64;
        soon("a report", reporter.report(reported(ACCEPTED), taken))
            .await
            .unwrap();
        soon("the end", reporter.finish()).await.unwrap();
        let meta = server::TransferMeta::default().with_report([reported(PROCESSED)]);
        let mut reply = soon("the reply", request.reply(meta)).await.unwrap();
        let mut cursors = reply.cursors().unwrap();
        reply.write_all(b"answer").await.unwrap();
        drop(reply.finish().unwrap());
        soon("the report", async {
            while cursors.changed().await.is_some() {}
        })
        .await;
        cursors.offset(reported(PROCESSED))
    };
    let asking = async {
        let (mut request, reply) = requester.open(order(&[ACCEPTED])).await.unwrap();
        let mut cursors = request.cursors().unwrap();
        request.write_all(b"question").await.unwrap();
        drop(request.finish().unwrap());
        let answer = soon("the answer", reply.recv()).await.unwrap();
        let mut reporter = answer.reporter().unwrap();
        let answer = soon("the body", answer.collect(64)).await.unwrap();
        let taken = answer.len() as u64;
        soon("a report", reporter.report(ordered(PROCESSED), taken))
            .await
            .unwrap();
        soon("the end", reporter.finish()).await.unwrap();
        last_word(&mut cursors).await
    };
    let (of_reply, of_request) = tokio::join!(answering, asking);
    assert_eq!(of_request, [(ACCEPTED, 8)]);
    assert_eq!(of_reply, Some(6));
}
