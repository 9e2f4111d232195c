//! What a link finds when it comes back, and who has its messages when it does not.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::store::KeyRange;
use weida_bridge::{Envelope, MemoryStore, Principal, Store, Topic};

use super::registry::{Asked, Found, Lease, Termini, Unkept};
use super::rows::{LinkKey, MessageRow, all_termini};
use crate::amqp10::codec::Role;

/// One run of a process over a store.
struct World {
    termini: Arc<Termini>,
    keeping: JoinSet<()>,
    over: CancellationToken,
}

impl World {
    async fn start(store: &Arc<MemoryStore>) -> Self {
        let store = Arc::clone(store) as Arc<dyn Store>;
        let termini = Termini::load(store).await.unwrap();
        let (mut keeping, over) = (JoinSet::new(), CancellationToken::new());
        let (keeper, token) = (Arc::clone(&termini), over.clone());
        keeping.spawn(async move { keeper.keep(token).await });
        Self {
            termini,
            keeping,
            over,
        }
    }

    async fn open(&self, name: &str, life_secs: Option<u32>) -> (Lease, Vec<Found>) {
        self.ask(name, life_secs, false).await.unwrap()
    }

    async fn ask(
        &self,
        name: &str,
        life_secs: Option<u32>,
        goes_on: bool,
    ) -> Result<(Lease, Vec<Found>), Unkept> {
        let principal = Principal::user("ann");
        let asked = Asked {
            key: LinkKey::of("amqp", &principal, "c", name, Role::Receiver),
            listener: "amqp",
            principal: &principal,
            container_id: "c",
            name,
            address: "out",
            life_secs,
            goes_on,
            most: 3,
        };
        self.termini.open(asked).await
    }

    /// The next message that is for whoever comes.
    async fn inherit(&self) -> Found {
        loop {
            let mut left = self.termini.heirless("amqp", "out").await;
            if let Some(found) = self.termini.inherit(&mut left).await.unwrap() {
                return found;
            }
        }
    }

    /// Everything is written, and the process ends.
    async fn end(mut self) {
        self.over.cancel();
        self.keeping.join_next().await.unwrap().unwrap();
    }
}

fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1000, 1 << 20))
}

fn message(payload: &'static str) -> impl FnOnce((&str, &str)) -> MessageRow {
    let payload = Bytes::from_static(payload.as_bytes());
    let envelope = Envelope::new(Topic::default(), payload, Instant::now());
    move |place| MessageRow::new(&envelope, "", place, (0, 0))
}

fn payloads<'a>(found: impl IntoIterator<Item = &'a Found>) -> Vec<Bytes> {
    let payloads = found.into_iter().map(|it| it.envelope.payload.clone());
    payloads.collect()
}

/// What was settled is gone, whoever looks for it and when; the rest is there in its order, also in the next process.
/// [amqp 21 B-11]
#[tokio::test(start_paused = true)]
async fn amqp_b11_a_link_finds_what_it_had_not_settled() {
    let store = store();
    let world = World::start(&store).await;
    let (mut lease, found) = world.open("l", None).await;
    assert!(found.is_empty());
    let mut rows = Vec::new();
    for payload in ["a", "b", "c"] {
        rows.push(lease.put(message(payload)).1.await.unwrap());
    }
    rows.remove(1).forget();
    drop((rows, lease));
    // At once, whether the store has heard of it or not.
    let (lease, found) = world.ask("l", None, true).await.unwrap();
    assert_eq!(payloads(&found), ["a", "c"]);
    drop((lease, found));
    world.end().await;

    let world = World::start(&store).await;
    let shown = world.termini.links().remove(0);
    assert_eq!((&*shown.container_id, shown.messages), ("c", 2));
    assert!(!shown.is_attached && shown.bytes > 2);
    let (mut lease, found) = world.ask("l", None, true).await.unwrap();
    let last = found.last().unwrap().number;
    assert_eq!(payloads(&found), ["a", "c"]);
    assert!(
        lease.put(message("d")).0 > last,
        "message numbers are not reused"
    );
    let unknown = world.ask("other", None, true).await;
    assert!(matches!(unknown, Err(Unkept::Unknown)));
    drop(lease);
    world.end().await;
}

