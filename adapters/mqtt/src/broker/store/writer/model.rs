//! Model-based test of the writer, with random operations on a store that fails at random.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use weida_engine::store::KeyRange;

use super::tests::{Fault, FaultyStore, is_committed, writer_on};
use super::*;
use crate::broker::router::test_message;
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{ContentRef, CopyKey, Journal, MessageCopy};
use crate::broker::store::keys::{Table, number_of, queued};
use crate::broker::store::rows::{MessageRow, QueueBody, QueueRow, decode_row};
use crate::codec::QoS;

const QUEUES: [QueueId; 3] = [
    QueueId::Session(StoredKey([1; 16])),
    QueueId::Session(StoredKey([2; 16])),
    QueueId::Shared(StoredKey([3; 16])),
];

/// A small deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// A copy that has not completed.
struct LiveCopy {
    key: CopyKey,
    message: Arc<Message>,
    qos: QoS,
    /// The token that the publisher waits for.
    publisher_token: JournalToken,
    /// The token that PUBREL waits for, once PUBREC is received.
    pubrel_token: Option<JournalToken>,
}

struct Model {
    writer: Arc<StoreWriter>,
    store: Arc<FaultyStore>,
    bodies: BodyRefCounts,
    live: Vec<LiveCopy>,
    next: [u64; 3],
    messages: usize,
    rng: Rng,
}

impl Model {
    fn new(seed: u64) -> Self {
        let store = FaultyStore::new();
        Self {
            writer: writer_on(Arc::clone(&store) as Arc<dyn Store>),
            store,
            bodies: BodyRefCounts::default(),
            live: Vec::new(),
            next: [0; 3],
            messages: 0,
            rng: Rng(seed),
        }
    }

    fn next_key(&mut self) -> CopyKey {
        let queue = self.rng.below(QUEUES.len());
        self.next[queue] += 1;
        (QUEUES[queue], self.next[queue])
    }

    fn queue(&self, live: &LiveCopy, from: Option<CopyKey>) -> JournalToken {
        let copy = MessageCopy {
            seq: live.key.1,
            ..MessageCopy::new(Arc::clone(&live.message), live.qos)
        };
        self.writer.save_copy(live.key.0, &copy, from, true)
    }

    fn publish(&mut self) {
        self.messages += 1;
        let message = test_message(&format!("m{}", self.messages));
        for _ in 0..=self.rng.below(2) {
            let mut live = LiveCopy {
                key: self.next_key(),
                message: Arc::clone(&message),
                qos: [QoS::AtLeastOnce, QoS::ExactlyOnce][self.rng.below(2)],
                publisher_token: JournalToken::COMMITTED,
                pubrel_token: None,
            };
            live.publisher_token = self.queue(&live, None);
            self.live.push(live);
        }
    }

    fn step(&mut self) {
        if self.live.is_empty() {
            return self.publish();
        }
        let index = self.rng.below(self.live.len());
        match self.rng.below(8) {
            0..3 => self.publish(),
            3..5 if self.live[index].pubrel_token.is_none() => {
                let to = self.next_key();
                let from = std::mem::replace(&mut self.live[index].key, to);
                self.queue(&self.live[index], Some(from));
            }
            5 if self.live[index].qos == QoS::ExactlyOnce => {
                let live = &mut self.live[index];
                if live.pubrel_token.is_none() {
                    let token = self.writer.save_pubrec(live.key, &live.message);
                    live.pubrel_token = Some(token);
                }
            }
            _ => {
                let live = self.live.swap_remove(index);
                let content = match live.pubrel_token {
                    Some(_) => ContentRef::Released,
                    None => ContentRef::Message(live.message),
                };
                self.writer.delete_copy(live.key, content);
            }
        }
    }

