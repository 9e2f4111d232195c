//! The way to one broker, shared by all its connections: where it is, and when to dial again. [nats 8] [nats 10]
//!
//! While the broker is away, or refuses our login, one connection at a time tries and the others wait for what it finds: a
//! hundred routes are no storm, and lock no account out. Once it is there, everybody dials at once.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, warn};
use weida_bridge::Backoff;

use super::config::{Broker, BrokerAddr};
use super::end::End;
use super::role::Connect;
use super::wire::Facts;
use crate::metrics::{BrokerMetrics, Ended};

/// Between two attempts at a broker that refuses our login.
const REFUSED_MIN: Duration = Duration::from_secs(30);
const REFUSED_MAX: Duration = Duration::from_secs(600);
/// Addresses of a cluster that are remembered.
const MAX_PLACES: usize = 64;
/// How long a server that said it will close is not dialled.
const LAME: Duration = Duration::from_secs(120);

/// How to reach one broker.
#[derive(Debug)]
pub(super) struct Approach {
    pub(super) broker: Broker,
    pub(super) metrics: Arc<BrokerMetrics>,
    /// Held by the one connection that tries while the broker is away.
    turn: tokio::sync::Mutex<()>,
    way: Mutex<Way>,
}

#[derive(Debug)]
struct Way {
    places: Vec<Place>,
    /// Which one is next.
    at: usize,
    /// The last attempt found the broker.
    open: bool,
    /// Attempts that ended; those that began in the same round failed for the same reason.
    round: u64,
    closed_until: Option<Instant>,
    failures: Backoff,
    refusals: Backoff,
}

#[derive(Debug)]
struct Place {
    addr: BrokerAddr,
    lame_until: Option<Instant>,
}

impl Approach {
    pub(super) fn new(broker: Broker, metrics: Arc<BrokerMetrics>) -> Self {
        let mut places: Vec<Place> = broker.addrs.iter().cloned().map(Place::new).collect();
        if broker.randomize {
            places.shuffle(&mut rand::rng());
        }
        let reconnect = broker.reconnect;
        let way = Way {
            places,
            at: 0,
            open: false,
            round: 0,
            closed_until: None,
            failures: Backoff::from(reconnect),
            refusals: Backoff::new(REFUSED_MIN, REFUSED_MAX, reconnect.jitter),
        };
        Self {
            broker,
            metrics,
            turn: tokio::sync::Mutex::new(()),
            way: Mutex::new(way),
        }
    }

    /// Opens a connection, or says why there is none. Waits for its turn.
    pub(super) async fn dial<C: Connect>(&self) -> Result<(C, BrokerAddr), End> {
        let mut turn = None;
        loop {
            let (open, closed_until) = {
                let way = self.way();
                (way.open, way.closed_until)
            };
            let now = Instant::now();
            match closed_until.filter(|until| *until > now) {
                _ if open => {
                    turn = None;
                    break;
                }
                // Whoever had it may have found the broker meanwhile.
                _ if turn.is_none() => turn = Some(self.turn.lock().await),
                Some(until) => sleep_until(until).await,
                None => break,
            }
        }
        let (addr, round) = {
            let way = self.way();
            (way.next(Instant::now()), way.round)
        };
        debug!(%addr, alone = turn.is_some(), "dialling");
        let opening = C::open(&self.broker, &addr, &self.metrics);
        let dialled = timeout(self.broker.connect_timeout, opening).await;
        let too_slow = "the server did not respond within connect_timeout";
        match dialled.unwrap_or(Err(End::new(Ended::Unreachable, too_slow))) {
            Ok(connection) => {
                self.way().found(connection.facts(), &self.broker, addr.tls);
                Ok((connection, addr))
            }
            Err(end) => {
                self.way().missed(end.ended, round);
                Err(end)
            }
        }
    }

    /// This server said that it will close.
    pub(super) fn leave(&self, addr: &BrokerAddr) {
        let mut way = self.way();
        let left = way.places.iter_mut().find(|place| place.addr == *addr);
        if let Some(place) = left {
            place.lame_until = Some(Instant::now() + LAME);
        }
    }

    /// Whether there is another server than this one.
    pub(super) fn has_other(&self, addr: &BrokerAddr) -> bool {
        let (way, now) = (self.way(), Instant::now());
        let mut places = way.places.iter();
        places.any(|place| place.addr != *addr && !place.is_lame(now))
    }

    fn way(&self) -> MutexGuard<'_, Way> {
        self.way.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    const fn new(addr: BrokerAddr) -> Self {
        Self {
            addr,
            lame_until: None,
        }
    }

    fn is_lame(&self, now: Instant) -> bool {
        self.lame_until.is_some_and(|until| until > now)
    }
}

impl Way {
    /// The next address; one that will close only when there is no other.
    fn next(&self, now: Instant) -> BrokerAddr {
        let count = self.places.len();
        let turns = (0..count).map(|turn| &self.places[(self.at + turn) % count]);
        let sound = turns.clone().find(|place| !place.is_lame(now));
        let place = sound.or_else(|| turns.into_iter().next());
        place.expect("a broker has an address").addr.clone()
    }

