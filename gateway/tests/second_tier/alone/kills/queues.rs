//! Kills a gateway and the consumers of its queues under load. No confirmed message may be lost.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weida::{
    Acknowledgement, ClientTls, ConsumerOptions, Identity, Limits, ReconnectPolicy, Runtime,
    RuntimeConfig, Trust,
};
use weida_testkit::{TIMEOUT, eventually, free_address};

use crate::alone::kills::start;

const RETRY: Duration = Duration::from_millis(20);

type Numbers = Arc<Mutex<HashSet<u64>>>;

/// Returns a runtime that quickly notices a killed gateway.
fn runtime() -> Runtime {
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: RETRY,
            max: 5 * RETRY,
            ..ReconnectPolicy::default()
        },
        limits: Limits {
            keep_alive: 5 * RETRY,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    Runtime::new(config).unwrap()
}

fn new_peer() -> ClientTls {
    ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap())
}

/// Records and acknowledges messages. Aborting the task drops its runtime with the messages that it
/// has prefetched.
async fn consume(url: String, tls: ClientTls, name: Option<String>, received: Numbers) {
    let mut options = ConsumerOptions::default();
    options.durable_name = name;
    let consumer = runtime().queue_consumer(tls, options);
    while consumer.connect(&url).await.is_err() {
        sleep(RETRY).await;
    }
    loop {
        let message = consumer.recv().await.unwrap();
        let number = u64::from_be_bytes(message.payload().try_into().unwrap());
        received.lock().unwrap().insert(number);
        message.ack_pipelined();
    }
}

/// Producers fill `/jobs` and `/feed`. Workers share `/jobs`. The gateway itself consumes `/feed`
/// into two durable subscriptions, of which one is absent until the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_of_the_gateway_and_its_consumers_lose_no_confirmed_message() {
    let long = std::env::var_os("WEIDA_LONG").is_some();
    let kills = if long { 100 } else { 5 };
    let folder = tempfile::tempdir().unwrap();
    let address = free_address();
    let identity = Identity::generate().unwrap();
    let url = format!("weida://{}@{address}", identity.fingerprint().unwrap());
    let key_file = folder.path().join("key");
    std::fs::write(&key_file, identity.to_pem().unwrap()).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(key_file, mode).unwrap();
    let config = format!(
        "gateway.data_dir = 'data'\nidentity.key_file = 'key'\nadmin.bind = '127.0.0.1:0'
        store.min_free_disk = '0B'
        listener = [{{ name = 'weida', protocol = 'weida', bind = '{address}' }}]
        acl = [{{ principals = ['peer:*'], publish = ['*'], subscribe = ['*'] }}]
        [[route]]\nname = 'jobs'\nfrom = {{ weida = '/jobs' }}
        to = {{ weida = '/jobs', pattern = 'queue' }}
        [[route]]\nname = 'feed'\nfrom = {{ weida = '/feed' }}
        to = {{ weida = '/feed', pattern = 'queue' }}
        [[route]]\nname = 'events'\nfrom = {{ weida = '{url}/feed', pattern = 'queue' }}
        to = {{ weida = '/events', pattern = 'subscriptions', max_messages = 5000000 }}"
    );
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    let (mut process, _) = start(folder.path()).await;

    let [jobs, online, absent] = [(); 3].map(|()| Numbers::default());
    let keys = [new_peer(), new_peer()];
    let subscriber = |key: usize, received: &Numbers| {
        let url = format!("{url}/events");
        let name = Some("site".to_owned());
        consume(url, keys[key].clone(), name, Arc::clone(received))
    };
    for key in &keys {
        let options = ConsumerOptions::default().with_durable_name("site");
        let consumer = runtime().queue_consumer(key.clone(), options);
        consumer.connect(&format!("{url}/events")).await.unwrap();
        consumer.close().await;
    }
    let start_consumers = || {
        let mut consumers = JoinSet::new();
        consumers.spawn(subscriber(0, &online));
        for _ in 0..2 {
            let url = format!("{url}/jobs");
            let received = Arc::clone(&jobs);
            consumers.spawn(consume(url, new_peer(), None, received));
        }
        consumers
    };

    let mut producers = JoinSet::new();
    let next = Arc::new(AtomicU64::new(0));
    let confirmed = [Numbers::default(), Numbers::default()];
    for (path, confirmed) in ["/jobs", "/feed"].into_iter().zip(&confirmed) {
        let producer = Arc::new(runtime().queue_producer(new_peer()));
        producer.connect(&format!("{url}{path}")).await.unwrap();
        for _ in 0..8 {
            let producer = Arc::clone(&producer);
            let next = Arc::clone(&next);
            let confirmed = Arc::clone(confirmed);
            producers.spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    match producer.send(&number.to_be_bytes()).await {
                        Ok(level) => {
                            assert_eq!(level, Acknowledgement::Stored);
                            confirmed.lock().unwrap().insert(number);
                        }
                        Err(_) => sleep(RETRY).await,
                    }
                }
            });
        }
    }
    let count = |numbers: &Numbers| numbers.lock().unwrap().len();
    let mut consumers = start_consumers();
    for kill in 0..2 * kills {
        let targets = [&jobs, &online].map(|received| (received, count(received) + 50 + kill % 7));
        let is_reached = |(received, target): &(&Numbers, usize)| count(received) >= *target;
        let busy = eventually(|| targets.iter().all(is_reached), TIMEOUT).await;
        assert!(busy, "no progress after kill {kill}");
        if kill % 2 == 0 {
            process.kill().unwrap();
            (process, _) = start(folder.path()).await;
        } else {
            consumers.shutdown().await;
            consumers = start_consumers();
        }
    }
    assert!(producers.try_join_next().is_none(), "a producer failed");
    producers.shutdown().await;
    consumers.spawn(subscriber(1, &absent));
    for (name, queue, received) in [
        ("jobs", 0, &jobs),
        ("online", 1, &online),
        ("absent", 1, &absent),
    ] {
        let mut missing = confirmed[queue].lock().unwrap().clone();
        let total = missing.len();
        // The backlog grows with the kills, so the time limit is for each step of its delivery.
        while !missing.is_empty() {
            let before = missing.len();
            let has_progressed = || {
                for number in received.lock().unwrap().drain() {
                    missing.remove(&number);
                }
                missing.len() < before
            };
            let is_flowing = eventually(has_progressed, TIMEOUT).await;
            assert!(is_flowing, "{name} lacks {before} of {total}");
        }
    }
    let all: usize = confirmed.iter().map(count).sum();
    println!("{kills} kills each of the gateway and the consumers, {all} confirmed, none missing");
}
