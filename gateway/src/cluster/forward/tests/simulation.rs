//! Runs seeded sequences of traffic, broken channels, reloads, renames, handovers and crashes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::sleep;
use weida_bridge::cluster::Shard;
use weida_bridge::{AckAction, Outcome, SinkHandle, SourceHandle};

use super::harness::{Link, TestShard, message, number, routes};
use crate::config::Config;
use crate::storage::tests::FaultyStore;

/// A publisher that sends its unacknowledged messages again when it reconnects.
struct Client {
    id: String,
    source: SourceHandle,
    published: u64,
    unacknowledged: BTreeSet<u64>,
    delivered: u64,
}

impl Client {
    fn publish(&mut self) {
        self.published += 1;
        self.unacknowledged.insert(self.published);
        let envelope = message(&self.id, self.published);
        self.source.push(Some(self.published), envelope);
    }

    fn reconnect(&mut self, shard: &TestShard) {
        self.source.reset();
        self.source = shard.source();
        for &number in &self.unacknowledged {
            self.source.push(Some(number), message(&self.id, number));
        }
    }

    fn poll(&mut self) {
        let mut acks = Vec::new();
        while self.source.acks(&mut acks).now_or_never().is_some() {}
        for ack in acks {
            assert_eq!(ack.action, AckAction::Acknowledge, "{ack:?}");
            assert!(ack.tag <= self.delivered, "acknowledged before delivery");
            self.unacknowledged.remove(&ack.tag);
        }
    }
}

fn deliver(sinks: &mut [SinkHandle], clients: &mut [Client], max: usize) {
    for sink in sinks {
        deliver_from(sink, clients, max);
    }
}

fn deliver_from(sink: &mut SinkHandle, clients: &mut [Client], max: usize) {
    let mut batch = Vec::new();
    sink.recv_many(&mut batch, max).now_or_never();
    for delivery in batch {
        let (topic, number) = (delivery.envelope.topic.as_str(), number(&delivery));
        let client = clients
            .iter_mut()
            .find(|client| client.id == topic)
            .unwrap();
        assert!(number <= client.delivered + 1, "{topic}: {number} overtook");
        assert_eq!(delivery.envelope.via.len(), 1, "the rules must run once");
        client.delivered = client.delivered.max(number);
        sink.complete([(delivery.id, Outcome::Receipt)]);
    }
}

async fn simulate(seed: u64, configs: &[[Config; 3]; 2]) {
    let (mut rng, link) = (StdRng::seed_from_u64(seed), Link::new());
    let start = async |index: usize, epoch| {
        let config = configs[index][0].clone();
        TestShard::start_with(&link, Shard { index, epoch }, config, &FaultyStore::new()).await
    };
    let (mut primary, mut other) = (start(0, 0).await, start(1, 0).await);
    let (mut sinks, mut versions) = (vec![primary.sink()], [0, 0]);
    let mut clients = ["a", "b", "c"].map(|id| Client {
        id: id.into(),
        source: other.source(),
        published: 0,
        unacknowledged: BTreeSet::new(),
        delivered: 0,
    });
    for step in 1..300 {
        let client = &mut clients[rng.random_range(0..3)];
        match rng.random_range(0..40) {
            0 | 1 => link.cut(),
            2 => client.reconnect(&other),
            3 => {
                match rng.random() {
                    true => assert_eq!(primary.drain().await.lost, 0),
                    false => drop(primary),
                }
                sleep(Duration::from_millis(rng.random_range(0..2000))).await;
                primary = start(0, step).await;
                (sinks, versions[0]) = (vec![primary.sink()], 0);
            }
            4 => {
                match rng.random() {
                    true => assert_eq!(other.drain().await.tasks_aborted, 0),
                    false => drop(other),
                }
                (other, versions[1]) = (start(1, step).await, 0);
                clients
                    .iter_mut()
                    .for_each(|client| client.reconnect(&other));
            }
            5 => {
                versions[0] = (versions[0] + 1) % 3;
                primary.reload(configs[0][versions[0]].clone()).await;
                sinks.push(primary.sink());
            }
            6 => {
                versions[1] = (versions[1] + 1) % 3;
                other.reload(configs[1][versions[1]].clone()).await;
            }
            7 | 8 => {
                primary.route().engine().set_paused(rng.random_bool(0.3));
            }
            9..=18 => (0..rng.random_range(1..6)).for_each(|_| client.publish()),
            19..=28 => deliver(&mut sinks, &mut clients, rng.random_range(1..20)),
            29..=34 => tokio::task::yield_now().await,
            _ => sleep(Duration::from_millis(rng.random_range(1..200))).await,
        }
        clients.iter_mut().for_each(Client::poll);
    }
    primary.route().engine().set_paused(false);
    for _ in 0..500 {
        deliver(&mut sinks, &mut clients, 64);
        sleep(Duration::from_millis(20)).await;
        clients.iter_mut().for_each(Client::poll);
    }
    for client in &clients {
        assert_eq!(client.unacknowledged, BTreeSet::new(), "seed {seed}");
    }
    assert_eq!(primary.counters().difference(), 0, "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn nothing_acknowledged_is_lost_and_order_holds_under_faults() {
    let configs = [false, true].map(|is_forwarded| {
        let keys = |size| format!("buffer.messages = {size}\nmax_in_flight = 4");
        [("r", 4), ("r", 16), ("s", 16)]
            .map(|(name, size)| routes(&[(name, "*")], &keys(size), is_forwarded))
    });
    for seed in 0..20 {
        Box::pin(simulate(seed, &configs)).await;
    }
}
