//! Refuses brokers and routes that cannot be honoured, all reasons at once. [nats 12]

use std::collections::HashSet;
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, Route};

use super::config::{
    Auth, Broker, BrokerSink, BrokerSource, ConnectorConfig, ConsumerName, Origin, Provision,
    StreamOrigin, SubjectOrigin, Target,
};
use crate::codec::{Subject, is_filter, overlap};
use crate::error::{ConfigError, Refused};

/// Subjects of the server itself. Whoever reads them by accident answers or acknowledges what is not for him.
const SYSTEM: [&str; 3] = ["$SYS.>", "$JS.>", "_INBOX.>"];

impl ConnectorConfig {
    /// Checks everything that can be checked without a connection.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut refused = Vec::new();
        let mut names = HashSet::new();
        for broker in &self.brokers {
            if !names.insert(&broker.name) {
                let name = broker.name.clone();
                refused.push(Refused::DuplicateBroker { name });
            }
            broker.check(&mut refused);
        }
        let mut routes = HashSet::new();
        let sources = self.sources.iter().map(|it| (&it.route, &it.broker, true));
        let sinks = self.sinks.iter().map(|it| (&it.route, &it.broker, false));
        for (route, broker, is_source) in sources.chain(sinks) {
            // A route between two brokers stands in both lists.
            if !routes.insert((&route.id, is_source)) {
                refused.push(Refused::DuplicateRoute { name: name(route) });
            }
            if !names.contains(broker) {
                refused.push(Refused::UnknownBroker {
                    route: name(route),
                    broker: broker.clone(),
                });
            }
            if route.is_request && route.timeout.is_none() {
                refused.push(Refused::NoTimeout { route: name(route) });
            }
        }
        for (index, source) in self.sources.iter().enumerate() {
            source.check(self.broker(&source.broker), &mut refused);
            if self.sources[..index]
                .iter()
                .any(|other| source.contends_with(other))
            {
                refused.push(Refused::Promise {
                    route: name(&source.route),
                    why: "another route reads the same consumer with a different filter_subject; \
                          give each route its own consumer",
                });
            }
        }
        for sink in &self.sinks {
            sink.check(self.broker(&sink.broker), &mut refused);
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(ConfigError { refused }),
        }
    }

    pub(super) fn broker(&self, name: &str) -> Option<&Broker> {
        self.brokers.iter().find(|broker| *broker.name == *name)
    }
}

fn name(route: &Route) -> Box<str> {
    route.id.as_str().into()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn range(at: String, got: u64, min: u64, max: u64, refused: &mut Vec<Refused>) {
    if !(min..=max).contains(&got) {
        refused.push(Refused::OutOfRange {
            at: at.into(),
            got,
            min,
            max,
        });
    }
}

impl Broker {
    fn check(&self, refused: &mut Vec<Refused>) {
        let mut within = |key: &str, got, min, max| {
            range(
                format!("broker.{}.{key}", self.name),
                got,
                min,
                max,
                refused,
            );
        };
        within("url", self.addrs.len() as u64, 1, 64);
        within(
            "connect_timeout_ms",
            millis(self.connect_timeout),
            1,
            u64::MAX,
        );
        within(
            "nats.answer_timeout_ms",
            millis(self.answer_timeout),
            1,
            u64::MAX,
        );
        within(
            "nats.ping_interval_ms",
            millis(self.ping_interval),
            100,
            u64::MAX,
        );
        within(
            "max_message_bytes",
            self.max_message_bytes as u64,
            1,
            64 << 20,
        );
        let in_clear = matches!(self.auth, Auth::Password { .. } | Auth::Token(_))
            && !self.allow_plaintext_password
            && self.addrs.iter().any(|addr| !addr.tls && !addr.is_local());
        if in_clear {
            refused.push(Refused::PlaintextPassword {
                broker: self.name.clone(),
            });
        }
    }
}

/// Collects what is wrong with one route.
struct Judge<'a> {
    route: &'a Route,
    refused: &'a mut Vec<Refused>,
}

