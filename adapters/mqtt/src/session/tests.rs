//! Sessions over time, without sockets: the whole matrix of wills, expiry, ownership. [mqtt 4] [mqtt 7]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weida_bridge::{Principal, SessionKey, SessionRef};

use super::*;
use crate::auth::{Accepted, Caller};
use crate::codec::{Publish, QoS, TopicName, Will, WillProperties};
use crate::config::{Limits, QueueLimits};
use crate::metrics::ListenerMetrics;

/// Sessions, whoever watches their deadlines, and the wills that were published with their times.
struct World {
    sessions: Arc<Sessions>,
    router: Arc<Router>,
    metrics: Arc<ListenerMetrics>,
    wills: Arc<Wills>,
    start: Instant,
    /// Whether sessions are told to the journal.
    durable: bool,
    _watch: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Wills(
    Mutex<Vec<(u64, String)>>,
    Option<Instant>,
    Arc<ListenerMetrics>,
);

impl Executor for Wills {
    fn publish_will(self: Arc<Self>, _: &Arc<Attachment>, will: Publish) {
        let at = self.1.map_or(0, |start| start.elapsed().as_secs());
        let topic = will.topic.as_str().to_owned();
        self.0.lock().unwrap().push((at, topic));
    }

    fn publishes_on_shutdown(&self) -> bool {
        false
    }

    fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.2
    }
}

impl World {
    fn new() -> Self {
        Self::told_to(Arc::new(InMemory), false)
    }

    fn told_to(journal: Arc<dyn Journal>, durable: bool) -> Self {
        let start = Instant::now();
        let sessions = Arc::new(Sessions::new(&Limits::default(), journal));
        let mut watch = JoinSet::new();
        let watched = Arc::clone(&sessions);
        watch.spawn(async move { watched.watch().await });
        Self {
            sessions,
            router: Arc::new(crate::router::test_router()),
            metrics: Arc::default(),
            wills: Arc::new(Wills(Mutex::default(), Some(start), Arc::default())),
            start,
            durable,
            _watch: watch,
        }
    }

    async fn claim(&self, user: &str, clean_start: bool) -> Result<Claim, NoClaim> {
        let claim = self.knock(user, clean_start).await;
        claim.map(|mut claim| {
            claim.enter();
            claim
        })
    }

    /// As [`claim`](Self::claim), and the client is not told yet that it is in.
    async fn knock(&self, user: &str, clean_start: bool) -> Result<Claim, NoClaim> {
        let (principal, client_id) = (Principal::user(user), Arc::<str>::from("id"));
        let executor: Weak<Wills> = Arc::downgrade(&self.wills);
        let newcomer = Newcomer {
            table_key: TableKey::new("g".into(), None, Arc::clone(&client_id)),
            key: SessionKey::new("g", principal, client_id),
            clean_start,
            survives: true,
            link: Link {
                login: Arc::new(Accepted {
                    principal: Principal::user(user),
                    also: Vec::new(),
                    user: None,
                }),
                access: Arc::default(),
                shown: Arc::new(SessionRef {
                    adapter: "mqtt",
                    listener: "l".into(),
                    principal: None,
                    foreign: "id".into(),
                    address: None,
                }),
                caller: Caller::Net("127.0.0.1:1".parse().unwrap()),
                executor,
            },
            home: Home {
                queue: QueueLimits::default(),
                metrics: Arc::clone(&self.metrics),
                router: Arc::downgrade(&self.router),
                durable: self.durable,
                remembers_repeats: false,
            },
        };
        self.sessions.claim(&newcomer).await
    }

    /// Connects with a will of that delay and an expiry, in seconds.
    async fn connect(&self, delay: u32, expiry: u32) -> Claim {
        let mut claim = self.claim("ann", true).await.unwrap();
        claim.estate.expiry_secs = expiry;
        claim.estate.will = Some(will(delay));
        claim
    }

