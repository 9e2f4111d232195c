//! Tests of weida queues and durable subscriptions, with the runtime's queue clients.

use std::time::{Duration, SystemTime};

use tokio::time::timeout;
use weida::{Acknowledgement, ClientTls, ConsumerOptions, Error, TransferMeta, Trust};
use weida_testkit::{free_port, skip_time};

use crate::common::queues::{Hub, JOBS, expect, new_peer};
use crate::common::routes::{ANY_PEER, Peer, TestTopology};
use crate::common::running::{MQTT, MqttStream, TIMEOUT, wait_until};

const EVENTS: &str = "[[route]]
name = 'events'
from = { weida = '/in' }
to = { weida = '/events', pattern = 'subscriptions' }
";

#[tokio::test(flavor = "multi_thread")]
async fn queue_confirms_refuses_when_full_and_survives_a_restart() {
    let mut hub = Hub::run(&JOBS.replace("'queue'", "'queue', max_messages = 3"));
    let producer = hub.producer("/jobs").await;
    let large = "2".repeat(200_000);
    for payload in ["1", &large, ""] {
        let level = producer.send(payload.as_bytes()).await.unwrap();
        assert_eq!(level, Acknowledgement::Stored);
    }
    assert!(matches!(producer.send(b"4").await, Err(Error::Rejected)));
    let unknown = hub.producer("/other").await.send(b"4").await;
    assert!(matches!(unknown, Err(Error::UnknownEndpoint)));
    let durable = hub.try_consumer(new_peer(), "/jobs", Some("name")).await;
    assert!(matches!(durable, Err(Error::Unsupported)));

    let consumer = hub.consumer("/jobs").await;
    expect(&consumer, "1").await.ack().await.unwrap();
    let unacknowledged = (expect(&consumer, &large).await, expect(&consumer, "").await);
    hub.wait_for("messages", 2);
    assert_eq!(hub.gateway.metric("queue_unacknowledged{"), 2.0);
    assert_eq!(hub.gateway.metric("queue_refused_total{"), 1.0);
    hub.restart();
    drop(unacknowledged);
    // The consumer subscribes and grants credit again by itself.
    expect(&consumer, &large).await.ack().await.unwrap();
    expect(&consumer, "").await.ack().await.unwrap();
    hub.wait_for("messages", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_keeps_the_messages_that_arrived_after_the_list() {
    let hub = Hub::run(JOBS);
    let producer = hub.producer("/jobs").await;
    producer.send(b"listed").await.unwrap();
    let before = &hub.queue(0)["next_sequence"];
    producer.send(b"later").await.unwrap();
    let purge = format!("queues:purge?path=/jobs&before={before}");
    assert_eq!(hub.gateway.request("POST", &purge)["messages"], 1);
    let consumer = hub.consumer("/jobs").await;
    expect(&consumer, "later").await.ack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_consumer_returns_its_messages_to_the_others() {
    let hub = Hub::run(JOBS);
    let producer = hub.producer("/jobs").await;
    let first = hub.consumer("/jobs").await;
    for payload in [b"1", b"2"] {
        producer.send(payload).await.unwrap();
    }
    let held = expect(&first, "1").await;
    let second = hub.consumer("/jobs").await;
    first.close().await;
    expect(&second, "2").await.ack().await.unwrap();
    held.ack().await.unwrap();
    hub.wait_for("messages", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_messages_are_dead_lettered_and_replayed_with_their_topic() {
    let hub = Hub::run(&format!(
        "{MQTT}[[route]]\nname = 'jobs'\nfrom = {{ listener = 'mqtt', topic = '#' }}
        to = {{ weida = '/jobs', pattern = 'queue', topic = 'in.{{topic}}' }}
        dead_letter = {{ max_attempts = 2 }}"
    ));
    let producer = hub.producer("/jobs").await;
    let consumer = hub.consumer("/jobs").await;
    let meta = TransferMeta::default().with_topic("a.b");
    producer.send_with(meta.clone(), b"fails").await.unwrap();
    // These count as one attempt, because nothing succeeds in between.
    expect(&consumer, "fails").await.requeue();
    drop(expect(&consumer, "fails").await);
    drop(expect(&consumer, "fails").await);
    let last_attempt = expect(&consumer, "fails").await;
    producer.send_with(meta.clone(), b"works").await.unwrap();
    expect(&consumer, "works").await.ack().await.unwrap();
    hub.wait_for("messages", 1);
    last_attempt.requeue();
    producer.send_with(meta, b"invalid").await.unwrap();
    expect(&consumer, "invalid").await.reject().await.unwrap();
    hub.wait_for("messages", 0);
    let dead = hub.gateway.stdout_of("routes dead list jobs");
    assert!(dead.contains("attempts_exhausted") && dead.contains("refused_by_destination"));

    hub.gateway.request("POST", "deadletters:replay?route=jobs");
    for _ in 0..2 {
        let message = timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap();
        assert_eq!(message.meta().topic.as_deref(), Some("a.b"));
        message.ack().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_takes_messages_back_from_an_unsubscribed_consumer() {
    let hub = Hub::run(JOBS);
    let tls = new_peer();
    // The producer keeps the consumer's connection open.
    let producer = hub.runtime.queue_producer(tls.clone());
    producer
        .connect(&format!("{}/jobs", hub.url))
        .await
        .unwrap();
    producer.send(b"1").await.unwrap();
    let consumer = hub.try_consumer(tls, "/jobs", None).await.unwrap();
    let _held = expect(&consumer, "1").await;
    consumer.close().await;
    hub.wait_for("consumers", 0);
    assert_eq!(hub.queue(0)["unacknowledged"], 1);
    hub.gateway
        .reload_with("subscribe = ['*']", "subscribe = []");
    hub.wait_for("unacknowledged", 0);
    assert_eq!(hub.queue(0)["messages"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_key_resumes_its_own_subscription_after_a_restart() {
    let mut hub = Hub::run(EVENTS);
    let ann = new_peer();
    let bob = new_peer();
    let subscribe = async |hub: &Hub, tls: &ClientTls| {
        let consumer = hub.try_consumer(tls.clone(), "/events", Some("site"));
        consumer.await.unwrap()
    };
    subscribe(&hub, &bob).await.close().await;
    let consumer = subscribe(&hub, &ann).await;
    for payload in ["1", "2"] {
        hub.push("/in", payload).await;
    }
    let held = expect(&consumer, "1").await;
    expect(&consumer, "2").await.ack().await.unwrap();
    wait_until(|| hub.gateway.metric("queue_acknowledged_total{") == 1.0);
    consumer.close().await;
    let age = |hub: &Hub| hub.queue(0)["oldest_age_seconds"].as_f64().unwrap();
    wait_until(|| age(&hub) > 0.6);
    hub.restart();
    drop(held);
    hub.push("/in", "3").await;
    assert!(age(&hub) > 0.5, "the restart reset the age");
    assert_eq!(hub.queue(0)["messages"], 3);

    // The path of a subscription is of no use to another key.
    let path = hub.queue(1)["path"].as_str().unwrap().to_owned();
    let _intruder = hub.consumer(&path).await;
    for (tls, payloads) in [(&ann, &["1", "3"][..]), (&bob, &["1", "2", "3"])] {
        let consumer = subscribe(&hub, tls).await;
        for payload in payloads {
            expect(&consumer, payload).await.ack().await.unwrap();
        }
    }
    hub.wait_for("messages", 0);
    assert!(!hub.gateway.stdout_of("queues list").contains(&path));
    let owner = hub.queue(1)["peer"].as_str().unwrap().to_owned();
    hub.gateway
        .stdout_of(&format!("queues delete /events --name site --peer {owner}"));
    assert_eq!(hub.gateway.metric("queue_subscriptions{"), 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_subscription_expires_with_its_messages() {
    let keys = "'subscriptions', subscription_expiry = '1h', max_subscriptions = 1";
    let hub = Hub::run(&EVENTS.replace("'subscriptions'", keys));
    let subscribe = || hub.try_consumer(new_peer(), "/events", Some("site"));
    subscribe().await.unwrap().close().await;
    assert!(matches!(subscribe().await, Err(Error::Rejected)));
    wait_until(|| hub.gateway.has_alarm("limit_reached", "/events"));
    hub.push("/in", "1").await;
    hub.gateway.reload_with("'1h'", "'1s'");
    assert_eq!(hub.gateway.wait_for_log("QUE004")["messages"], 1);
    hub.wait_for("messages", 0);
    subscribe().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_peer_gets_no_subscription() {
    let acl = "[[acl]]\nprincipals = ['anonymous']\nsubscribe = ['/events']";
    let hub = Hub::run(&format!("require_client_identity = false\n{EVENTS}{acl}"));
    let anonymous = ClientTls::new(Trust::by_address());
    let refused = hub.try_consumer(anonymous, "/events", Some("site")).await;
    assert!(matches!(refused, Err(Error::Rejected)));
    hub.gateway.wait_for_log("QUE005");
}

/// The site moves the hub's queue into one of its own, and also pushes to the hub's queue.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_consumes_a_remote_queue_and_leaves_it_while_paused() {
    let hub = Hub::run(JOBS);
    let site = Hub::run(&format!(
        "[[route]]\nname = 'down'\nfrom = {{ weida = '{0}/jobs', pattern = 'queue' }}
        to = {{ weida = '/local', pattern = 'queue' }}
        [[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = '#' }}
        to = {{ weida = '{0}/jobs' }}\noverflow = 'block'\n{MQTT}",
        hub.url
    ));
    let producer = hub.producer("/jobs").await;
    let consumer = site.consumer("/local").await;
    producer.send(b"1").await.unwrap();
    expect(&consumer, "1").await.ack().await.unwrap();
    hub.wait_for("messages", 0);

    site.gateway.request("POST", "routes/down:pause");
    hub.wait_for("consumers", 0);
    let listeners = site.gateway.get("listeners/mqtt");
    let address = listeners["address"].as_str().unwrap();
    let mut client = MqttStream::new(std::net::TcpStream::connect(address).unwrap());
    client.connect("a");
    client.send(0x32, b"\0\x03a/b\0\x01\x002");
    client.receive(0x40);
    assert_eq!(hub.queue(0)["messages"], 1);
    site.gateway.request("POST", "routes/down:resume");
    let message = expect(&consumer, "2").await;
    assert_eq!(message.meta().topic.as_deref(), Some("a.b"));
    hub.wait_for("messages", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_store_refuses_producers_until_consumers_have_made_room() {
    let mut hub = Hub::run(JOBS);
    let store = "store.min_free_disk";
    hub.gateway
        .edit(store, &format!("store.max_bytes = '1MiB'\n{store}"));
    hub.restart();
    let producer = hub.producer("/jobs").await;
    let payload = "x".repeat(200_000);
    let mut confirmed = 0;
    while producer.send(payload.as_bytes()).await.is_ok() {
        confirmed += 1;
        assert!(confirmed <= 5);
    }
    assert_eq!(hub.queue(0)["messages"], confirmed);
    wait_until(|| hub.gateway.has_alarm("store_full", "queue:/jobs"));
    let consumer = hub.consumer("/jobs").await;
    for _ in 0..confirmed {
        expect(&consumer, &payload).await.ack().await.unwrap();
    }
    let accepted =
        weida_testkit::eventually_some(|| async { producer.send(b"1").await.ok() }, TIMEOUT);
    assert_eq!(accepted.await, Some(Acknowledgement::Stored));
    expect(&consumer, "1").await.ack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_survives_two_gateways_as_a_claim_of_those_who_passed_it_on() {
    let mut hub = Hub::run(JOBS);
    let site = Hub::run(&format!(
        "{MQTT}[[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = '#' }}
        to = {{ weida = '{}/jobs' }}\noverflow = 'block'",
        hub.url
    ));
    site.publish_reading().await.unwrap();
    // This producer pretends to relay what the site has stated.
    let forged = TransferMeta {
        producer: Some(site.key()),
        ..TransferMeta::default()
    };
    let key = weida::extension_keys::FORWARDED_PRINCIPAL;
    let name = "user:root";
    let forged = forged.with_extension(key, &name.into()).unwrap();
    let forger = hub.producer("/jobs").await;
    forger.send_with(forged, b"forged").await.unwrap();
    hub.restart();

    let consumer = hub.consumer("/jobs").await;
    let message = expect(&consumer, "21.5").await;
    let meta = message.meta();
    let claim = message.meta().principal().unwrap();
    assert_eq!(meta.original_topic(), Some("v1.0/t"));
    assert_eq!(meta.client_id().unwrap().unverified(), "press-7");
    assert_eq!(meta.header("gateway.principal"), None);
    assert_eq!(claim.trusting(&[]), None);
    assert_eq!(claim.trusting(&[site.key()]).unwrap().as_str(), "anonymous");
    let producer = meta.producer().unwrap();
    assert!(producer.trusting(&[]).unwrap().is(&site.key()));

    let forged = expect(&consumer, "forged").await;
    let claim = forged.meta().principal().unwrap();
    assert_eq!(
        (claim.relays().len(), claim.trusting(&[site.key()])),
        (2, None)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn resend_is_stored_once_across_restarts_but_a_dead_letter_is_replayed() {
    let mut hub = Hub::run(JOBS);
    let producer = hub.producer("/jobs").await;
    let send = async |number: u64| {
        let meta = TransferMeta::default().with_producer_sequence("till", number);
        let meta = meta.unwrap();
        let payload = number.to_string();
        let sent = || async {
            producer
                .send_with(meta.clone(), payload.as_bytes())
                .await
                .ok()
        };
        weida_testkit::eventually_some(sent, TIMEOUT).await.unwrap();
    };
    for number in [1, 2, 1] {
        send(number).await;
    }
    let consumer = hub.consumer("/jobs").await;
    expect(&consumer, "1").await.reject().await.unwrap();
    consumer.close().await;
    hub.wait_for("messages", 1);
    hub.restart();
    for number in [1, 2] {
        send(number).await;
    }
    assert_eq!(hub.queue(0)["messages"], 1);
    hub.gateway.request("POST", "deadletters:replay?route=jobs");
    hub.wait_for("messages", 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_subscription_dead_letters_its_oldest_messages_and_gets_them_back_alone() {
    let events = EVENTS.replace("'subscriptions'", "'subscriptions', max_messages = 2");
    let hub = Hub::run(&format!("{events}dead_letter.max_messages = 2"));
    let absent = new_peer();
    let present = new_peer();
    let subscribe = async |tls: &ClientTls| {
        let consumer = hub.try_consumer(tls.clone(), "/events", Some("site"));
        consumer.await.unwrap()
    };
    subscribe(&absent).await.close().await;
    let present = subscribe(&present).await;
    for payload in ["1", "2", "3", "4", "5"] {
        hub.push("/in", payload).await;
        expect(&present, payload).await.ack().await.unwrap();
    }
    hub.wait_for("messages", 2);
    let alarms = || hub.gateway.get("status")["alarms"].to_string();
    wait_until(|| alarms().contains("subscription_full"));
    wait_until(|| alarms().contains("dead_letters_evicted"));

    let returned = subscribe(&absent).await;
    for (payload, missed) in [("4", 3), ("5", 0)] {
        let message = expect(&returned, payload).await;
        assert_eq!(message.meta().missed(), missed);
        message.ack().await.unwrap();
    }
    hub.gateway
        .request("POST", "deadletters:replay?route=events");
    for payload in ["2", "3"] {
        expect(&returned, payload).await.ack().await.unwrap();
    }
    hub.push("/in", "6").await;
    expect(&present, "6").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_of_a_deleted_subscription_is_rejected_and_blocks_nothing() {
    let hub = Hub::run(EVENTS);
    let subscribe = async || {
        let consumer = hub.try_consumer(new_peer(), "/events", Some("site"));
        consumer.await.unwrap()
    };
    let deleted = subscribe().await;
    hub.push("/in", "1").await;
    expect(&deleted, "1").await.reject().await.unwrap();
    hub.wait_for("messages", 0);
    deleted.delete_subscription().await.unwrap();
    let other = subscribe().await;
    hub.gateway
        .request("POST", "deadletters:replay?route=events");
    let dead = || hub.gateway.get("deadletters?route=events").to_string();
    wait_until(|| dead().contains("was deleted or has expired"));
    hub.push("/in", "2").await;
    expect(&other, "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_producer_cannot_state_an_original_topic() {
    let hub = Hub::run(&format!(
        "require_client_identity = false
        [[acl]]\nprincipals = ['anonymous']\nlistener = 'weida'\npublish = ['*']\nsubscribe = ['*']
        {JOBS}"
    ));
    let key = weida::extension_keys::ORIGINAL_TOPIC;
    let meta = TransferMeta::default();
    let meta = meta.with_topic("a").with_extension(key, &"forged".into());
    let producer = hub
        .runtime
        .queue_producer(ClientTls::new(Trust::by_address()));
    producer
        .connect(&format!("{}/jobs", hub.url))
        .await
        .unwrap();
    producer.send_with(meta.unwrap(), b"1").await.unwrap();
    let consumer = hub.consumer("/jobs").await;
    let message = expect(&consumer, "1").await;
    assert_eq!(message.meta().original_topic(), Some("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn discarded_overflow_counts_as_dropped() {
    let events = EVENTS.replace("'subscriptions'", "'subscriptions', max_messages = 1");
    let hub = Hub::run(&format!("{events}dead_letter.to = 'discard'"));
    let subscribe = async || {
        let consumer = hub.try_consumer(new_peer(), "/events", Some("site"));
        consumer.await.unwrap()
    };
    subscribe().await.close().await;
    let present = subscribe().await;
    for payload in ["1", "2"] {
        hub.push("/in", payload).await;
        expect(&present, payload).await.ack().await.unwrap();
    }
    hub.wait_for("dropped", 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_overflow_reaches_its_consumer_in_order_and_only_once() {
    let events = EVENTS.replace("'subscriptions'", "'subscriptions', max_messages = 2");
    let dead_letter = "dead_letter = { max_messages = 1, on_full = 'block' }";
    let hub = Hub::run(&format!("{events}{dead_letter}"));
    let subscribe = async |tls: &ClientTls| {
        let consumer = hub.try_consumer(tls.clone(), "/events", Some("site"));
        consumer.await.unwrap()
    };
    let absent = new_peer();
    subscribe(&absent).await.close().await;
    let present = subscribe(&new_peer()).await;
    for payload in ["1", "2", "3", "4", "5"] {
        hub.push("/in", payload).await;
        expect(&present, payload).await.ack().await.unwrap();
    }
    hub.wait_for("messages", 4);
    let returned = subscribe(&absent).await;
    for payload in ["2", "3", "4", "5"] {
        expect(&returned, payload).await.ack().await.unwrap();
    }
    hub.wait_for("messages", 0);
    hub.gateway
        .request("POST", "deadletters:replay?route=events");
    expect(&returned, "1").await.ack().await.unwrap();
    wait_until(|| hub.gateway.get("routes/events")["in_flight"] == 0);
    assert_eq!(hub.gateway.get("routes/events")["dead_lettered"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_returns_unchanged_past_the_rules_of_the_route_that_lists_it() {
    let hub = Hub::run(&format!(
        "{MQTT}[[route]]\nname = 'alarms'\nfrom = {{ listener = 'mqtt', topic = 'alarms/#' }}
        to = {{ weida = '/jobs', pattern = 'queue' }}\nmax_message_bytes = '2B'
        when = 'json.temp > 30'\nheaders.set.kind = 'alarm'
        [[route]]\nname = 'readings'\nfrom = {{ listener = 'mqtt', topic = 'v1.0/#' }}
        to = {{ weida = '/jobs', pattern = 'queue' }}"
    ));
    hub.publish_reading().await.unwrap();
    let consumer = hub.consumer("/jobs").await;
    expect(&consumer, "21.5").await.reject().await.unwrap();
    hub.wait_for("messages", 0);
    hub.gateway
        .request("POST", "deadletters:replay?route=alarms");
    let message = expect(&consumer, "21.5").await;
    assert_eq!(message.meta().original_topic(), Some("v1.0/t"));
    assert_eq!(message.meta().header("kind"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn resend_reaches_a_subscription_once_across_restarts() {
    let mut hub = Hub::run(&EVENTS.replace("/in", "/events"));
    let producer = hub.producer("/events").await;
    let tls = new_peer();
    let send = async |number: u64| {
        let meta = TransferMeta::default().with_producer_sequence("till", number);
        let meta = meta.unwrap();
        let payload = number.to_string();
        let sent = async || {
            producer
                .send_with(meta.clone(), payload.as_bytes())
                .await
                .ok()
        };
        weida_testkit::eventually_some(sent, TIMEOUT).await.unwrap();
    };
    let consumer = hub.try_consumer(tls.clone(), "/events", Some("site")).await;
    let consumer = consumer.unwrap();
    send(1).await;
    expect(&consumer, "1").await.ack().await.unwrap();
    consumer.close().await;
    hub.restart();
    for number in [1, 2, 2] {
        send(number).await;
    }
    assert_eq!(hub.queue(0)["messages"], 1);
    let consumer = hub.try_consumer(tls, "/events", Some("site")).await;
    expect(&consumer.unwrap(), "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_id_but_not_the_principal_gives_way_to_a_full_set_of_headers() {
    let hub = Hub::run(&format!(
        "{MQTT}[[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = '#' }}
        to = {{ weida = '/jobs', pattern = 'queue' }}"
    ));
    // The QoS is one more header.
    let properties = b"\x26\0\x01k\0\0".repeat(30);
    let listener = hub.gateway.get("listeners/mqtt");
    let stream = std::net::TcpStream::connect(listener["address"].as_str().unwrap());
    let mut client = MqttStream::new(stream.unwrap());
    client.connect("a");
    client.send(
        0x32,
        &[&b"\0\x01t\0\x01\xB4\x01"[..], &properties, b"1"].concat(),
    );
    client.receive(0x40);
    let consumer = hub.consumer("/jobs").await;
    let message = expect(&consumer, "1").await;
    assert!(message.meta().client_id().is_none());
    assert!(message.meta().principal().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn number_is_stored_once_for_each_route_that_brings_it() {
    let other = JOBS
        .replace("'jobs'", "'other'")
        .replacen("/jobs", "/other", 1);
    let hub = Hub::run(&format!("{JOBS}{other}"));
    let tls = new_peer();
    for path in ["/jobs", "/other", "/other"] {
        let pusher = hub.runtime.pusher(tls.clone());
        let url = format!("{}{path}", hub.url);
        pusher.connect(&url).await.unwrap();
        let meta = TransferMeta::default().with_producer_sequence("till", 1);
        let delivered = || {
            let count = |route: &str| hub.gateway.get(route)["delivered"].as_u64().unwrap();
            count("routes/jobs") + count("routes/other")
        };
        let before = delivered();
        pusher.send_with(meta.unwrap(), &b"1"[..]).await.unwrap();
        wait_until(|| delivered() > before);
    }
    assert_eq!(hub.queue(0)["messages"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_message_keeps_its_time_of_arrival_across_a_restart() {
    let mut hub = Hub::run(JOBS);
    let producer = hub.producer("/jobs").await;
    // The gateway's time is in milliseconds, and ignores a small step of the clock.
    let tolerance = Duration::from_millis(200);
    let before = SystemTime::now() - tolerance;
    producer.send("1").await.unwrap();
    let after = SystemTime::now() + tolerance;
    hub.restart();
    let consumer = hub.consumer("/jobs").await;
    let arrived = expect(&consumer, "1").await.received_at().unwrap();
    assert!((before..after).contains(&arrived), "{arrived:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_in_mqtt_spelling_is_reported_while_its_subscription_exists() {
    let live = "[[route]]\nname = 'live'\nfrom.weida = '/source'\nto.weida = '/live'";
    let hub = Hub::run(&format!("{EVENTS}{live}"));
    let warnings = || {
        let status = hub.gateway.get("status");
        let paths = status["paths"].as_array().unwrap().iter();
        paths.filter(|path| path["warning"].is_string()).count()
    };
    let subscriber = hub.runtime.subscriber(new_peer());
    subscriber.subscribe("plant/+/temp").await.unwrap();
    subscriber
        .connect(&format!("{}/live", hub.url))
        .await
        .unwrap();
    assert_eq!(hub.gateway.wait_for_log("WEI013")["path"], "/live");
    let options = ConsumerOptions::default().with_durable_name("history");
    let durable = hub
        .runtime
        .queue_consumer(new_peer(), options.with_filter("plant/7/temp"));
    durable
        .connect(&format!("{}/events", hub.url))
        .await
        .unwrap();
    durable.close().await;
    wait_until(|| warnings() == 2);
    let status = hub.gateway.stdout_of("status");
    for text in [
        "/live: the filter",
        "plant.*.temp",
        "/events: the filter",
        "plant.7.temp",
    ] {
        assert!(status.contains(text), "{status}");
    }
    drop(subscriber);
    wait_until(|| warnings() == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_of_the_wrong_kind_is_reported_while_it_is_subscribed() {
    let live = "[[route]]\nname = 'live'\nfrom.weida = '/source'\nto.weida = '/live'";
    let hub = Hub::run(&format!("{JOBS}\n{EVENTS}{live}"));
    let warnings = || {
        let status = hub.gateway.get("status");
        let paths = status["paths"].as_array().unwrap().iter();
        paths.filter(|path| path["warning"].is_string()).count()
    };
    let _right = (
        hub.consumer("/jobs").await,
        hub.try_consumer(new_peer(), "/events", Some("a")).await,
    );
    let consumer = hub.consumer("/live").await;
    assert_eq!(hub.gateway.wait_for_log("WEI014")["path"], "/live");
    let subscriber = hub.runtime.subscriber(new_peer());
    subscriber.subscribe("").await.unwrap();
    for path in ["/jobs", "/events"] {
        let url = format!("{}{path}", hub.url);
        subscriber.connect(&url).await.unwrap();
    }
    wait_until(|| warnings() == 2);
    let status = hub.gateway.stdout_of("status");
    for text in ["/live: the peer", "/jobs: the peer"] {
        assert!(status.contains(text), "{status}");
    }
    drop((consumer, subscriber));
    wait_until(|| warnings() == 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeat_has_the_same_id_and_time_also_after_a_restart() {
    let mut hub = Hub::run(&format!("{JOBS}\n{EVENTS}"));
    let jobs = hub.consumer("/jobs").await;
    let events = hub.try_consumer(new_peer(), "/events", Some("a")).await;
    let consumers = [jobs, events.unwrap()];
    hub.producer("/jobs").await.send(b"1").await.unwrap();
    hub.push("/in", "1").await;
    let identify = |message: &weida::Message| {
        let id = message.id().unwrap().to_owned();
        (id, message.received_at().unwrap())
    };
    let mut known = Vec::new();
    let mut held = Vec::new();
    for consumer in &consumers {
        let first = expect(consumer, "1").await;
        let identity = identify(&first);
        assert_eq!(first.delivery_count(), 1);
        first.requeue();
        let second = expect(consumer, "1").await;
        assert_eq!(
            (&identify(&second), second.delivery_count()),
            (&identity, 2)
        );
        known.push(identity);
        held.push(second);
    }
    assert_ne!(known[0].0, known[1].0);
    hub.restart();
    for (consumer, identity) in consumers.iter().zip(known) {
        assert_eq!(identify(&expect(consumer, "1").await), identity);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_push_has_the_same_id_and_time_also_after_a_restart() {
    let first = Peer::new();
    let port = free_port();
    let mut hub = Hub::run(&format!(
        "[[route]]\nname = 'push'\nfrom.weida = '/in'\noverflow = 'spill'
        to.weida = 'weida://{}@127.0.0.1:{port}/out'",
        first.key()
    ));
    let next = async |puller: &weida::Puller| {
        let message = timeout(TIMEOUT, puller.recv_message(1)).await;
        message.unwrap().unwrap()
    };
    let identify = |message: &weida::Message| {
        let id = message.id().unwrap().to_owned();
        (id, message.received_at().unwrap())
    };
    // The receiver is not bound yet, so the gateway stores the message.
    hub.push("/in", "1").await;
    let puller = first.listener.puller("/out").unwrap();
    let binding = first.bind(port).await;
    let original = next(&puller).await;
    let identity = identify(&original);
    assert_eq!(original.delivery_count(), 1);
    original.requeue();
    let repeat = next(&puller).await;
    assert_eq!(identify(&repeat), identity);
    assert_eq!(repeat.delivery_count(), 2);

    first.runtime.close_now().await;
    drop((puller, binding, repeat));
    hub.restart();
    let second = Peer {
        identity: first.identity,
        ..Peer::new()
    };
    let puller = second.listener.puller("/out").unwrap();
    let _binding = second.bind(port).await;
    let repeat = next(&puller).await;
    assert_eq!(identify(&repeat), identity);
    repeat.ack().await.unwrap();

    let pusher = hub.runtime.pusher(new_peer());
    pusher.connect(&format!("{}/in", hub.url)).await.unwrap();
    pusher.send(b"1").await.unwrap();
    let other = next(&puller).await;
    assert_ne!(identify(&other).0, identity.0);
    other.ack().await.unwrap();
}

#[tokio::test]
async fn hung_worker_raises_an_alarm_until_it_makes_progress() {
    // Shorter than the idle timeout of a connection.
    const STEP: Duration = Duration::from_secs(5);

    let gateway = TestTopology::start_with_store(&format!("{JOBS}{ANY_PEER}")).await;
    let url = gateway.url("/jobs");
    let worker = Peer::new();
    let tls = worker.client_tls(&gateway);
    let options = ConsumerOptions::default()
        .with_instance("worker-1")
        .with_prefetch(64);
    let consumer = worker.runtime.queue_consumer(tls.clone(), options);
    consumer.connect(&url).await.unwrap();
    let producer = worker.runtime.queue_producer(tls);
    producer.connect(&url).await.unwrap();
    // Each job also keeps the shared connection alive.
    let pass = async |duration: Duration| {
        let mut jobs = Vec::new();
        for _ in 0..duration.as_secs() / STEP.as_secs() {
            producer.send(b"job").await.unwrap();
            jobs.push(expect(&consumer, "job").await);
            skip_time(STEP).await;
            gateway.sample_alarm("consumer_stuck");
        }
        jobs
    };

    let mut held = pass(Duration::from_secs(20)).await;
    assert_eq!(gateway.sample_alarm("consumer_stuck"), None);
    held.extend(pass(Duration::from_secs(120)).await);
    let alarm = gateway.sample_alarm("consumer_stuck").unwrap();
    assert_eq!(alarm.subject, "/jobs");
    for name in ["worker-1", &worker.key().to_string()] {
        assert!(alarm.message.contains(name), "{}", alarm.message);
    }
    assert!(alarm.remedy.contains("prefetch of 1"), "{}", alarm.remedy);

    for job in held {
        job.ack().await.unwrap();
    }
    for _ in 0..20 {
        pass(STEP).await.remove(0).ack().await.unwrap();
    }
    assert_eq!(gateway.sample_alarm("consumer_stuck"), None);
}

#[tokio::test]
async fn absent_subscription_stays_until_its_place_is_needed() {
    let route = EVENTS.replace("'subscriptions'", "'subscriptions', max_subscriptions = 1");
    let gateway = TestTopology::start_with_store(&format!("{route}{ANY_PEER}")).await;
    let subscribe = async |name: &str| {
        let peer = Peer::new();
        let mut options = ConsumerOptions::default();
        options.durable_name = Some(name.to_owned());
        let tls = peer.client_tls(&gateway);
        let consumer = peer.runtime.queue_consumer(tls, options);
        consumer.connect(&gateway.url("/events")).await?;
        consumer.close().await;
        Ok::<_, Error>(peer)
    };
    let alarm = async |code: &str| {
        for _ in 0..100 {
            skip_time(Duration::from_secs(5)).await;
            if let Some(alarm) = gateway.sample_alarm(code) {
                return alarm;
            }
        }
        panic!("{code} was not raised");
    };
    let owner = subscribe("till").await.unwrap();
    let pusher = owner.runtime.pusher(owner.client_tls(&gateway));
    pusher.connect(&gateway.url("/in")).await.unwrap();
    let meta = TransferMeta::default().with_topic("t");
    pusher.send_confirmed(meta, b"1").await.unwrap();
    assert!(matches!(subscribe("early").await, Err(Error::Rejected)));

    skip_time(Duration::from_hours(2)).await;
    alarm("subscription_abandoned").await;
    skip_time(Duration::from_hours(8 * 24)).await;
    let abandoned = alarm("subscription_abandoned").await;
    assert!(abandoned.message.contains("till"), "{abandoned:?}");
    assert!(
        abandoned.remedy.contains("queues delete /"),
        "{abandoned:?}"
    );
    assert_eq!(gateway.sample_alarm("subscriptions_evicted"), None);

    subscribe("late").await.unwrap();
    assert_eq!(alarm("subscriptions_evicted").await.subject, "/events");
}
