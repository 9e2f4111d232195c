//! Counters and state of one broker: written by its connections, read by the gateway. [gateway 6] [mqtt 16]

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use weida_bridge::metrics as general;

use crate::codec::{PacketType, QoS, ReasonCode, Version};
use crate::metrics::{Counter, Kind, PACKET_TYPES, PublishResult, Sample, labels};

labels! {
    /// Why a connection to a broker ended, or did not open.
    Ended {
        /// The address has no answer: no such name, refused, unreachable, or too slow.
        Unreachable = "unreachable",
        /// TLS failed: the certificate, its name, or ours.
        Tls = "tls",
        /// No CONNACK in time, or a close instead of it.
        Handshake = "handshake",
        /// CONNACK or DISCONNECT with a reason of the broker.
        Refused = "refused",
        /// The network went away, or the broker closed without a word.
        Lost = "lost",
        /// No answer to PINGREQ.
        Silent = "silent",
        /// Messages waited and none was acknowledged.
        Stalled = "stalled",
        /// Another process uses our ClientID.
        TakenOver = "taken_over",
        /// It sent something that MQTT does not allow.
        ProtocolError = "protocol_error",
        /// It sends us elsewhere.
        Redirected = "redirected",
        /// Somebody asked for a new one.
        Asked = "asked",
        /// The gateway stops.
        Shutdown = "shutdown",
    }
}

labels! {
    /// What the connector is doing with one broker, the best state first.
    BrokerState {
        /// Connected and subscribed.
        Running = "running",
        /// There is no connection, and one is being made or waited for.
        Connecting = "connecting",
        /// Somebody has to change something first; it is tried again from time to time.
        Broken = "broken",
    }
}

/// State of a broker with its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrokerStatus {
    /// What is going on.
    pub state: BrokerState,
    /// Why it is not running, or why it has stopped receiving.
    pub reason: Option<&'static str>,
    /// Since when.
    pub since: Instant,
    /// Version of the open connection.
    pub version: Option<Version>,
}

const RESULTS: usize = PublishResult::ALL.len();