    async fn until(&self, secs: u64) {
        sleep_until(self.start + Duration::from_secs(secs)).await;
        // Whatever is due at that moment has its turn.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Seconds at which the will was published.
    fn published(&self) -> Vec<u64> {
        let wills = self.wills.0.lock().unwrap();
        wills.iter().map(|(at, _)| *at).collect()
    }
}

fn will(delay: u32) -> Box<Will> {
    Box::new(Will {
        topic: TopicName::parse("will").unwrap(),
        payload: b"gone"[..].into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: WillProperties {
            delay_secs: (delay > 0).then_some(delay),
            ..WillProperties::default()
        },
    })
}

/// A client that returns takes its session from a connection that is still there, as a driver would let it go.
async fn take_over(world: &World, old: Claim, clean_start: bool) -> Claim {
    let letting_go = async {
        while old.attached.ending().is_none() {
            tokio::task::yield_now().await;
        }
        drop(old);
    };
    let (new, ()) = tokio::join!(world.claim("ann", clean_start), letting_go);
    new.unwrap()
}

/// Rows: delay, expiry, and when the will comes after the network was lost at second 10. [mqtt 18 #4]
#[tokio::test(start_paused = true)]
async fn mqtt_7_mqtt_18_4_a_will_waits_for_the_smaller_of_delay_and_expiry() {
    let rows = [
        (0, 0, 10),
        (0, 60, 10),
        (5, 60, 15),
        (5, 5, 15),
        (30, 2, 12),
        (30, 0, 10),
        (7, NEVER, 17),
    ];
    for (delay, expiry, at) in rows {
        let world = World::new();
        let claim = world.connect(delay, expiry).await;
        world.until(10).await;
        assert_eq!(world.published(), [0u64; 0], "{delay} {expiry}");
        drop(claim);
        world.until(100).await;
        assert_eq!(world.published(), [at], "{delay} {expiry}");
    }
}

/// Whoever says goodbye has no will, whatever its delay.
#[tokio::test(start_paused = true)]
async fn mqtt_7_a_goodbye_takes_the_will_back() {
    for (delay, expiry) in [(0, 0), (0, 60), (5, 60), (30, 2)] {
        let world = World::new();
        let mut claim = world.connect(delay, expiry).await;
        claim.estate.will = None;
        drop(claim);
        world.until(100).await;
        assert_eq!(world.published(), [0u64; 0], "{delay} {expiry}");
    }
}

/// Rows: delay, expiry, clean start of who returns at second 3, and when the will comes.
#[tokio::test(start_paused = true)]
async fn mqtt_7_a_return_cancels_a_will_unless_it_starts_clean() {
    let rows = [
        (0, 60, false, vec![0]),
        (0, 60, true, vec![0]),
        (5, 60, false, vec![]),
        (5, 60, true, vec![3]),
        (30, 10, false, vec![]),
        (30, 10, true, vec![3]),
    ];
    for (delay, expiry, clean_start, published) in rows {
        let world = World::new();
        drop(world.connect(delay, expiry).await);
        world.until(3).await;
        let again = world.claim("ann", clean_start).await.unwrap();
        assert_eq!(again.resumed, !clean_start);
        assert_eq!(
            world.published(),
            published,
            "{delay} {expiry} {clean_start}"
        );
        world.until(100).await;
        assert_eq!(world.published(), published, "{delay} {expiry}");
        drop(again);
    }
}

/// Rows: delay, expiry, clean start of who takes over at second 3, whether the will comes then. [mqtt 18 #5]
#[tokio::test(start_paused = true)]
async fn mqtt_7_mqtt_18_5_takeovers_walk_their_row() {
    let rows = [
        (0, 60, false, true),
        (5, 60, false, false),
        (30, 10, false, false),
        (5, 0, false, true),
        (0, 60, true, true),
        (5, 60, true, true),
        (5, 0, true, true),
    ];
    for (delay, expiry, clean_start, comes) in rows {
        let world = World::new();
        let old = world.connect(delay, expiry).await;
        world.until(3).await;
        let new = take_over(&world, old, clean_start).await;
        assert!(new.took_over);
        assert_eq!(new.resumed, expiry > 0 && !clean_start);
        let published = if comes { vec![3] } else { vec![] };
        assert_eq!(world.published(), published, "{delay} {expiry}");
        world.until(100).await;
        assert_eq!(world.published(), published, "{delay} {expiry}");
        drop(new);
    }
}

/// Keeps the newest will and expiry it is told.
#[derive(Debug, Default)]
struct Notes(Mutex<(Option<u32>, u32)>);

impl Journal for Notes {
    fn will(&self, _: crate::store::keys::StoredKey, will: Option<&Will>) -> Token {
        self.0.lock().unwrap().0 = will.and_then(|will| will.properties.delay_secs);
        Token::KEPT
    }