    /// Returns the stored copies with their topics (`None` after PUBREC), and the IDs of the shared
    /// bodies.
    async fn disk(&self) -> (BTreeMap<Bytes, Option<String>>, BTreeSet<u64>) {
        let rows = self.store.rows.scan(KeyRange::all(), 10_000).await.unwrap();
        let mut bodies = HashMap::new();
        let mut copies = BTreeMap::new();
        for (key, record) in rows {
            if Table::Body.all().contains(&key) {
                let row: MessageRow<'_> = decode_row(&key, &record).unwrap();
                bodies.insert(number_of(&key).unwrap(), row.topic.into_owned());
            } else if Table::Queue.all().contains(&key) || Table::Group.all().contains(&key) {
                let row: QueueRow<'_> = decode_row(&key, &record).unwrap();
                // `B` comes before `G` and `Q`.
                let topic = match row.body {
                    QueueBody::Own(row) => Some(row.topic.into_owned()),
                    // An uncommitted row may lack its body.
                    QueueBody::Shared(id) => Some(bodies.get(&id).cloned().unwrap_or_default()),
                    QueueBody::Released => None,
                };
                copies.insert(key, topic);
            }
        }
        (copies, bodies.into_keys().collect())
    }

    /// Checks that every committed change is in the store.
    async fn assert_committed_changes_are_stored(&self, seed: u64) {
        let (disk, _) = self.disk().await;
        let mut committed: HashMap<&str, usize> = HashMap::new();
        for live in &self.live {
            let topic = live.message.topic().as_str();
            match live.pubrel_token {
                None if is_committed(&self.writer, live.publisher_token) => {
                    *committed.entry(topic).or_default() += 1;
                }
                Some(received) if is_committed(&self.writer, received) => {
                    let key = queued(live.key.0, live.key.1);
                    assert_eq!(
                        disk.get(&key),
                        Some(&None),
                        "seed {seed}: {topic} is received"
                    );
                }
                _ => {}
            }
        }
        for (topic, count) in committed {
            let stored = disk
                .values()
                .flatten()
                .filter(|stored_topic| *stored_topic == topic)
                .count();
            assert!(stored >= count, "seed {seed}: {topic} {stored} of {count}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn committed_changes_survive_random_store_failures() {
    let filters = [
        BatchFilter::All,
        BatchFilter::All,
        BatchFilter::Metadata,
        BatchFilter::Deletions,
        BatchFilter::Probe,
    ];
    let failures = [
        None,
        None,
        Some(Fault::Full),
        Some(Fault::BeforeWrite),
        Some(Fault::AfterWrite),
    ];
    let seeds = std::env::var("WEIDA_SEEDS").map_or(30, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let mut model = Model::new(seed);
        for _ in 0..60 {
            for _ in 0..model.rng.below(5) {
                model.step();
            }
            model.store.fail(failures[model.rng.below(failures.len())]);
            let filter = filters[model.rng.below(filters.len())];
            // Changes made during the write go into the next batch.
            let writer = Arc::clone(&model.writer);
            let mut bodies = std::mem::take(&mut model.bodies);
            let writing = async {
                let _: Result<bool, StoreError> = writer.write(filter, &mut bodies).await;
            };
            let meanwhile = async {
                for _ in 0..3 {
                    model.step();
                }
            };
            tokio::join!(writing, meanwhile);
            model.bodies = bodies;
            model.assert_committed_changes_are_stored(seed).await;
        }
        model.store.fail(None);
        model
            .writer
            .write(BatchFilter::All, &mut model.bodies)
            .await
            .unwrap();
        let (disk, bodies) = model.disk().await;
        let expected = |live: &LiveCopy| {
            let topic = live.message.topic().as_str().to_owned();
            let topic = live.pubrel_token.is_none().then_some(topic);
            (queued(live.key.0, live.key.1), topic)
        };
        let expected: BTreeMap<_, _> = model.live.iter().map(expected).collect();
        assert_eq!(disk, expected, "seed {seed}");
        for live in &model.live {
            assert!(is_committed(&model.writer, live.publisher_token));
        }
        while let Some(live) = model.live.pop() {
            let content = match live.pubrel_token {
                Some(_) => ContentRef::Released,
                None => ContentRef::Message(live.message),
            };
            model.writer.delete_copy(live.key, content);
        }
        model
            .writer
            .write(BatchFilter::All, &mut model.bodies)
            .await
            .unwrap();
        let (disk, left) = model.disk().await;
        assert!(
            disk.is_empty() && left.is_empty(),
            "seed {seed}: {bodies:?}"
        );
        assert_eq!(model.writer.state.lock().pending.size(), 0, "seed {seed}");
    }
}