impl Judge<'_> {
    fn pattern(&mut self, fits: bool) {
        if !fits {
            let route = name(self.route);
            self.refused.push(Refused::WrongPattern { route });
        }
    }

    fn cannot(&mut self, broken: bool, why: &'static str) {
        if broken {
            let route = name(self.route);
            self.refused.push(Refused::Promise { route, why });
        }
    }

    fn name(&mut self, good: bool, what: &'static str, got: &str, why: &'static str) {
        if !good {
            self.refused.push(Refused::Name {
                route: name(self.route),
                what,
                got: got.into(),
                why,
            });
        }
    }

    fn range(&mut self, key: &str, got: u64, min: u64, max: u64) {
        let at = format!("route.{}.{key}", self.route.id);
        range(at, got, min, max, self.refused);
    }

    fn subject(&mut self, what: &'static str, subject: &Subject) {
        let good = is_filter(subject.as_str());
        self.name(
            good,
            what,
            subject.as_str(),
            "not a valid subscription subject",
        );
    }

    fn object(&mut self, what: &'static str, got: &str) {
        let good = !got.is_empty()
            && got.len() <= 255
            && !got.contains(|c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c));
        self.name(good, what, got, "a name must be 1 to 255 bytes long, without whitespace, control characters or any of . * > / \\");
    }

    fn bucket(&mut self, got: &str) {
        let good = !got.is_empty()
            && got
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        self.name(
            good,
            "bucket",
            got,
            "a bucket name may contain only letters, digits, - and _",
        );
    }
}

impl BrokerSource {
    /// Returns whether two routes would keep changing the filter of one consumer.
    fn contends_with(&self, other: &Self) -> bool {
        let (Origin::Stream(ours), Origin::Stream(theirs)) = (&self.from, &other.from) else {
            return false;
        };
        let covers = |one: &[Subject], two: &[Subject]| two.iter().all(|each| one.contains(each));
        self.broker == other.broker
            && (&ours.stream, &ours.consumer) == (&theirs.stream, &theirs.consumer)
            && !(covers(&ours.filters, &theirs.filters) && covers(&theirs.filters, &ours.filters))
    }

    fn check(&self, broker: Option<&Broker>, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let lossless = route.delivery == DeliveryClass::AtLeastOnce;
        let mut judge = Judge { route, refused };
        judge.jetstream(broker, !matches!(self.from, Origin::Subject(_)));
        judge.pattern(!route.is_request || matches!(self.from, Origin::Subject(_)));
        judge.cannot(
            lossless && route.ack_on == AckOn::Sent,
            "at-least-once delivery requires ack_on = \"receipt\" or higher",
        );
        match &self.from {
            Origin::Subject(from) => {
                judge.cannot(
                    lossless,
                    "core NATS does not redeliver messages; read from a stream or set delivery = \"at-most-once\"",
                );
                from.check(broker, &mut judge);
            }
            Origin::Stream(from) => from.check(&mut judge),
            Origin::Bucket { bucket, keys } => {
                judge.cannot(
                    lossless,
                    "a bucket watch can skip intermediate values; set delivery = \"at-most-once\"",
                );
                judge.bucket(bucket);
                judge.subject("watch", keys);
            }
        }
    }
}

impl SubjectOrigin {
    fn check(&self, broker: Option<&Broker>, judge: &mut Judge<'_>) {
        judge.subject("subject", &self.subject);
        let subject = self.subject.as_str();
        let ours = broker.map(|broker| format!("{}.>", broker.inbox_prefix));
        let mut system = SYSTEM.into_iter().chain(ours.as_deref());
        let reads_system = system.any(|of_system| overlap(subject, of_system));
        // `*.temp` could match them in theory; no subject of a server looks so.
        let picks =
            subject.starts_with("*.") && subject.split('.').any(|it| it != "*" && it != ">");
        judge.name(
            self.allow_system || picks || !reads_system,
            "subject",
            subject,
            "matches system subjects; set allow_system if this is intended",
        );
        judge.range("buffer.messages", self.buffer_messages as u64, 1, 1 << 24);
        judge.range("buffer.bytes", self.buffer_bytes as u64, 1, 1 << 40);
    }
}