    fn lives(&self, _: crate::store::keys::StoredKey, life: &Life<'_>) -> Token {
        self.0.lock().unwrap().1 = life.expiry_secs;
        Token::KEPT
    }
}

/// A client that comes back while the store hangs is refused in the end. Its session and its will are due as if it had not been there.
/// Rows: when it is refused, and when the will comes. [mqtt 7] [mqtt 4.2]
#[tokio::test(start_paused = true)]
async fn mqtt_7_a_refused_return_takes_no_will_back() {
    for (refused_at, comes) in [(13, 30), (40, 40)] {
        let notes = Arc::new(Notes::default());
        let world = World::told_to(Arc::clone(&notes) as Arc<dyn Journal>, true);
        drop(world.connect(30, 60).await);
        world.until(3).await;
        let mut back = world.knock("ann", false).await.unwrap();
        assert!(back.resumed);
        let _hangs: Token = back.begin(Estate {
            expiry_secs: 600,
            will: Some(will(5)),
            will_stays: false,
        });
        world.until(refused_at).await;
        assert_eq!(*notes.0.lock().unwrap(), (Some(5), 600));
        drop(back);
        if comes > refused_at {
            assert_eq!(*notes.0.lock().unwrap(), (Some(17), 47));
        }
        world.until(59).await;
        assert_eq!((world.published(), world.sessions.len()), (vec![comes], 1));
        world.until(61).await;
        assert_eq!(world.sessions.len(), 0, "the original expiry applies");
    }
    // A session that began with the refused connection ends with it.
    let world = World::new();
    drop(world.knock("ann", false).await.unwrap());
    assert_eq!((world.sessions.len(), world.published()), (0, vec![]));
}

/// A stop of the process ends what waits: its wills go out. [mqtt 7]
#[tokio::test(start_paused = true)]
async fn mqtt_7_a_shutdown_publishes_what_waits() {
    let world = World::new();
    drop(world.connect(30, 60).await);
    world.until(1).await;
    world.sessions.end_all();
    assert_eq!((world.published(), world.sessions.len()), (vec![1], 0));
    assert_eq!(world.metrics.sessions_away.get(), 0);
}

/// A session is gone when its time is over, and nothing of it is left. [mqtt 18 #30]
#[tokio::test(start_paused = true)]
async fn mqtt_4_8_mqtt_18_30_a_session_ends_when_its_time_is_over() {
    let world = World::new();
    let mut claim = world.claim("ann", false).await.unwrap();
    claim.estate.expiry_secs = 3;
    let number = claim.attached.session().number();
    drop(claim);
    world.until(2).await;
    assert_eq!(world.metrics.sessions_away.get(), 1);
    let mut again = world.claim("ann", false).await.unwrap();
    assert_eq!(again.attached.session().number(), number);
    again.estate.expiry_secs = 3;
    drop(again);
    world.until(16).await;
    assert_eq!(world.sessions.len(), 0);
    let late = world.claim("ann", false).await.unwrap();
    assert!(!late.resumed);
    assert_ne!(late.attached.session().number(), number);
}

/// The key belongs to its first principal while the session lives, there or away, and is free afterwards. [mqtt 9.4]
#[tokio::test(start_paused = true)]
async fn mqtt_9_4_the_owner_of_a_key_may_be_away() {
    let world = World::new();
    let mut claim = world.claim("ann", false).await.unwrap();
    claim.estate.expiry_secs = 5;
    for clean_start in [false, true] {
        let other = world.claim("bob", clean_start).await;
        assert_eq!(other.unwrap_err(), NoClaim::OtherPrincipal);
    }
    drop(claim);
    for clean_start in [false, true] {
        let other = world.claim("bob", clean_start).await;
        assert_eq!(other.unwrap_err(), NoClaim::OtherPrincipal);
    }
    world.until(6).await;
    assert!(!world.claim("bob", false).await.unwrap().resumed);
}

/// Looks whether somebody else could have a session's key while its end is told.
#[derive(Debug, Default)]
struct Onlooker {
    sessions: OnceLock<Weak<Sessions>>,
    ends: AtomicUsize,
}

impl Journal for Onlooker {
    fn ended(&self, _: crate::store::keys::StoredKey) -> Token {
        let sessions = self.sessions.get().and_then(Weak::upgrade).unwrap();
        let (tells, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let key = TableKey::new("g".into(), None, "id".into());
            let _: Result<(), _> = tells.send(sessions.contains(&key)); // it was too late
        });
        let seen = told.recv_timeout(Duration::from_millis(50));
        assert_ne!(seen, Ok(false), "the key is free while the old rows exist");
        self.ends.fetch_add(1, Ordering::Relaxed);
        Token::KEPT
    }
}