    fn found(&mut self, facts: &Facts, broker: &Broker, tls: bool) {
        self.open = true;
        self.closed_until = None;
        self.failures.reset();
        self.refusals.reset();
        self.learn(facts, broker, tls);
    }

    /// An attempt that began in `round` has failed.
    fn missed(&mut self, ended: Ended, round: u64) {
        if round != self.round {
            // Others that dialled at the same time have said so.
            return;
        }
        self.round += 1;
        let wait = match ended {
            // Whoever is refused is refused everywhere: the next address would only lock us out sooner.
            Ended::Refused => self.refusals.next(&mut rand::rng()),
            _ => {
                self.at = self.at.wrapping_add(1);
                // Every address has its turn before anybody waits.
                match self.at.is_multiple_of(self.places.len()) {
                    true => self.failures.next(&mut rand::rng()),
                    false => Duration::ZERO,
                }
            }
        };
        self.open = false;
        self.closed_until = Some(Instant::now() + wait);
    }

    /// Takes in what a server says of its cluster.
    fn learn(&mut self, facts: &Facts, broker: &Broker, tls: bool) {
        if let Some(expected) = &broker.expect_cluster
            && facts.cluster.as_deref() != Some(&**expected)
        {
            let cluster = facts.cluster.as_deref().map(weida_bridge::Claim);
            warn!(broker = %broker.name, ?cluster, %expected, "server's cluster name does not match nats.expect_cluster");
        }
        if !broker.discover {
            return;
        }
        for other in &facts.others {
            let Ok(addr) = BrokerAddr::from_host(other, tls) else {
                continue;
            };
            let known = self
                .places
                .iter()
                .any(|place| (&place.addr.host, place.addr.port) == (&addr.host, addr.port));
            if !known && self.places.len() < MAX_PLACES {
                debug!(%addr, "discovered cluster server");
                self.places.push(Place::new(addr));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn approach(urls: &[&str]) -> Approach {
        let mut addrs = urls.iter().map(|url| url.parse().unwrap());
        let mut broker = Broker::new("n", addrs.next().unwrap());
        broker.addrs.extend(addrs);
        broker.randomize = false;
        broker.reconnect.jitter = 0.0;
        Approach::new(broker, Arc::new(BrokerMetrics::new(1, Instant::now())))
    }

    fn fails(way: &mut Way, ended: Ended) -> Duration {
        way.missed(ended, way.round);
        way.closed_until.unwrap() - Instant::now()
    }

    #[tokio::test(start_paused = true)]
    async fn nats_13_each_address_has_its_turn_before_anybody_waits() {
        let approach = approach(&["nats://a", "nats://b"]);
        let mut way = approach.way();
        let mut tried = Vec::new();
        let mut waited = Vec::new();
        for _ in 0..6 {
            tried.push(way.next(Instant::now()).host);
            waited.push(fails(&mut way, Ended::Unreachable).as_millis());
        }
        assert_eq!(tried, ["a", "b", "a", "b", "a", "b"].map(Into::into));
        assert_eq!(waited, [0, 200, 0, 400, 0, 800]);
    }

    /// A hundred routes that lose one server are one failure.
    #[tokio::test(start_paused = true)]
    async fn nats_8_what_fails_together_counts_once() {
        let approach = approach(&["nats://a"]);
        let mut way = approach.way();
        let round = way.round;
        for _ in 0..100 {
            way.missed(Ended::Unreachable, round);
        }
        assert_eq!(
            way.closed_until.unwrap() - Instant::now(),
            Duration::from_millis(200)
        );
    }

    /// [nats 8]: never a tight loop, and never the next address with the same wrong password.
    #[tokio::test(start_paused = true)]
    async fn nats_8_a_refused_login_is_tried_slowly() {
        let approach = approach(&["nats://a", "nats://b"]);
        let mut way = approach.way();
        let waits = [30, 60, 120].map(Duration::from_secs);
        for wait in waits {
            assert_eq!(fails(&mut way, Ended::Refused), wait);
            assert_eq!(&*way.next(Instant::now()).host, "a");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nats_10_a_server_that_will_close_is_left_for_another() {
        let approach = approach(&["nats://a", "nats://b"]);
        let a = approach.broker.addrs[0].clone();
        assert!(approach.has_other(&a));
        approach.leave(&a);
        assert_eq!(&*approach.way().next(Instant::now()).host, "b");
        let b = approach.broker.addrs[1].clone();
        assert!(!approach.has_other(&b), "the other one closes too");
        approach.leave(&b);
        assert_eq!(
            &*approach.way().next(Instant::now()).host,
            "a",
            "better than nothing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn nats_14_a_server_that_lists_the_world_is_heard_in_part() {
        let approach = approach(&["tls://a"]);
        let mut way = approach.way();
        let others = (0..1000).map(|n| format!("10.0.0.{}:{}", n % 250, 4000 + n));
        let facts = Facts {
            version: "2.9.10".into(),
            cluster: None,
            others: others
                .chain(["a:4222".to_owned(), "?".to_owned()])
                .collect(),
            inbox: true,
        };
        way.learn(&facts, &approach.broker, true);
        assert_eq!(way.places.len(), MAX_PLACES);
        assert!(way.places.iter().all(|place| place.addr.tls));
    }
}