impl StreamOrigin {
    fn check(&self, judge: &mut Judge<'_>) {
        judge.object("stream", &self.stream);
        if let ConsumerName::Configured(name) = &self.consumer {
            judge.object("consumer", name);
        }
        for filter in &self.filters {
            judge.subject("filter_subject", filter);
        }
        for subject in &self.stream_subjects {
            judge.subject("stream_subjects", subject);
        }
        judge.range("in_flight", self.in_flight.into(), 1, 65_536);
        // Two requests at once fit between the socket and us.
        judge.range("batch", self.batch.into(), 1, 2048);
        if let Some(ack_wait) = self.ack_wait {
            judge.range("ack_wait_ms", millis(ack_wait), 2000, u64::MAX);
        }
        judge.cannot(
            self.max_deliver
                .is_some_and(|times| times == 0 || times < -1),
            "max_deliver must be positive, or -1 for unlimited",
        );
        judge.cannot(
            self.max_deliver
                .is_some_and(|times| (1..5).contains(&times)),
            "max_deliver must be at least 5, or a few restarts would exhaust it",
        );
        let backoffs = i64::try_from(self.backoff.len()).unwrap_or(i64::MAX);
        judge.cannot(
            self.max_deliver
                .is_some_and(|times| times > 0 && times <= backoffs),
            "max_deliver must be greater than the number of backoff entries",
        );
        judge.cannot(
            !self.stream_subjects.is_empty() && self.provision == Provision::Passive,
            "stream_subjects requires provision = \"ensure\"",
        );
    }
}

impl BrokerSink {
    fn check(&self, broker: Option<&Broker>, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let lossless = route.delivery == DeliveryClass::AtLeastOnce;
        let synced = broker.is_some_and(|broker| broker.sync_always);
        let mut judge = Judge { route, refused };
        judge.jetstream(broker, !matches!(self.to, Target::Subject | Target::Ask(_)));
        judge.pattern(route.is_request || !matches!(self.to, Target::Ask(_) | Target::Get { .. }));
        match &self.to {
            Target::Subject => {
                judge.cannot(
                    lossless,
                    "core NATS does not store messages; set expect_stream or delivery = \"at-most-once\"",
                );
                let reached = matches!(route.ack_on, AckOn::Sent | AckOn::Receipt | AckOn::Reply);
                judge.cannot(!reached, "core NATS only confirms that the server received a message; set ack_on = \"receipt\"");
            }
            Target::Stream(to) => {
                if let Some(stream) = &to.stream {
                    judge.object("expect_stream", stream);
                }
                judge.levels(synced);
            }
            Target::Put { bucket } => {
                judge.bucket(bucket);
                judge.levels(synced);
            }
            Target::Get { bucket } => judge.bucket(bucket),
            Target::Ask(_) => {}
        }
    }
}

impl Judge<'_> {
    fn jetstream(&mut self, broker: Option<&Broker>, needed: bool) {
        self.cannot(
            needed && broker.is_some_and(|broker| !broker.jetstream),
            "the route needs JetStream, but its broker has nats.jetstream = false",
        );
    }

    /// What the acknowledgement of a stream is worth. [reconciled 4]
    fn levels(&mut self, synced: bool) {
        let ack_on = self.route.ack_on;
        self.cannot(
            ack_on == AckOn::Processed,
            "a stream cannot confirm processing; set ack_on = \"accepted\"",
        );
        self.cannot(
            ack_on == AckOn::Stored && !synced,
            "ack_on = \"stored\" requires servers with sync_interval: always; if they have it, set nats.sync_always",
        );
    }
}

#[cfg(test)]
mod tests;
