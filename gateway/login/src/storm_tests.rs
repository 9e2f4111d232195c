//! Login storms in virtual time, through a listener's admission and the queues of this crate.

use std::future::{pending, ready};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use weida_engine::access::auth::{Admission, DEFAULT_MAX_SESSIONS, LoginError};
use weida_engine::config::{Count, Limits};

use crate::fair_semaphore::FairSemaphore;
use crate::request_window::RequestWindow;

const SECOND: Duration = Duration::from_secs(1);
const STORM: Duration = Duration::from_secs(30);
const DEVICES: u32 = 1500;
const PLACES: u32 = 500;
const BUSY: LoginError = LoginError::Unavailable("busy");

/// A processor or server that does its work in order, also for clients that have left.
#[derive(Default)]
struct Worker(Mutex<Option<Instant>>);

impl Worker {
    async fn work(&self, millis: u64) {
        let now = Instant::now();
        let end = self.0.lock().unwrap_or(now).max(now) + Duration::from_millis(millis);
        *self.0.lock() = Some(end);
        sleep_until(end).await;
    }
}

/// The costly step of a login, with its milliseconds. No result is cached.
#[derive(Debug, Clone, Copy)]
enum Cost {
    Hash(u64),
    /// The time that the device needs for its part of TLS.
    SlowDevice(u64),
    BusyServer(u64),
    DistantServer(u64),
}

struct Gateway {
    admission: Arc<Admission>,
    hashes: Arc<FairSemaphore>,
    requests: RequestWindow,
    worker: Worker,
    cost: Cost,
}

impl Gateway {
    async fn check(&self, from: IpAddr) -> Option<()> {
        match self.cost {
            Cost::Hash(millis) => {
                let _permit = self.hashes.acquire(from).await?;
                self.worker.work(millis).await;
                Some(())
            }
            Cost::SlowDevice(_) => Some(()),
            Cost::BusyServer(millis) => self.ask(from, self.worker.work(millis)).await,
            Cost::DistantServer(millis) => {
                self.ask(from, async { sleep(Duration::from_millis(millis)).await })
                    .await
            }
        }
    }

    async fn ask(&self, from: IpAddr, request: impl Future<Output = ()>) -> Option<()> {
        let place = self.requests.acquire(from).await?;
        self.requests.run(place, request, |()| true).await
    }

    async fn log_in(&self, from: IpAddr) -> Option<()> {
        let permit = self.admission.admit(Some(from)).ok()?;
        permit
            .wait_for_turn(ready(()), pending::<()>())
            .await
            .then_some(())?;
        let handshake = async {
            if let Cost::SlowDevice(millis) = self.cost {
                permit
                    .exchange_keys(sleep(Duration::from_millis(millis)))
                    .await;
            }
            let check = async { self.check(from).await.ok_or(BUSY) };
            permit.check(check, pending::<()>()).await.ok()
        };
        tokio::select! {
            biased;
            () = permit.evicted() => None,
            result = handshake => result.map(|()| permit.logged_in(true)),
        }
    }
}

/// Returns the logins per second of a fleet. Each waits ten seconds for an answer, and tries
/// again a second after a failure.
async fn storm(cost: Cost, addresses: u32) -> f64 {
    let limits = Limits {
        max_handshakes: Count::new(PLACES.into()),
        ..Limits::default()
    };
    let gateway = Arc::new(Gateway {
        admission: Admission::new(&limits, DEFAULT_MAX_SESSIONS),
        hashes: FairSemaphore::new(1),
        requests: RequestWindow::new(3 * SECOND),
        worker: Worker::default(),
        cost,
    });
    let mut devices = JoinSet::new();
    for number in 0..DEVICES {
        let gateway = Arc::clone(&gateway);
        let from = Ipv4Addr::from_bits(0x0a00_0000 + number % addresses).into();
        devices.spawn(async move {
            sleep(Duration::from_millis(number.into())).await;
            while timeout(10 * SECOND, gateway.log_in(from)).await != Ok(Some(())) {
                sleep(SECOND).await;
            }
        });
    }
    let began = Instant::now();
    let mut back = 0.0;
    while let Ok(Some(device)) = timeout_at(began + STORM, devices.join_next()).await {
        device.unwrap();
        back += 1.0;
    }
    back / began.elapsed().as_secs_f64()
}

#[tokio::test(start_paused = true)]
async fn overload_does_not_lower_the_rate_of_password_checks() {
    for addresses in [DEVICES, 1] {
        let rate = storm(Cost::Hash(100), addresses).await;
        assert!(rate > 0.9 * 10.0, "{rate} with {addresses} addresses");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_key_exchanges_do_not_evict_each_other() {
    let rate = storm(Cost::SlowDevice(4000), DEVICES).await;
    assert!(rate > 0.7 * f64::from(PLACES) / 4.0, "{rate}");
}

#[tokio::test(start_paused = true)]
async fn authentication_server_gets_only_what_it_can_answer() {
    for millis in [25, 100] {
        let rate = storm(Cost::BusyServer(millis), DEVICES).await;
        assert!(rate > 0.8 * 1000.0 / millis as f64, "{rate} at {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn distant_authentication_server_is_not_taken_for_a_busy_one() {
    let rate = storm(Cost::DistantServer(2000), DEVICES).await;
    assert!(rate > 150.0, "{rate}");
}
