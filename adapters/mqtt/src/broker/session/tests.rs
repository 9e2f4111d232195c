//! Tests of wills, session expiry and takeovers, in virtual time and without sockets.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weida_engine::access::auth::Identity;
use weida_engine::{Principal, SessionKey, SessionRef};

use super::*;
use crate::broker::auth::ClientAddr;
use crate::broker::router::Router;
use crate::codec::{Publish, QoS, TopicName, Will, WillProperties};
use crate::config::{Limits, QueueLimits};
use crate::metrics::ListenerMetrics;

/// A session table with its deadline task and a record of the published wills.
struct Fixture {
    sessions: Arc<SessionTable>,
    router: Arc<Router>,
    metrics: Arc<ListenerMetrics>,
    wills: Arc<WillRecorder>,
    start: Instant,
    /// Whether sessions are written to the journal.
    durable: bool,
    _deadline_task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct WillRecorder(
    Mutex<Vec<(u64, String)>>,
    Option<Instant>,
    Arc<ListenerMetrics>,
);

impl WillPublisher for WillRecorder {
    fn publish_will(self: Arc<Self>, _: &Arc<ConnectionHandle>, will: Publish) {
        let at = self.1.map_or(0, |start| start.elapsed().as_secs());
        let topic = will.topic.as_str().to_owned();
        self.0.lock().push((at, topic));
    }

    fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.2
    }
}

impl Fixture {
    fn new() -> Self {
        Self::with_journal(Arc::new(NoopJournal), false)
    }

    fn with_journal(journal: Arc<dyn Journal>, durable: bool) -> Self {
        let start = Instant::now();
        let sessions = Arc::new(SessionTable::new(&Limits::default(), journal));
        let mut deadline_task = JoinSet::new();
        let table = Arc::clone(&sessions);
        deadline_task.spawn(async move { table.run_deadlines().await });
        Self {
            sessions,
            router: Arc::new(crate::broker::router::test_router()),
            metrics: Arc::default(),
            wills: Arc::new(WillRecorder(Mutex::default(), Some(start), Arc::default())),
            start,
            durable,
            _deadline_task: deadline_task,
        }
    }

    async fn acquire(&self, user: &str, clean_start: bool) -> Result<SessionGuard, AcquireError> {
        let guard = self.acquire_unconfirmed(user, clean_start).await;
        guard.map(|mut guard| {
            guard.confirm();
            guard
        })
    }

    /// Like [`acquire`](Self::acquire), without confirming the connection.
    async fn acquire_unconfirmed(
        &self,
        user: &str,
        clean_start: bool,
    ) -> Result<SessionGuard, AcquireError> {
        let key = SessionKey::new("g", Principal::user(user), "id");
        let will_publisher: Weak<WillRecorder> = Arc::downgrade(&self.wills);
        let request = SessionRequest {
            table_key: TableKey::new(key.clone(), crate::config::ClientIdScope::Global),
            key,
            clean_start,
            persistent: true,
            has_evicted: false,
            info: ConnectionInfo {
                identity: Identity::user(user),
                tls: None,
                access: Arc::default(),
                session_ref: Arc::new(SessionRef {
                    adapter: "mqtt",
                    listener: "l".into(),
                    principal: None,
                    claims: None,
                    client_id: "id".into(),
                    address: None,
                }),
                peer_addr: ClientAddr::Net("127.0.0.1:1".parse().unwrap()),
                will_publisher,
            },
            settings: SessionSettings {
                queue: QueueLimits::default(),
                budget: MemoryBudget::new(1 << 30),
                principal_limits: PrincipalLimits::NONE,
                slots: SessionSlots::new(crate::broker::quota::Quota::with_limit(1)),
                metrics: Arc::clone(&self.metrics),
                router: Arc::<Router>::downgrade(&self.router),
                durable: self.durable,
            },
        };
        self.sessions.acquire(&request).await
    }

    /// Connects with the given will delay and session expiry, in seconds.
    async fn connect(&self, delay: u32, expiry: u32) -> SessionGuard {
        let mut guard = self.acquire("ann", true).await.unwrap();
        guard.on_disconnect.expiry_secs = expiry;
        guard.on_disconnect.will = Some(will(delay));
        guard
    }

