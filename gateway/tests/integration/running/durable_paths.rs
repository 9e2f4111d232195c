//! Paths with durable subscriptions beside other readers, and reloads that change a path's pattern.

use tokio::time::timeout;
use weida::{Acknowledgement, QueueConsumer, TransferMeta};

use crate::common::queues::{Hub, expect, new_peer};
use crate::common::running::{TIMEOUT, wait_until};

const PEERS_MAY_PUSH: &str = "[[acl]]\nprincipals = ['peer:*']\npublish = ['/plant']\n";

/// Returns a route from `/plant` to the queue `/copy`, with further `keys` in its `from`.
fn reader(keys: &str) -> String {
    format!(
        "[[route]]\nname = 'reader'\nfrom = {{ weida = '/plant'{keys} }}
        to = {{ weida = '/copy', pattern = 'queue' }}\n"
    )
}

/// Returns a route from the path `source` to `/plant`, with further `keys` in its `to`.
fn writer(source: &str, keys: &str) -> String {
    format!(
        "[[route]]\nname = '{source}'\nfrom = {{ weida = '/{source}' }}
        to = {{ weida = '/plant'{keys} }}\n"
    )
}

async fn acknowledge(consumer: &QueueConsumer, payload: &str) {
    expect(consumer, payload).await.ack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_subscribers_and_durable_names_get_the_messages_of_every_writer() {
    let routes = [
        writer("durable", ", pattern = 'subscriptions'"),
        writer("plain", ""),
        reader(""),
    ];
    let hub = Hub::run(&format!("{}# rule", routes.concat()));
    let url = format!("{}/plant", hub.url);
    let named = hub.try_consumer(new_peer(), "/plant", Some("till")).await;
    let named = named.unwrap();
    let copies = hub.consumer("/copy").await;
    let subscriber = hub.runtime.subscriber(new_peer());
    subscriber.subscribe("#").await.unwrap();
    subscriber.connect(&url).await.unwrap();
    let path = || hub.gateway.get("status")["paths"][1].clone();
    wait_until(|| path()["peers"] == 2);
    assert_eq!(path()["kind"], "publish");

    // The hub's own rule has a wildcard.
    let producer = hub.producer("/plant").await;
    assert!(producer.send(b"denied").await.is_err());
    hub.gateway.reload_with("# rule", PEERS_MAY_PUSH);
    let all_get = async |payload: &str| {
        acknowledge(&copies, payload).await;
        let copy = timeout(TIMEOUT, subscriber.recv()).await.unwrap().unwrap();
        assert_eq!(copy.collect(16).await.unwrap(), payload.as_bytes());
        expect(&named, payload).await
    };
    for path in ["/durable", "/plain", "/plant"] {
        hub.push(path, path).await;
        all_get(path).await.ack().await.unwrap();
    }

    hub.push("/plain", "rejected").await;
    all_get("rejected").await.reject().await.unwrap();
    wait_until(|| hub.gateway.get("routes/durable")["dead_lettered"] == 1);
    hub.gateway
        .request("POST", "deadletters:replay?route=durable");
    acknowledge(&named, "rejected").await;
    hub.push("/plain", "next").await;
    all_get("next").await.ack().await.unwrap();
}

/// Pushes numbers to `path` during a reload from the routes `before` to those `after`, and expects all
/// of them at `/copy` in order.
async fn reload_under_load(path: &str, before: &str, after: &str) {
    /// The most messages between the pusher and the consumer.
    const WINDOW: u32 = 16;

    let hub = Hub::run(&format!("{PEERS_MAY_PUSH}{before}"));
    let copies = hub.consumer("/copy").await;
    let pusher = hub.runtime.pusher(new_peer());
    let url = format!("{}{path}", hub.url);
    pusher.connect(&url).await.unwrap();
    let meta = TransferMeta::default().with_topic("t");
    let meta = meta.with_report([Acknowledgement::Accepted.into()]);
    let mut next = 0;
    let mut pass_window = async || {
        let numbers = Vec::from_iter((next..next + WINDOW).map(|number| number.to_string()));
        next += WINDOW;
        for number in &numbers {
            let sent = pusher.send_with(meta.clone(), number.as_bytes());
            sent.await.unwrap();
        }
        for number in &numbers {
            expect(&copies, number).await.ack_pipelined();
        }
    };
    pass_window().await;
    let runtime = tokio::runtime::Handle::current();
    tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            let reload = scope.spawn(|| {
                hub.gateway.reload_with(before, after);
            });
            while !reload.is_finished() {
                runtime.block_on(pass_window());
            }
        });
    });
    pass_window().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_reload_changes_the_pattern_without_losing_or_reordering_a_message() {
    let plain = writer("in", "") + &reader("");
    let durable = writer("in", ", pattern = 'subscriptions'") + &reader("");
    let named = writer("in", ", pattern = 'subscriptions'") + &reader(", subscription = 'name'");
    let queue = writer("in", ", pattern = 'queue'") + &reader(", pattern = 'queue'");
    for (path, before, after) in [
        ("/plant", &plain, &durable),
        ("/plant", &durable, &plain),
        ("/plant", &reader(""), &durable),
        ("/plant", &durable, &reader("")),
        ("/in", &plain, &named),
        ("/in", &plain, &queue),
        ("/in", &queue, &plain),
        ("/in", &named, &plain),
        ("/in", &queue, &named),
        ("/plant", &queue, &reader("")),
    ] {
        reload_under_load(path, before, after).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_reader_keeps_its_backlog_in_front_when_the_pattern_changes() {
    let plain = writer("in", "") + &reader("");
    let durable = writer("in", ", pattern = 'subscriptions'") + &reader("");
    let named = writer("in", ", pattern = 'subscriptions'") + &reader(", subscription = 'name'");
    let queue = writer("in", ", pattern = 'queue'") + &reader(", pattern = 'queue'");
    let change = async |before: &str, after: &str| {
        let hub = Hub::run(before);
        let copies = hub.consumer("/copy").await;
        hub.gateway.stdout_of("routes pause reader");
        for payload in ["first", "second"] {
            hub.push("/in", payload).await;
        }
        hub.gateway.reload_with(before, after);
        wait_until(|| hub.gateway.get("routes/reader")["queued"] == 2);
        let pusher = hub.runtime.pusher(new_peer());
        pusher.connect(&format!("{}/in", hub.url)).await.unwrap();
        let meta = TransferMeta::default().with_topic("t");
        pusher.send_with(meta, "third".as_bytes()).await.unwrap();
        hub.gateway.stdout_of("routes resume reader");
        for payload in ["first", "second", "third"] {
            acknowledge(&copies, payload).await;
        }
    };
    change(&queue, &plain).await;
    change(&queue, &named).await;
    change(&named, &plain).await;
    change(&named, &durable).await;
    change(&named, &queue).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_stays_on_disk_with_an_alarm_when_its_pattern_goes() {
    let hub = Hub::run(&writer("in", ", pattern = 'queue'"));
    hub.push("/in", "queued").await;
    hub.gateway.reload_with("'queue'", "'subscriptions'");
    wait_until(|| hub.gateway.has_alarm("spool_orphaned", "queue:/plant"));
    let named = hub.try_consumer(new_peer(), "/plant", Some("till")).await;
    named.unwrap().close().await;
    hub.push("/in", "kept").await;
    hub.gateway.reload_with("'subscriptions'", "'publish'");
    let subject = "subscriptions:/plant";
    wait_until(|| hub.gateway.has_alarm("spool_orphaned", subject));
    hub.gateway.reload_with("'publish'", "'queue'");
    acknowledge(&hub.consumer("/plant").await, "queued").await;
}
