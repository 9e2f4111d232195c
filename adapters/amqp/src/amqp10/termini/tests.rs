//! Tests of resuming, expiring and deleting durable links.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::access::account::Accounts;
use weida_engine::store::{KeyRange, StoreClock};
use weida_engine::{Envelope, MemoryStore, Principal, Store, Topic};

use super::registry::{LinkLease, OpenError, OpenRequest, StoredMessage, TerminusRegistry};
use super::rows::{LinkKey, MessageRow, all_termini};
use crate::amqp10::codec::Role;

/// One run of a process on a store.
struct Harness {
    termini: Arc<TerminusRegistry>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Harness {
    async fn start(store: &Arc<MemoryStore>) -> Self {
        let store = Arc::clone(store) as Arc<dyn Store>;
        let termini = TerminusRegistry::load(store, Default::default())
            .await
            .unwrap();
        let mut tasks = JoinSet::new();
        let stop = CancellationToken::new();
        let registry = Arc::clone(&termini);
        let token = stop.clone();
        tasks.spawn(async move { registry.run(token).await });
        Self {
            termini,
            tasks,
            stop,
        }
    }

    async fn open(
        &self,
        name: &str,
        lifetime_secs: Option<u32>,
    ) -> (LinkLease, Vec<StoredMessage>) {
        self.try_open(name, lifetime_secs, false).await.unwrap()
    }

    async fn try_open(
        &self,
        name: &str,
        lifetime_secs: Option<u32>,
        is_resuming: bool,
    ) -> Result<(LinkLease, Vec<StoredMessage>), OpenError> {
        let principal = Principal::user("ann");
        let request = OpenRequest {
            key: LinkKey::new("amqp", &principal, "c", name, Role::Receiver),
            listener: "amqp",
            account: Arc::<Accounts>::default().get(&principal),
            container_id: "c",
            name,
            address: "out",
            lifetime_secs,
            is_resuming,
            max_links: 3,
        };
        self.termini.open(request).await
    }

    /// Returns the next orphaned message.
    async fn next_orphan(&self) -> StoredMessage {
        loop {
            let mut cursor = self.termini.next_orphans("amqp", "out").await;
            if let Some(stored) = self.termini.next_orphan(&mut cursor).await.unwrap() {
                return stored;
            }
        }
    }

    /// Flushes all writes and ends the run.
    async fn shutdown(mut self) {
        self.stop.cancel();
        self.tasks.join_next().await.unwrap().unwrap();
    }
}

fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1000, 1 << 20))
}

fn message(payload: &'static str) -> impl FnOnce((&str, &str), &StoreClock) -> MessageRow {
    let payload = Bytes::from_static(payload.as_bytes());
    let envelope = Envelope::new(Topic::default(), payload, Instant::now());
    move |location, clock| MessageRow::new(&envelope, "", location, (0, 0), clock)
}

fn payloads<'a>(stored: impl IntoIterator<Item = &'a StoredMessage>) -> Vec<Bytes> {
    let payloads = stored
        .into_iter()
        .map(|message| message.envelope.payload.clone());
    payloads.collect()
}

#[tokio::test(start_paused = true)]
async fn link_resumes_although_a_full_store_cannot_update_it() {
    let store = Arc::new(MemoryStore::new(1000, 4096));
    let harness = Harness::start(&store).await;
    let (mut lease, _) = harness.open("l", None).await;
    drop(lease.put(message("a")).1.await.unwrap());
    drop(lease);
    harness.shutdown().await;
    let free = 4096 - store.stats().await.unwrap().bytes as usize;
    let filled = store.put("z".into(), vec![0; free - 1].into()).await;
    filled.unwrap().await.unwrap();
    let harness = Harness::start(&store).await;
    // The lifetime makes the row longer.
    let (_lease, stored) = harness.open("l", Some(100_000)).await;
    assert_eq!(payloads(&stored), ["a"]);
}

/// Settled messages never reappear. The others are restored in order, also after a restart.
#[tokio::test(start_paused = true)]
async fn resumed_link_gets_its_unsettled_messages() {
    let store = store();
    let harness = Harness::start(&store).await;
    let (mut lease, stored) = harness.open("l", None).await;
    assert!(stored.is_empty());
    let mut rows = Vec::new();
    for payload in ["a", "b", "c"] {
        rows.push(lease.put(message(payload)).1.await.unwrap());
    }
    rows.remove(1).delete();
    drop((rows, lease));
    // This holds immediately, even before the deletion is flushed.
    let (lease, stored) = harness.try_open("l", None, true).await.unwrap();
    assert_eq!(payloads(&stored), ["a", "c"]);
    drop((lease, stored));
    harness.shutdown().await;

    let harness = Harness::start(&store).await;
    let info = harness.termini.links().remove(0);
    assert_eq!((&*info.container_id, info.messages), ("c", 2));
    assert!(!info.is_attached && info.bytes > 2);
    let (mut lease, stored) = harness.try_open("l", None, true).await.unwrap();
    let last = stored.last().unwrap().number;
    assert_eq!(payloads(&stored), ["a", "c"]);
    assert!(
        lease.put(message("d")).0 > last,
        "message numbers are not reused"
    );
    let unknown = harness.try_open("other", None, true).await;
    assert!(matches!(unknown, Err(OpenError::Unknown)));
    drop(lease);
    harness.shutdown().await;
}