/// The next session of a key is kept in the same rows: the old ones are gone before anybody can have it. [mqtt 4.2] [mqtt 4.7]
#[tokio::test(start_paused = true)]
async fn mqtt_4_2_a_key_is_free_when_nothing_of_its_session_is_kept() {
    let journal = Arc::new(Onlooker::default());
    let world = World::told_to(Arc::clone(&journal) as Arc<dyn Journal>, true);
    journal
        .sessions
        .set(Arc::downgrade(&world.sessions))
        .unwrap();
    // It expires.
    drop(world.connect(0, 5).await);
    world.until(6).await;
    assert_eq!(journal.ends.load(Ordering::Relaxed), 1);
    // Its client starts anew.
    drop(world.connect(0, 60).await);
    let new = world.claim("ann", true).await.unwrap();
    assert!(!new.resumed);
    assert_eq!(journal.ends.load(Ordering::Relaxed), 2);
    // It ends with its connection.
    drop(new);
    assert_eq!(journal.ends.load(Ordering::Relaxed), 3);
}

/// A connection that does not let go of its session within five seconds keeps it, and the newcomer is told to come again.
/// [mqtt 3.4] [mqtt 4.7]
#[tokio::test(start_paused = true)]
async fn mqtt_3_4_a_takeover_that_takes_too_long_is_refused() {
    let world = World::new();
    let old = world.claim("ann", false).await.unwrap();
    let asked = Instant::now();
    assert_eq!(world.claim("ann", false).await.err(), Some(NoClaim::Busy));
    assert_eq!(asked.elapsed().as_secs(), 5);
    assert_eq!(old.attached.ending(), Some(Ending::TakenOver));
    drop(old);
    assert!(world.claim("ann", false).await.is_ok());
}

/// The gauge has a will from the end of its connection until it is published or taken back. [mqtt 16]
#[tokio::test(start_paused = true)]
async fn mqtt_16_wills_that_wait_are_counted() {
    let world = World::new();
    let pending = || world.wills.2.wills_pending.get();
    drop(world.connect(10, 60).await);
    assert_eq!(pending(), 1);
    let back = world.claim("ann", false).await.unwrap();
    assert_eq!(pending(), 0);
    drop(back);
    drop(world.connect(10, 60).await);
    assert_eq!(pending(), 1);
    world.until(11).await;
    assert_eq!((pending(), world.published()), (0, vec![10]));
}

struct Count(AtomicUsize);

impl std::task::Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// One publisher wakes receivers behind its batch; another that finds little room does not wait for that.
#[test]
fn mqtt_8_2_a_queue_that_fills_wakes_its_reader() {
    let limits = QueueLimits {
        messages: 4,
        ..QueueLimits::default()
    };
    let share = Budget::new(1 << 30).queue();
    let outbound = Outbound::new(limits, Arc::default(), share, Keeper::default());
    let session = Session::for_test("x", outbound);
    let woken = Arc::new(Count(AtomicUsize::new(0)));
    session.waker().register(&Arc::clone(&woken).into());
    let enqueue = |wakes: &mut Wakes| {
        let copy = MessageCopy::new(crate::router::test_message("t"), QoS::AtLeastOnce);
        session.enqueue(copy, None, Some(wakes)).0
    };
    let (mut slow, mut other) = (Wakes::default(), Wakes::default());
    assert_eq!(enqueue(&mut slow), Enqueued::Room);
    assert_eq!(enqueue(&mut other), Enqueued::Room);
    assert_eq!(woken.0.load(Ordering::Relaxed), 0);
    assert_eq!(enqueue(&mut other), Enqueued::Tight);
    assert_eq!(woken.0.load(Ordering::Relaxed), 1);
    session.waker().register(&Arc::clone(&woken).into());
    drop(slow);
    assert_eq!(woken.0.load(Ordering::Relaxed), 2);
}