/// Everything that is counted for one broker, all its connections together.
#[derive(Debug)]
pub struct BrokerMetrics {
    links: Mutex<Vec<BrokerStatus>>,
    again: Notify,
    /// Connections that opened.
    pub connects: Counter,
    ended: [Counter; Ended::ALL.len()],
    /// Last round trip of PINGREQ, in microseconds.
    rtt_micros: AtomicU64,
    /// Our messages that the broker has not finished.
    pub in_flight: Counter,
    send_window: AtomicU64,
    packets_in: [Counter; PACKET_TYPES.len()],
    packets_out: [Counter; PACKET_TYPES.len()],
    published_in: [[Counter; RESULTS]; 3],
    published_out: [[Counter; RESULTS]; 3],
    suback: [Counter; 256],
    /// Messages that came with DUP.
    pub dup_in: Counter,
    /// Messages sent again after a reconnect.
    pub retransmits: Counter,
    /// Messages above the broker's Maximum Packet Size.
    pub too_large_for_peer: Counter,
    /// Sessions that the broker had forgotten: messages for us may be lost.
    pub session_lost: Counter,
    /// User properties with reserved names that were removed.
    pub reserved_meta_removed: Counter,
    /// Properties that the broker should have refused; the messages crossed without them.
    pub bad_properties: Counter,
    /// Answers to requests that nobody waits for any more.
    pub late_reply: Counter,
    /// Our own messages that an MQTT 3.1.1 broker sent back.
    pub echoes: Counter,
    /// Retained values that crossed before.
    pub retained_known: Counter,
    /// Acknowledgements of nothing.
    pub unmatched_acks: Counter,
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
            rtt_micros: AtomicU64::new(0),
            in_flight: Counter::default(),
            send_window: AtomicU64::new(0),
            packets_in: Default::default(),
            packets_out: Default::default(),
            published_in: Default::default(),
            published_out: Default::default(),
            suback: std::array::from_fn(|_| Counter::default()),
            dup_in: Counter::default(),
            retransmits: Counter::default(),
            too_large_for_peer: Counter::default(),
            session_lost: Counter::default(),
            reserved_meta_removed: Counter::default(),
            bad_properties: Counter::default(),
            late_reply: Counter::default(),
            echoes: Counter::default(),
            retained_known: Counter::default(),
            unmatched_acks: Counter::default(),
        }
    }

    /// Ends every connection to the broker, which is dialled anew at once.
    pub fn reconnect(&self) {
        self.again.notify_waiters();
    }

    /// When somebody asks for that.
    pub(super) async fn asked_again(&self) {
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
        let worst = links
            .iter()
            .max_by_key(|status| (status.state.index(), status.reason.is_some()));
        *worst.expect("one link at least")
    }

    /// Connections that ended, or did not open, for one reason.
    #[must_use]
    pub fn ended(&self, reason: Ended) -> &Counter {
        &self.ended[reason.index()]
    }

    /// Messages from the broker, by QoS and result.
    #[must_use]
    pub fn published_in(&self, qos: QoS, result: PublishResult) -> &Counter {
        &self.published_in[usize::from(qos.bits())][result.index()]
    }

    /// Messages to the broker, by QoS and result.
    #[must_use]
    pub fn published_out(&self, qos: QoS, result: PublishResult) -> &Counter {
        &self.published_out[usize::from(qos.bits())][result.index()]
    }

    pub(super) fn set_status(&self, link: usize, status: BrokerStatus) {
        if let Some(known) = self.links().get_mut(link) {
            *known = status;
        }
    }

    /// Sets or clears a warning on a connection that is running.
    pub(super) fn set_reason(&self, link: usize, reason: Option<&'static str>) {
        if let Some(status) = self.links().get_mut(link) {
            status.reason = reason;
        }
    }

    pub(super) fn packets_in(&self, packet: PacketType) -> &Counter {
        &self.packets_in[usize::from(packet.first_byte(0) >> 4)]
    }

    pub(super) fn packets_out(&self, packet: PacketType) -> &Counter {
        &self.packets_out[usize::from(packet.first_byte(0) >> 4)]
    }

    pub(super) fn suback(&self, code: ReasonCode) {
        self.suback[usize::from(code.code())].add(1);
    }

    pub(super) fn answered(&self, after: Duration) {
        let micros = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
        self.rtt_micros.store(micros, Ordering::Relaxed);
    }

    pub(super) fn window(&self, messages: u16) {
        self.send_window.store(messages.into(), Ordering::Relaxed);
    }

    fn links(&self) -> MutexGuard<'_, Vec<BrokerStatus>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Last round trip of the protocol's own ping; zero before the first.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        Duration::from_micros(self.rtt_micros.load(Ordering::Relaxed))
    }

    /// Every value now, labelled with `broker`. The round trip is a gauge of seconds and read by [`rtt`](Self::rtt).
    #[must_use]
    pub fn snapshot(&self, broker: &str) -> Vec<Sample> {
        let mut out = Samples {
            broker,
            samples: Vec::with_capacity(120),
        };
        let up = self.status().state == BrokerState::Running;
        out.gauge(general::BROKER_UP.name, up.into());
        out.counter(general::BROKER_CONNECTS.name, &self.connects, &[]);
        for reason in Ended::ALL {
            let labels = [("reason", reason.as_str())];
            out.counter(
                general::BROKER_DISCONNECTS.name,
                self.ended(*reason),
                &labels,
            );
        }
        out.gauge(general::BROKER_IN_FLIGHT.name, self.in_flight.get());
        let window = self.send_window.load(Ordering::Relaxed);
        out.gauge(general::BROKER_SEND_WINDOW.name, window);
        for (counters, dir) in [(&self.packets_in, "ingress"), (&self.packets_out, "egress")] {
            for (counter, kind) in counters.iter().zip(PACKET_TYPES).skip(1) {
                out.mqtt("packets_total", counter, &[("type", kind), ("dir", dir)]);
            }
        }
        let published = [
            (&self.published_in, "ingress"),
            (&self.published_out, "egress"),
        ];
        for (counters, dir) in published {
            for (by_result, qos) in counters.iter().zip(["0", "1", "2"]) {
                for (counter, result) in by_result.iter().zip(PublishResult::ALL) {
                    let labels = [("qos", qos), ("dir", dir), ("result", result.as_str())];
                    out.mqtt("publish_total", counter, &labels);
                }
            }
        }
        for (name, counter) in [
            ("dup_in_total", &self.dup_in),
            ("retransmit_total", &self.retransmits),
            ("too_large_for_peer_total", &self.too_large_for_peer),
            ("bridge_session_lost_total", &self.session_lost),
            ("reserved_meta_removed_total", &self.reserved_meta_removed),
            ("late_reply_total", &self.late_reply),
            ("bridge_bad_properties_total", &self.bad_properties),
            ("bridge_echoes_total", &self.echoes),
            ("bridge_retained_known_total", &self.retained_known),
            ("bridge_unmatched_acks_total", &self.unmatched_acks),
        ] {
            out.mqtt(name, counter, &[]);
        }
        for (code, counter) in self.suback.iter().enumerate() {
            if counter.get() > 0 {
                out.mqtt(
                    "suback_total",
                    counter,
                    &[("code", &format!("0x{code:02x}"))],
                );
            }
        }
        out.samples
    }
}

struct Samples<'a> {
    broker: &'a str,
    samples: Vec<Sample>,
}

impl Samples<'_> {
    fn mqtt(&mut self, name: &str, counter: &Counter, labels: &[(&'static str, &str)]) {
        let name = format!("{}mqtt_{name}", general::PREFIX);
        self.push(name.into(), Kind::Counter, counter.get(), labels);
    }

    fn counter(&mut self, name: &'static str, counter: &Counter, labels: &[(&'static str, &str)]) {
        self.push(name.into(), Kind::Counter, counter.get(), labels);
    }

    fn gauge(&mut self, name: &'static str, value: u64) {
        self.push(name.into(), Kind::Gauge, value, &[]);
    }

    fn push(
        &mut self,
        name: Cow<'static, str>,
        kind: Kind,
        value: u64,
        labels: &[(&'static str, &str)],
    ) {
        let broker = ("broker", Cow::Owned(self.broker.to_owned()));
        let more = labels
            .iter()
            .map(|(key, value)| (*key, Cow::Owned((*value).to_owned())));
        self.samples.push(Sample {
            name,
            kind,
            labels: std::iter::once(broker).chain(more).collect(),
            value,
        });
    }
}
