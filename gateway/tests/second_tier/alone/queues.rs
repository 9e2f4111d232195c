//! Tests of weida queues that wait for repeated credit or send many messages.

use tokio::time::timeout;
use weida::{ConsumerOptions, Error};

use crate::common::queues::{Hub, JOBS, expect, new_peer};
use crate::common::running::{TIMEOUT, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn consumer_gets_messages_only_while_the_acl_allows_it() {
    let hub = Hub::run(JOBS);
    let allowed = "subscribe = ['*']";
    let denied = "subscribe = []";
    hub.gateway.reload_with(allowed, denied);
    let producer = hub.producer("/jobs").await;
    let consumer = hub.consumer("/jobs").await;
    producer.send(b"1").await.unwrap();
    hub.gateway.wait_for_log("GRT001");
    assert_eq!(hub.queue(0)["unacknowledged"], 0);
    hub.gateway.reload_with(denied, allowed);
    let _held = expect(&consumer, "1").await;
    hub.gateway.reload_with(allowed, denied);
    hub.wait_for("unacknowledged", 0);

    hub.gateway.reload_with(denied, allowed);
    hub.gateway.reload_with("publish = ['*']", "publish = []");
    assert!(matches!(producer.send(b"2").await, Err(Error::Rejected)));
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_queue_keeps_its_messages_until_it_returns_or_is_purged() {
    let hub = Hub::run(JOBS);
    let producer = hub.producer("/jobs").await;
    for payload in [b"1", b"2"] {
        producer.send(payload).await.unwrap();
    }
    hub.gateway.reload_with(JOBS, "# removed");
    wait_until(|| {
        hub.gateway
            .stdout_of("spool list")
            .contains("\nqueue:/jobs  2 ")
    });
    let exported = hub.gateway.stdout_of("spool export queue:/jobs");
    assert_eq!(exported.lines().count(), 2);

    // This consumer subscribes before the queue exists.
    let options = ConsumerOptions::default().with_prefetch(1);
    let consumer = hub.runtime.queue_consumer(new_peer(), options);
    let url = format!("{}/jobs", hub.url);
    consumer.connect(&url).await.unwrap();
    hub.gateway.reload_with("# removed", JOBS);
    let _held = expect(&consumer, "1").await;
    assert_eq!(hub.gateway.stdout_of("spool list"), "");
    let purged = hub.gateway.stdout_of("queues purge /jobs");
    assert_eq!(purged, "1 message discarded\n");
    let listed = hub.gateway.stdout_of("queues list");
    let row = listed.lines().nth(1).unwrap().split_whitespace();
    assert_eq!(Vec::from_iter(row)[..3], ["/jobs", "1", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_without_a_report_wait_while_the_queue_is_full() {
    const COUNT: u32 = 3000;
    let hub = Hub::run(
        &JOBS
            .replace("'queue'", "'queue', max_messages = 200")
            .replace("{ weida = '/jobs' }", "{ weida = '/in' }"),
    );
    let pusher = hub.runtime.pusher(new_peer());
    pusher.connect(&format!("{}/jobs", hub.url)).await.unwrap();
    let push = async |numbers: std::ops::Range<u32>| {
        for number in numbers {
            pusher.send(number.to_string().as_bytes()).await.unwrap();
        }
    };
    push(0..2000).await;
    hub.wait_for("messages", 200);
    let consumer = hub.consumer("/jobs").await;
    let consume = async {
        let mut numbers = std::collections::BTreeSet::new();
        while numbers.len() < COUNT as usize {
            let message = timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap();
            assert!(numbers.insert(message.payload().to_vec()));
            message.ack_pipelined();
        }
    };
    tokio::join!(push(2000..COUNT), consume);
}