    async fn advance_to(&self, secs: u64) {
        sleep_until(self.start + Duration::from_secs(secs)).await;
        // Let the deadline task run.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Returns the times, in seconds, at which wills were published.
    fn will_times(&self) -> Vec<u64> {
        let wills = self.wills.0.lock();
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

/// Takes the session over from `old`, which is released as a driver would release it.
async fn take_over(fixture: &Fixture, old: SessionGuard, clean_start: bool) -> SessionGuard {
    let release = async {
        while old.client_handle.close_reason().is_none() {
            tokio::task::yield_now().await;
        }
        drop(old);
    };
    let (new, ()) = tokio::join!(fixture.acquire("ann", clean_start), release);
    new.unwrap()
}

/// Cases: will delay, session expiry, and publish time after a disconnect at second 10.
#[tokio::test(start_paused = true)]
async fn a_will_waits_for_the_smaller_of_delay_and_expiry() {
    let cases = [
        (0, 0, 10),
        (0, 60, 10),
        (5, 60, 15),
        (5, 5, 15),
        (30, 2, 12),
        (30, 0, 10),
        (7, NEVER_EXPIRES, 17),
    ];
    for (delay, expiry, at) in cases {
        let fixture = Fixture::new();
        let guard = fixture.connect(delay, expiry).await;
        fixture.advance_to(10).await;
        assert_eq!(fixture.will_times(), [0u64; 0], "{delay} {expiry}");
        drop(guard);
        fixture.advance_to(100).await;
        assert_eq!(fixture.will_times(), [at], "{delay} {expiry}");
    }
}

#[tokio::test(start_paused = true)]
async fn normal_disconnect_discards_the_will() {
    for (delay, expiry) in [(0, 0), (0, 60), (5, 60), (30, 2)] {
        let fixture = Fixture::new();
        let mut guard = fixture.connect(delay, expiry).await;
        guard.on_disconnect.will = None;
        drop(guard);
        fixture.advance_to(100).await;
        assert_eq!(fixture.will_times(), [0u64; 0], "{delay} {expiry}");
    }
}

/// Cases: will delay, session expiry, Clean Start of the reconnect at second 3, and publish times.
#[tokio::test(start_paused = true)]
async fn reconnect_cancels_the_will_unless_clean_start() {
    let cases = [
        (0, 60, false, vec![0]),
        (0, 60, true, vec![0]),
        (5, 60, false, vec![]),
        (5, 60, true, vec![3]),
        (30, 10, false, vec![]),
        (30, 10, true, vec![3]),
    ];
    for (delay, expiry, clean_start, published) in cases {
        let fixture = Fixture::new();
        drop(fixture.connect(delay, expiry).await);
        fixture.advance_to(3).await;
        let reconnected = fixture.acquire("ann", clean_start).await.unwrap();
        assert_eq!(reconnected.resumed, !clean_start);
        assert_eq!(
            fixture.will_times(),
            published,
            "{delay} {expiry} {clean_start}"
        );
        fixture.advance_to(100).await;
        assert_eq!(fixture.will_times(), published, "{delay} {expiry}");
        drop(reconnected);
    }
}

/// Cases: will delay, session expiry, Clean Start of the takeover at second 3, and whether the will
/// is published.
#[tokio::test(start_paused = true)]
async fn takeover_publishes_the_will_unless_delayed_and_resumed() {
    let cases = [
        (0, 60, false, true),
        (5, 60, false, false),
        (30, 10, false, false),
        (5, 0, false, true),
        (0, 60, true, true),
        (5, 60, true, true),
        (5, 0, true, true),
    ];
    for (delay, expiry, clean_start, will_published) in cases {
        let fixture = Fixture::new();
        let old = fixture.connect(delay, expiry).await;
        fixture.advance_to(3).await;
        let new = take_over(&fixture, old, clean_start).await;
        assert!(new.took_over);
        assert_eq!(new.resumed, expiry > 0 && !clean_start);
        let published = if will_published { vec![3] } else { vec![] };
        assert_eq!(fixture.will_times(), published, "{delay} {expiry}");
        fixture.advance_to(100).await;
        assert_eq!(fixture.will_times(), published, "{delay} {expiry}");
        drop(new);
    }
}

/// A journal that records the latest will delay and session expiry.
#[derive(Debug, Default)]
struct RecordingJournal(Mutex<(Option<u32>, u32)>);

impl Journal for RecordingJournal {
    fn save_will(&self, _: StoredKey, will: Option<&Will>) -> JournalToken {
        self.0.lock().0 = will.and_then(|will| will.properties.delay_secs);
        JournalToken::COMMITTED
    }

    fn save_session(&self, _: StoredKey, record: &SessionRecord<'_>) -> JournalToken {
        self.0.lock().1 = record.expiry_secs;
        JournalToken::COMMITTED
    }
}

/// A reconnect that is refused because the store hangs must not change the deadlines. Cases: time
/// of the refusal and of the will.
#[tokio::test(start_paused = true)]
async fn refused_reconnect_does_not_cancel_the_will() {
    for (refused_at, will_published) in [(13, 30), (40, 40)] {
        let journal = Arc::new(RecordingJournal::default());
        let fixture = Fixture::with_journal(Arc::clone(&journal) as Arc<dyn Journal>, true);
        drop(fixture.connect(30, 60).await);
        fixture.advance_to(3).await;
        let mut reconnected = fixture.acquire_unconfirmed("ann", false).await.unwrap();
        assert!(reconnected.resumed);
        let _pending: JournalToken = reconnected.persist(
            DisconnectPolicy {
                expiry_secs: 600,
                will: Some(will(5)),
                keep_will_stored: false,
            },
            false,
        );
        fixture.advance_to(refused_at).await;
        assert_eq!(*journal.0.lock(), (Some(5), 600));
        drop(reconnected);
        if will_published > refused_at {
            assert_eq!(*journal.0.lock(), (Some(17), 47));
        }
        fixture.advance_to(59).await;
        assert_eq!(
            (fixture.will_times(), fixture.sessions.len()),
            (vec![will_published], 1)
        );
        fixture.advance_to(61).await;
        assert_eq!(fixture.sessions.len(), 0, "the original expiry applies");
    }
    // A session created by the refused connection ends with it.
    let fixture = Fixture::new();
    drop(fixture.acquire_unconfirmed("ann", false).await.unwrap());
    assert_eq!((fixture.sessions.len(), fixture.will_times()), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn shutdown_publishes_delayed_wills() {
    let fixture = Fixture::new();
    drop(fixture.connect(30, 60).await);
    fixture.advance_to(1).await;
    fixture.sessions.end_all();
    assert_eq!((fixture.will_times(), fixture.sessions.len()), (vec![1], 0));
    assert_eq!(fixture.metrics.sessions_offline.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_it_expires() {
    let fixture = Fixture::new();
    let mut guard = fixture.acquire("ann", false).await.unwrap();
    guard.on_disconnect.expiry_secs = 3;
    let number = guard.client_handle.session().number();
    drop(guard);
    fixture.advance_to(2).await;
    assert_eq!(fixture.metrics.sessions_offline.get(), 1);
    let mut reconnected = fixture.acquire("ann", false).await.unwrap();
    assert_eq!(reconnected.client_handle.session().number(), number);
    reconnected.on_disconnect.expiry_secs = 3;
    drop(reconnected);
    fixture.advance_to(16).await;
    assert_eq!(fixture.sessions.len(), 0);
    let late = fixture.acquire("ann", false).await.unwrap();
    assert!(!late.resumed);
    assert_ne!(late.client_handle.session().number(), number);
}

#[tokio::test(start_paused = true)]
async fn client_id_belongs_to_its_principal_until_the_session_ends() {
    let fixture = Fixture::new();
    let mut guard = fixture.acquire("ann", false).await.unwrap();
    guard.on_disconnect.expiry_secs = 5;
    for clean_start in [false, true] {
        let other = fixture.acquire("bob", clean_start).await;
        assert_eq!(other.unwrap_err(), AcquireError::OtherPrincipal);
    }
    drop(guard);
    for clean_start in [false, true] {
        let other = fixture.acquire("bob", clean_start).await;
        assert_eq!(other.unwrap_err(), AcquireError::OtherPrincipal);
    }
    fixture.advance_to(6).await;
    assert!(!fixture.acquire("bob", false).await.unwrap().resumed);
}

/// A journal that checks that a session's key is not free while the session is being deleted.
#[derive(Debug, Default)]
struct KeyCheckingJournal {
    sessions: OnceLock<Weak<SessionTable>>,
    ends: AtomicUsize,
}

impl Journal for KeyCheckingJournal {
    fn delete_session(&self, _: StoredKey) -> JournalToken {
        let sessions = self.sessions.get().and_then(Weak::upgrade).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let key = TableKey::for_test("id");
            let _: Result<(), _> = sender.send(sessions.contains(&key)); // the receiver timed out
        });
        let seen = receiver.recv_timeout(Duration::from_millis(50));
        assert_ne!(seen, Ok(false), "the key is free while the old rows exist");
        self.ends.fetch_add(1, Ordering::Relaxed);
        JournalToken::COMMITTED
    }
}

/// The next session with the key uses the same rows.
#[tokio::test(start_paused = true)]
async fn key_is_freed_only_after_the_rows_are_deleted() {
    let journal = Arc::new(KeyCheckingJournal::default());
    let fixture = Fixture::with_journal(Arc::clone(&journal) as Arc<dyn Journal>, true);
    journal
        .sessions
        .set(Arc::downgrade(&fixture.sessions))
        .unwrap();
    // It expires.
    drop(fixture.connect(0, 5).await);
    fixture.advance_to(6).await;
    assert_eq!(journal.ends.load(Ordering::Relaxed), 1);
    // The client reconnects with Clean Start.
    drop(fixture.connect(0, 60).await);
    let new = fixture.acquire("ann", true).await.unwrap();
    assert!(!new.resumed);
    assert_eq!(journal.ends.load(Ordering::Relaxed), 2);
    // It ends with its connection.
    drop(new);
    assert_eq!(journal.ends.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn a_takeover_that_takes_too_long_is_refused() {
    let fixture = Fixture::new();
    let old = fixture.acquire("ann", false).await.unwrap();
    let started = Instant::now();
    assert_eq!(
        fixture.acquire("ann", false).await.err(),
        Some(AcquireError::Busy)
    );
    assert_eq!(started.elapsed().as_secs(), 5);
    assert_eq!(
        old.client_handle.close_reason(),
        Some(DisconnectRequest::TakenOver)
    );
    drop(old);
    assert!(fixture.acquire("ann", false).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn pending_wills_gauge_tracks_delayed_wills() {
    let fixture = Fixture::new();
    let pending = || fixture.wills.2.wills_pending.get();
    drop(fixture.connect(10, 60).await);
    assert_eq!(pending(), 1);
    let reconnected = fixture.acquire("ann", false).await.unwrap();
    assert_eq!(pending(), 0);
    drop(reconnected);
    drop(fixture.connect(10, 60).await);
    assert_eq!(pending(), 1);
    fixture.advance_to(11).await;
    assert_eq!((pending(), fixture.will_times()), (0, vec![10]));
}

struct WakeCounter(AtomicUsize);

impl std::task::Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Wake-ups are deferred to the end of a batch, except when the queue is filling up.
#[test]
fn congested_queue_wakes_the_driver_immediately() {
    let limits = QueueLimits {
        messages: 4,
        ..QueueLimits::default()
    };
    let reservation = MemoryBudget::new(1 << 30).queue_reservation();
    let outbound = OutboundQueue::new(limits, Arc::default(), reservation, Persister::default());
    let session = Session::for_test("x", outbound);
    let wake_count = Arc::new(WakeCounter(AtomicUsize::new(0)));
    session.waker().register(&Arc::clone(&wake_count).into());
    let enqueue = |wakes: &mut WakeList| {
        let copy = MessageCopy::new(crate::broker::router::test_message("t"), QoS::AtLeastOnce);
        session.enqueue(copy, None, Some(wakes)).0
    };
    let mut slow = WakeList::default();
    let mut other = WakeList::default();
    assert_eq!(enqueue(&mut slow), EnqueueResult::Queued);
    assert_eq!(enqueue(&mut other), EnqueueResult::Queued);
    assert_eq!(wake_count.0.load(Ordering::Relaxed), 0);
    assert_eq!(enqueue(&mut other), EnqueueResult::Congested);
    assert_eq!(wake_count.0.load(Ordering::Relaxed), 1);
    session.waker().register(&Arc::clone(&wake_count).into());
    drop(slow);
    assert_eq!(wake_count.0.load(Ordering::Relaxed), 2);

    // A list that is used again does not repeat a wake-up.
    other.push(&session);
    for _ in 0..2 {
        session.waker().register(&Arc::clone(&wake_count).into());
        other.wake();
        assert_eq!(wake_count.0.load(Ordering::Relaxed), 3);
    }
}
