//! Connections whose flow-control credit and incomplete messages are charged to an account.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};
use weida::relay::{MIN_WINDOW_BYTES, MessageSize, PeerMemory, SharedCharge, Upload};
use weida::{
    AcceptedConnection, AccessPolicy, DeniedAccess, Listener, PeerIdentity, SimLink, TransferMeta,
    Trust,
};

use super::fixture::{Fixture, with_timeout};

const MIB: usize = 1 << 20;

/// An account with a fixed room for credit.
#[derive(Clone, Default)]
struct Account {
    room: usize,
    credit: Arc<AtomicUsize>,
    is_uploading: Arc<AtomicBool>,
    /// Whether it admits only one incomplete message at a time.
    has_one_upload: bool,
}

impl AccessPolicy for Account {
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()> {
        connection.set_memory(Arc::new(self.clone()));
        connection.set_permitted(true);
        Box::pin(async {})
    }

    fn is_visible(&self, _: Option<&PeerIdentity>, _: &str) -> bool {
        true
    }

    fn on_denied(&self, _: &DeniedAccess<'_>) {}
}

impl PeerMemory for Account {
    fn credit_room(&self) -> usize {
        self.room - self.credit.load(Relaxed)
    }

    fn set_credit(&self, bytes: usize) {
        self.credit.store(bytes, Relaxed);
    }

    fn set_overhead(&self, bytes: usize) {
        assert!(bytes <= 1 << 10, "an honest peer pins {bytes} bytes");
    }

    fn has_queue_room(&self, _: usize, _: usize) -> bool {
        true
    }

    fn try_queue(&self, _: usize, _: &MessageSize) -> Option<SharedCharge> {
        Some(Arc::new(()))
    }

    fn dequeue(&self, _: usize) {}

    fn upload(&self) -> Box<dyn Upload> {
        Box::new(Reservation {
            account: self.clone(),
            has_turn: false,
        })
    }
}

struct Reservation {
    account: Account,
    has_turn: bool,
}

impl Upload for Reservation {
    fn try_resize(&mut self, _: usize) -> bool {
        !self.account.has_one_upload
    }

    fn try_resize_in_turn(&mut self, bytes: usize) -> bool {
        self.has_turn = self.has_turn || !self.account.is_uploading.swap(true, Relaxed);
        self.has_turn || self.try_resize(bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.has_turn {
            self.account.is_uploading.store(false, Relaxed);
        }
    }
}

/// Starts a server on a line with a round trip of 100 ms. Returns its URL without a path.
async fn serve(account: Option<&Account>) -> (Fixture, Listener, String) {
    let fixture = Fixture::start(1).await;
    let mut listener = fixture.runtime().listener();
    if let Some(account) = account {
        listener = listener.with_access_policy(Arc::new(account.clone()));
    }
    let address = SocketAddr::from(([0, 0, 0, 0], 7444));
    let bound = listener.bind_quic(address, fixture.identity.clone());
    bound.await.unwrap();
    let line = SimLink::default().with_latency(Duration::from_millis(50));
    fixture.net.set_link(line);
    let url = fixture.url("").replace(":7443", ":7444");
    (fixture, listener, url)
}

fn with_room(room: usize) -> Account {
    Account {
        room,
        ..Account::default()
    }
}

/// Returns the time for `count` pushes of `size` bytes, and then for as many published messages.
async fn transfer_times(account: Option<&Account>, count: usize, size: usize) -> [Duration; 2] {
    let (fixture, listener, url) = serve(account).await;
    let puller = listener.puller("/in").unwrap();
    let publisher = listener.publisher("/out").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&format!("{url}/in")).await.unwrap();
    let payload = vec![0; size];

    let start = Instant::now();
    let send = async {
        for _ in 0..count {
            pusher.send(&payload).await.unwrap();
        }
    };
    let receive = async {
        for _ in 0..count {
            puller.recv_message(size).await.unwrap();
        }
    };
    with_timeout(async { tokio::join!(send, receive) }).await;
    let pushed = start.elapsed();

    let subscriber = runtime.subscriber(Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&format!("{url}/out")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let start = Instant::now();
    for _ in 0..count {
        assert_eq!(publisher.publish("t", payload.clone()).unwrap(), 1);
    }
    for _ in 0..count {
        with_timeout(subscriber.recv_message(size)).await.unwrap();
    }
    [pushed, start.elapsed()]
}

/// The times are virtual, and count round trips.
#[tokio::test(start_paused = true)]
async fn credit_keeps_up_with_a_long_line() {
    for (count, size) in [(10_000, 100), (60, 100_000)] {
        let unlimited = transfer_times(None, count, size).await;
        let charged = transfer_times(Some(&with_room(20 * MIB)), count, size).await;
        for (charged, unlimited) in charged.into_iter().zip(unlimited) {
            let allowed = unlimited + Duration::from_millis(400);
            assert!(charged <= allowed, "{size}: {charged:?} for {unlimited:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn messages_pass_without_any_room() {
    for (count, size) in [(500, 100), (10, 100_000)] {
        let account = Account {
            has_one_upload: true,
            ..with_room(0)
        };
        transfer_times(Some(&account), count, size).await;
    }
}

#[tokio::test(start_paused = true)]
async fn window_does_not_grow_for_data_that_is_not_read() {
    let account = with_room(20 * MIB);
    let (fixture, listener, url) = serve(Some(&account)).await;
    let _unread = listener.puller("/in").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&format!("{url}/in")).await.unwrap();
    let mut transfer = pusher.open(TransferMeta::default()).await.unwrap();
    let payload = vec![0; 16 * MIN_WINDOW_BYTES as usize];
    let written = timeout(Duration::from_secs(20), transfer.write_all(&payload));
    assert!(written.await.is_err());
    assert!(account.credit.load(Relaxed) < payload.len());
}

#[tokio::test(start_paused = true)]
async fn window_grows_if_unread_transfers_block_those_that_are_read() {
    const COUNT: usize = 24;
    const SIZE: usize = 200_000;

    let (fixture, listener, url) = serve(Some(&with_room(20 * MIB))).await;
    let puller = listener.puller("/in").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&format!("{url}/in")).await.unwrap();
    let send = async {
        let mut transfers = Vec::new();
        for number in 0..COUNT {
            let meta = TransferMeta::default().with_topic(number.to_string());
            transfers.push(pusher.open(meta).await.unwrap());
        }
        // The receiver reads only the first transfers, and these come last.
        let writes = transfers.into_iter().rev().map(async |mut transfer| {
            transfer.write_all(&[0; SIZE]).await.unwrap();
            transfer.finish().unwrap()
        });
        for write in writes {
            drop(write.await);
        }
    };
    let receive = join_all((0..COUNT).map(|_| puller.recv_message(SIZE)));
    let both = timeout(Duration::from_secs(20), async {
        tokio::join!(send, receive)
    });
    assert!(both.await.unwrap().1.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn send_window_is_refunded_after_a_burst() {
    let account = with_room(20 * MIB);
    let (fixture, listener, url) = serve(Some(&account)).await;
    let publisher = listener.publisher("/out").unwrap();
    let (runtime, _) = fixture.client();
    let subscriber = runtime.subscriber(Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&format!("{url}/out")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    publisher.publish("t", vec![0; 4 * MIB]).unwrap();
    with_timeout(subscriber.recv_message(4 * MIB))
        .await
        .unwrap();
    assert!(account.credit.load(Relaxed) > MIB);
    sleep(Duration::from_secs(10)).await;
    assert!(account.credit.load(Relaxed) < MIB / 2);
}
