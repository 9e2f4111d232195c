//! Kills the broker and the gateway while numbered messages flow from a queue to a weida peer, from
//! a weida peer to a queue, and from an AMQP 1.0 client to a queue.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio::time::timeout;
use weida::{Runtime, RuntimeConfig};
use weida_compat_tests::report;
use weida_testkit::{Ready, TIMEOUT, eventually, is_long};

use super::{Client, Harness, proton};
use crate::scenario::killed::{push_accepted, pusher};

/// The maximum number of unacknowledged messages of the weida pusher and of the AMQP 1.0 client.
const WINDOW: usize = 32;
/// A route's default prefetch.
const PREFETCH: usize = 128;
/// A rate limit, so that no flow finishes its share before the others have started.
const RATE_LIMIT: &str = "rate_limit = { per_second = 400, burst = 32 }";

/// Pushes each number until it is accepted, and moves to the next gateway after a kill.
async fn push_all(numbers: Range<usize>, mut gateway_url: watch::Receiver<String>) {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let mut remaining: BTreeSet<usize> = numbers.collect();
    while !remaining.is_empty() {
        let url = gateway_url.borrow_and_update().clone();
        let work = async {
            let pusher = pusher(&runtime, &url).await.unwrap();
            let push = async |number| push_accepted(&pusher, number).await.then_some(number);
            let mut pushes = stream::iter(remaining.clone())
                .map(push)
                .buffer_unordered(WINDOW);
            while let Some(Some(number)) = pushes.next().await {
                remaining.remove(&number);
            }
        };
        tokio::select! {
            () = work => {}
            moved = gateway_url.changed() => moved.unwrap(),
        }
    }
}

/// Checks that every number is in the queue and persistent, and returns the number of duplicates.
async fn count_duplicates(client: &Client, queue: &str, messages: usize) -> usize {
    let total = client.ready(queue).await as usize;
    let mut missing: BTreeSet<usize> = (0..messages).collect();
    for message in client.take_many(queue, total).await {
        assert_eq!(*message.properties.delivery_mode(), Some(2));
        missing.remove(&std::str::from_utf8(&message.data).unwrap().parse().unwrap());
    }
    assert!(missing.is_empty(), "{queue} lacks {missing:?}");
    total - messages
}

/// No message is missing. Duplicates are bounded by the messages in flight at each kill, and by the
/// acknowledgements that the broker lost. Each kill happens while all three flows are active.
#[tokio::test(flavor = "multi_thread")]
async fn broker_and_gateway_kills_lose_nothing() {
    let (messages, kills, crashes) = if is_long() {
        (10_000, 5, 3)
    } else {
        (1500, 2, 1)
    };
    let mut harness = Harness::start().await;
    let mut gateway = harness.gateway(RATE_LIMIT).await;
    let (moved, gateway_url) = watch::channel(gateway.weida.clone());
    harness.rabbit.sync_declarations().await;
    let failures = kills + crashes;
    let mut lost_acks = 0;
    for failure in 1..=failures {
        let numbers = (failure - 1) * messages / failures..failure * messages / failures;
        let mut thresholds = Vec::new();
        for route in ["in", "down", "up"] {
            let series = format!(r#"weida_gateway_route_delivered_total{{route="{route}"}}"#);
            thresholds.push((gateway.metric(&series).await.unwrap() + 50.0, series));
        }
        let client = harness.rabbit.client().await;
        let uploads = proton("insist", harness.port, "up", numbers.end)
            .arg(numbers.start.to_string())
            .ready(Ready::Line("begun".to_owned()));
        let uploads = uploads.spawn().await.unwrap();
        let kill = async {
            client.put_range("in", numbers.clone()).await;
            for (threshold, series) in &thresholds {
                gateway.wait_for_metric(series, *threshold).await;
            }
            // Broker crashes alternate with gateway kills.
            if failure % 2 == 0 && failure / 2 <= crashes {
                harness.rabbit.kill_and_restart().await;
                // The broker persists acknowledgements lazily, so it may redeliver acknowledged
                // messages.
                lost_acks += harness.peer.distinct();
            } else {
                gateway.process.kill().unwrap();
                gateway = harness.gateway(RATE_LIMIT).await;
                moved.send(gateway.weida.clone()).unwrap();
            }
        };
        let both = async { tokio::join!(push_all(numbers.clone(), gateway_url.clone()), kill) };
        timeout(TIMEOUT * 8, Box::pin(both)).await.unwrap();
        let sent = uploads.wait_for_line("done", TIMEOUT).await;
        assert!(sent.is_some(), "{:?}", uploads.stderr());
        let has_all = || harness.peer.distinct() == numbers.end;
        assert!(
            eventually(has_all, TIMEOUT).await,
            "{}",
            harness.peer.distinct()
        );
    }
    let client = harness.rabbit.client().await;
    assert!(client.is_settled("in").await);
    gateway.process.stop(TIMEOUT).await.unwrap();
    assert!(client.is_settled("in").await, "no message was requeued");

    let read = harness.peer.order().len() - messages;
    let pushed = count_duplicates(&client, "down", messages).await;
    let sent = count_duplicates(&client, "up", messages).await;
    let summary = format!(
        "{messages} each: none missing; duplicates: {read} from a queue, {pushed} from weida, \
         {sent} from the 1.0 client"
    );
    assert!(read <= failures * PREFETCH + lost_acks, "{summary}");
    assert!(pushed.max(sent) <= failures * WINDOW, "{summary}");
    let title = format!(
        "AMQP: numbered messages on three routes, gateway killed {kills} times and broker {crashes}"
    );
    report(&title, &summary);
}
