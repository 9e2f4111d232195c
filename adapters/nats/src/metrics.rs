//! Counters and state of one broker: written by its connections, read by the gateway. [gateway 6] [nats 15]
//!
//! Labels come from closed enums and from configuration, never from a server or a message.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use weida_bridge::metrics as general;

/// A number that only grows, or a gauge; relaxed because nothing is ordered by it.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        if count > 0 {
            self.0.fetch_add(count, Ordering::Relaxed);
        }
    }

    pub(crate) fn sub(&self, count: u64) {
        if count > 0 {
            self.0.fetch_sub(count, Ordering::Relaxed);
        }
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The value now.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Declares a closed label: variants, texts and index cannot drift apart.
macro_rules! labels {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$each])* $variant),+ }

        impl $name {
            /// Every value.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The label as metrics and logs spell it.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }

            pub(crate) const fn index(self) -> usize {
                self as usize
            }
        }
    };
}

labels! {
    /// Why a connection to a server ended, or did not open.
    Ended {
        /// The address has no answer: no such name, refused, unreachable, or too slow.
        Unreachable = "unreachable",
        /// TLS failed: the certificate, its name, or ours.
        Tls = "tls",
        /// No greeting in time, or not of this protocol.
        Handshake = "handshake",
        /// It refuses our login.
        Refused = "refused",
        /// The network went away, the server closed, or it sent what cannot be read.
        Lost = "lost",
        /// It does not answer.
        Silent = "silent",
        /// It said that it will close, and we went elsewhere.
        LameDuck = "lame_duck",
        /// What the route needs is not there, or not as asked for.
        Unfit = "unfit",
        /// The gateway stops.
        Shutdown = "shutdown",
    }
}

labels! {
    /// What the connector is doing with one broker, the best state first.
    BrokerState {
        /// Connected.
        Running = "running",
        /// There is no connection, and one is being made or waited for.
        Connecting = "connecting",
        /// Somebody has to change something first; it is tried again from time to time.
        Broken = "broken",
    }
}

/// State of a broker with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerStatus {
    /// What is going on.
    pub state: BrokerState,
    /// Why it is not running; for people.
    pub reason: Option<&'static str>,
    /// Since when.
    pub since: Instant,
    /// Version of the server, as it says.
    pub version: Option<Box<str>>,
}

/// Everything that is counted for one broker, all its connections together.
#[derive(Debug)]
pub struct BrokerMetrics {
    links: Mutex<Vec<BrokerStatus>>,
    again: Notify,
    /// Connections that opened.
    pub connects: Counter,
    ended: [Counter; Ended::ALL.len()],
    /// Last round trip, in microseconds.
    rtt_micros: Counter,
    /// Messages the server has not answered for.
    pub in_flight: Counter,
    /// Messages of streams that were acknowledged.
    pub acked: Counter,
    /// Messages given back for a later delivery.
    pub nacked: Counter,
    /// Messages that no stream will deliver again.
    pub terminated: Counter,
    /// Messages that came again.
    pub redelivered: Counter,
    /// Messages that a stream took.
    pub published: Counter,
    /// Messages that a stream had already.
    pub duplicates: Counter,
    /// Core messages that were dropped because their route did not admit them in time.
    pub slow_consumer: Counter,
    /// Times a server said that it will close.
    pub lame_duck: Counter,
    /// Errors of servers that are about nothing we know.
    pub server_errors: Counter,
    /// Times the server refused a subject to us.
    pub denied: Counter,
    /// Notices that were lost in a burst of them.
    pub notices_lost: Counter,
    /// Requests without an address for the answer.
    pub no_reply_subject: Counter,
    /// Answers that could not be given any more.
    pub reply_undeliverable: Counter,
    /// Headers with reserved names that were removed.
    pub reserved_meta_removed: Counter,
    /// Messages of a stream that could not be acknowledged, because the address for it was malformed.
    pub no_ack_subject: Counter,
    /// Messages that a stream gave up delivering.
    pub max_deliveries: Counter,
}

impl BrokerMetrics {
    /// For a broker with so many connections.
    #[must_use]
    pub fn new(connections: usize, now: Instant) -> Self {
        let status = BrokerStatus {
            state: BrokerState::Connecting,
            reason: Some("the broker was not reached yet"),
            since: now,
            version: None,
        };
        Self {
            links: Mutex::new(vec![status; connections]),
            again: Notify::new(),
            connects: Counter::default(),
            ended: Default::default(),
            rtt_micros: Counter::default(),
            in_flight: Counter::default(),
            acked: Counter::default(),
            nacked: Counter::default(),
            terminated: Counter::default(),
            redelivered: Counter::default(),
            published: Counter::default(),
            duplicates: Counter::default(),
            slow_consumer: Counter::default(),
            lame_duck: Counter::default(),
            server_errors: Counter::default(),
            denied: Counter::default(),
            notices_lost: Counter::default(),
            no_reply_subject: Counter::default(),
            reply_undeliverable: Counter::default(),
            reserved_meta_removed: Counter::default(),
            no_ack_subject: Counter::default(),
            max_deliveries: Counter::default(),
        }
    }

