//! Programs that end while they wait for answers, or while their peer is gone.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida::{Acknowledgement, ConsumerOptions, RuntimeConfig, SimLink, TransferMeta, Trust};

use super::fixture::{Fixture, with_timeout};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_its_own_replies_and_confirmations() {
    const REPLY_BYTES: usize = 3 << 20;

    let fixture = Fixture::start(1).await;
    let line = SimLink::default().with_latency(Duration::from_millis(20));
    fixture.net.set_link(line);
    let replier = fixture.listener().replier("/ask").unwrap();
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client();
    let requester = runtime.requester(Trust::by_address());
    requester.connect(&fixture.url("/ask")).await.unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/push")).await.unwrap();

    let serve = async {
        let request = replier.accept().await.unwrap();
        let message = puller.recv_message(1).await.unwrap();
        sleep(2 * SECOND).await;
        message.ack_pipelined();
        sleep(SECOND).await;
        request.respond(vec![0; REPLY_BYTES]).await.unwrap();
    };
    let ask = async { requester.request("?").await?.collect(REPLY_BYTES).await };
    let confirm = pusher.send_confirmed(TransferMeta::default(), b"!");
    let end = async {
        sleep(SECOND).await;
        runtime.shutdown().await;
    };
    let all = Box::pin(async { tokio::join!(serve, ask, confirm, end) });
    let (_, reply, confirmed, ()) = with_timeout(all).await;
    assert_eq!(reply.unwrap().len(), REPLY_BYTES);
    confirmed.unwrap();
}

#[tokio::test(start_paused = true)]
async fn report_that_its_reader_has_stopped_is_not_undelivered() {
    let fixture = Fixture::start(1).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&fixture.url("/push")).await.unwrap();
    let level = Acknowledgement::Accepted.into();
    let meta = TransferMeta::default().with_report([level]);
    let mut transfer = pusher.open(meta).await.unwrap();
    let mut cursors = transfer.cursors().unwrap();
    transfer.write_all(b"1").await.unwrap();
    drop(transfer.finish().unwrap());

    let mut reporter = puller.recv().await.unwrap().reporter().unwrap();
    reporter.report(level, 1).await.unwrap();
    with_timeout(cursors.changed()).await.unwrap();
    // The stop and the FIN cross on the line.
    let line = SimLink::default().with_latency(Duration::from_millis(20));
    fixture.net.set_link(line);
    drop(cursors);
    sleep(Duration::from_millis(10)).await;
    reporter.finish().await.unwrap();
    let drained = fixture.runtime().clone().drain(SECOND).await;
    assert_eq!(drained.outstanding, 0);
}

#[tokio::test(start_paused = true)]
async fn consumer_closes_within_linger_if_its_queue_is_gone() {
    let fixture = Fixture::start(1).await;
    let _queue = fixture.listener().acceptor("/jobs").unwrap();
    let (runtime, address) = fixture.client();
    let consumer = runtime.queue_consumer(Trust::by_address(), ConsumerOptions::default());
    consumer.connect(&fixture.url("/jobs")).await.unwrap();
    fixture.partition(address);
    let start = Instant::now();
    consumer.close().await;
    assert!(start.elapsed() < RuntimeConfig::default().linger + SECOND);
}