/// The time of a link runs while its client is away, and while the process is; then others get its messages. [amqp 8]
#[tokio::test(start_paused = true)]
async fn amqp_8_a_link_that_is_over_leaves_its_messages_to_others() {
    let store = store();
    let world = World::start(&store).await;
    let (mut lease, _) = world.open("short", Some(60)).await;
    let row = lease.put(message("a")).1.await.unwrap();
    tokio::time::sleep(Duration::from_secs(600)).await;
    drop((row, lease));
    let (mut ended, _) = world.open("ended", None).await;
    let row = ended.put(message("b")).1.await.unwrap();
    drop(row);
    ended.end();
    let ended = world.inherit().await;
    assert_eq!(payloads([&ended]), ["b"]);
    // Somebody has it now, and nobody else finds it.
    let short = world.inherit().await;
    assert_eq!(payloads([&short]), ["a"]);
    let unknown = world.ask("short", Some(60), true).await;
    assert!(matches!(unknown, Err(Unkept::Unknown)));
    // Whoever lets go of one leaves it to the next.
    drop(ended);
    let again = world.inherit().await;
    assert_eq!(payloads([&again]), ["b"]);
    drop((short, again));
    world.end().await;

    // And to the next process.
    let world = World::start(&store).await;
    let left = [world.inherit().await, world.inherit().await];
    let mut left = payloads(&left);
    left.sort();
    assert_eq!(left, ["a", "b"]);
    world.end().await;
}

/// A row that cannot be read costs its link, which hears of it, and no other; its messages go to others. [amqp 8]
#[tokio::test(start_paused = true)]
async fn amqp_8_a_damaged_link_is_refused_alone() {
    let store = store();
    let world = World::start(&store).await;
    let (mut bad, _) = world.open("bad", None).await;
    drop(bad.put(message("a")).1.await.unwrap());
    let rows = store.scan(all_termini(), 10).await.unwrap();
    let (good, _) = world.open("good", None).await;
    drop((bad, good));
    world.end().await;
    let (key, value) = rows.into_iter().next().unwrap();
    let mut damaged = value.to_vec();
    damaged[3] ^= 1;
    let written = store.put(key, damaged.into()).await.unwrap();
    written.await.unwrap();

    let world = World::start(&store).await;
    assert!(matches!(
        world.ask("bad", None, false).await,
        Err(Unkept::Damaged)
    ));
    let (good, _) = world.ask("good", None, true).await.unwrap();
    assert_eq!(payloads([&world.inherit().await]), ["a"]);
    drop(good);
    world.end().await;
    let aside = store.scan(KeyRange::prefix("X"), 10).await.unwrap();
    assert_eq!(aside.len(), 1, "the row is quarantined");
}

/// A client has so many links that are kept, and no more. [amqp 8]
#[tokio::test(start_paused = true)]
async fn amqp_8_a_client_keeps_so_many_links() {
    let store = store();
    let world = World::start(&store).await;
    for name in ["a", "b", "c"] {
        drop(world.open(name, None).await);
    }
    assert!(matches!(
        world.ask("d", None, false).await,
        Err(Unkept::TooMany)
    ));
    let (lease, _) = world.open("a", None).await;
    lease.end();
    drop(world.open("d", None).await);
    world.end().await;
}

/// An operator ends what nobody comes back for; a link whose client is there is its own. [amqp 8]
#[tokio::test(start_paused = true)]
async fn amqp_8_a_forgotten_link_can_be_ended() {
    let store = store();
    let world = World::start(&store).await;
    let (mut away, _) = world.open("away", None).await;
    drop(away.put(message("a")).1.await.unwrap());
    drop(away);
    let (here, _) = world.open("here", None).await;
    assert_eq!((world.termini.end("other"), world.termini.end("c")), (0, 1));
    assert_eq!(payloads([&world.inherit().await]), ["a"]);
    let left = world.termini.links();
    assert_eq!((left.len(), &*left[0].name), (1, "here"));
    drop(here);
    world.end().await;
}