    /// Ends every connection to the broker, which is dialled anew at once.
    pub fn reconnect(&self) {
        self.again.notify_waiters();
    }

    /// When somebody asks for that.
    pub(crate) async fn asked_again(&self) {
        self.again.notified().await;
    }

    /// The state of the broker: that of its worst connection.
    ///
    /// # Panics
    ///
    /// Never: a broker has at least one connection.
    #[must_use]
    pub fn status(&self) -> BrokerStatus {
        let links = self.links();
        let worst = links.iter().max_by_key(|status| status.state.index());
        worst.expect("one link at least").clone()
    }

    /// Connections that ended, or did not open, for one reason.
    #[must_use]
    pub fn ended(&self, reason: Ended) -> &Counter {
        &self.ended[reason.index()]
    }

    /// Last round trip; zero before the first.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        Duration::from_micros(self.rtt_micros.get())
    }

    pub(crate) fn answered(&self, after: Duration) {
        self.rtt_micros
            .set(u64::try_from(after.as_micros()).unwrap_or(u64::MAX));
    }

    pub(crate) fn set_status(&self, link: usize, status: BrokerStatus) {
        if let Some(known) = self.links().get_mut(link) {
            *known = status;
        }
    }

    pub(crate) fn reason_of(&self, link: usize) -> Option<&'static str> {
        self.links().get(link).and_then(|status| status.reason)
    }

    fn links(&self) -> MutexGuard<'_, Vec<BrokerStatus>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Every value now, labelled with `broker`. The round trip is a gauge of seconds and read by [`rtt`](Self::rtt).
    #[must_use]
    pub fn snapshot(&self, broker: &str) -> Vec<Sample> {
        let mut out = Samples {
            broker,
            samples: Vec::with_capacity(40),
        };
        let up = self.status().state == BrokerState::Running;
        out.push(general::BROKER_UP.name.into(), Kind::Gauge, up.into(), None);
        let connects = general::BROKER_CONNECTS.name.into();
        out.push(connects, Kind::Counter, self.connects.get(), None);
        for reason in Ended::ALL {
            let name = general::BROKER_DISCONNECTS.name.into();
            let label = Some(("reason", reason.as_str()));
            out.push(name, Kind::Counter, self.ended(*reason).get(), label);
        }
        let in_flight = general::BROKER_IN_FLIGHT.name.into();
        out.push(in_flight, Kind::Gauge, self.in_flight.get(), None);
        for (duplicate, counter) in [("no", &self.published), ("yes", &self.duplicates)] {
            out.nats(
                "publish_acks_total",
                counter,
                Some(("duplicate", duplicate)),
            );
        }
        for (name, counter) in [
            ("acked_total", &self.acked),
            ("nacked_total", &self.nacked),
            ("terminated_total", &self.terminated),
            ("redelivered_total", &self.redelivered),
            ("slow_consumer_total", &self.slow_consumer),
            ("lame_duck_total", &self.lame_duck),
            ("server_errors_total", &self.server_errors),
            ("denied_total", &self.denied),
            ("notices_lost_total", &self.notices_lost),
            ("no_reply_subject_total", &self.no_reply_subject),
            ("reply_undeliverable_total", &self.reply_undeliverable),
            ("reserved_meta_removed_total", &self.reserved_meta_removed),
            ("no_ack_subject_total", &self.no_ack_subject),
            ("max_deliveries_total", &self.max_deliveries),
        ] {
            out.nats(name, counter, None);
        }
        out.samples
    }
}

/// A series value with its labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// Full name.
    pub name: Cow<'static, str>,
    /// Counter or gauge.
    pub kind: Kind,
    /// Label keys and values; the first is the broker.
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    /// The value.
    pub value: u64,
}

/// What a value means when it is read twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It only grows.
    Counter,
    /// It goes up and down.
    Gauge,
}

struct Samples<'a> {
    broker: &'a str,
    samples: Vec<Sample>,
}

impl Samples<'_> {
    fn nats(&mut self, name: &str, counter: &Counter, label: Option<(&'static str, &'static str)>) {
        let name = format!("{}nats_{name}", general::PREFIX);
        self.push(name.into(), Kind::Counter, counter.get(), label);
    }

    fn push(
        &mut self,
        name: Cow<'static, str>,
        kind: Kind,
        value: u64,
        label: Option<(&'static str, &'static str)>,
    ) {
        let broker = ("broker", Cow::Owned(self.broker.to_owned()));
        let more = label.map(|(key, value)| (key, Cow::Borrowed(value)));
        self.samples.push(Sample {
            name,
            kind,
            labels: std::iter::once(broker).chain(more).collect(),
            value,
        });
    }
}