/// The timeout runs only while the link is detached. When it expires, other receivers get the
/// messages.
#[tokio::test(start_paused = true)]
async fn deleted_link_leaves_its_messages_to_other_receivers() {
    let store = store();
    let harness = Harness::start(&store).await;
    let (mut lease, _) = harness.open("short", Some(60)).await;
    let row = lease.put(message("a")).1.await.unwrap();
    tokio::time::sleep(Duration::from_secs(600)).await;
    drop((row, lease));
    let (mut ended, _) = harness.open("ended", None).await;
    let row = ended.put(message("b")).1.await.unwrap();
    drop(row);
    ended.close();
    let ended = harness.next_orphan().await;
    assert_eq!(payloads([&ended]), ["b"]);
    // A checked-out message is not returned twice.
    let short = harness.next_orphan().await;
    assert_eq!(payloads([&short]), ["a"]);
    let unknown = harness.try_open("short", Some(60), true).await;
    assert!(matches!(unknown, Err(OpenError::Unknown)));
    // A released message is orphaned again.
    drop(ended);
    let again = harness.next_orphan().await;
    assert_eq!(payloads([&again]), ["b"]);
    drop((short, again));
    harness.shutdown().await;

    // Orphans survive a restart.
    let harness = Harness::start(&store).await;
    let remaining = [harness.next_orphan().await, harness.next_orphan().await];
    let mut remaining = payloads(&remaining);
    remaining.sort();
    assert_eq!(remaining, ["a", "b"]);
    harness.shutdown().await;
}

/// A corrupt row affects only its own link, whose messages go to other receivers.
#[tokio::test(start_paused = true)]
async fn corrupt_link_does_not_affect_other_links() {
    let store = store();
    let harness = Harness::start(&store).await;
    let (mut bad, _) = harness.open("bad", None).await;
    drop(bad.put(message("a")).1.await.unwrap());
    let rows = store.scan(all_termini(), 10).await.unwrap();
    let (good, _) = harness.open("good", None).await;
    drop((bad, good));
    harness.shutdown().await;
    let (key, value) = rows.into_iter().next().unwrap();
    let mut corrupt = value.to_vec();
    corrupt[3] ^= 1;
    let written = store.put(key, corrupt.into()).await.unwrap();
    written.await.unwrap();

    let harness = Harness::start(&store).await;
    assert!(matches!(
        harness.try_open("bad", None, false).await,
        Err(OpenError::Corrupt)
    ));
    let (good, _) = harness.try_open("good", None, true).await.unwrap();
    assert_eq!(payloads([&harness.next_orphan().await]), ["a"]);
    drop(good);
    harness.shutdown().await;
    let quarantined = store.scan(KeyRange::prefix("X"), 10).await.unwrap();
    assert_eq!(quarantined.len(), 1, "the row is quarantined");
}

#[tokio::test(start_paused = true)]
async fn durable_links_are_limited_per_principal() {
    let store = store();
    let harness = Harness::start(&store).await;
    for name in ["a", "b", "c"] {
        drop(harness.open(name, None).await);
    }
    assert!(matches!(
        harness.try_open("d", None, false).await,
        Err(OpenError::TooMany)
    ));
    let (lease, _) = harness.open("a", None).await;
    lease.close();
    drop(harness.open("d", None).await);
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn only_links_that_are_long_absent_are_purged() {
    let hour = Duration::from_hours(1);
    let store = store();
    let harness = Harness::start(&store).await;
    drop(harness.open("abandoned", None).await);
    drop(harness.open("returned", None).await);
    let (recent, _) = harness.open("recent", None).await;
    tokio::time::sleep(2 * hour).await;
    drop(recent);
    let links = harness.termini.links();
    let numbers = links.iter().map(|link| link.number).collect();
    let (returned, _) = harness.open("returned", None).await;

    assert_eq!(harness.termini.delete_absent(&numbers, hour), 1);
    let links = harness.termini.links();
    let mut left = Vec::from_iter(links.iter().map(|link| (&*link.name, link.absence)));
    left.sort_unstable();
    assert_eq!(left, [("recent", Some(Duration::ZERO)), ("returned", None)]);
    drop(returned);
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn absence_after_a_crash_starts_only_once() {
    let store = store();
    let harness = Harness::start(&store).await;
    let (attached, _) = harness.open("crashed", None).await;
    // Nothing writes the detach after the shutdown.
    harness.shutdown().await;
    drop(attached);
    let mut stored = Vec::new();
    for _ in 0..3 {
        stored.push(store.scan(all_termini(), 10).await.unwrap());
        let harness = Harness::start(&store).await;
        assert!(harness.termini.links()[0].absence.is_some());
        tokio::time::sleep(Duration::from_secs(60)).await;
        harness.shutdown().await;
    }
    assert_ne!(stored[0], stored[1]);
    assert_eq!(stored[1], stored[2]);
}

/// An operator can delete a detached link, but not an attached one.
#[tokio::test(start_paused = true)]
async fn only_detached_links_can_be_deleted() {
    let store = store();
    let harness = Harness::start(&store).await;
    let (mut detached, _) = harness.open("away", None).await;
    drop(detached.put(message("a")).1.await.unwrap());
    drop(detached);
    let (attached, _) = harness.open("here", None).await;
    for link in harness.termini.links() {
        let deleted = harness.termini.delete_by_number(link.number);
        assert_eq!(deleted, usize::from(&*link.name == "away"));
    }
    assert_eq!(payloads([&harness.next_orphan().await]), ["a"]);
    let remaining = harness.termini.links();
    assert_eq!((remaining.len(), &*remaining[0].name), (1, "here"));
    drop(attached);
    harness.shutdown().await;
}
