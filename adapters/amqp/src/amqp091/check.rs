//! Refuses brokers and routes that cannot be honoured, all reasons at once. [amqp 15]

use std::collections::HashSet;
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, FabricError, Route};

use super::config::{Broker, ConnectorConfig, ExchangeSink, Mechanism, QueueSource, ReplyVia};
use super::peer::{any_in_clear, sees_certificate};

/// A configuration that cannot be honoured, with every reason found.
#[derive(Debug, thiserror::Error)]
#[error("{} problem(s) in the AMQP 0-9-1 configuration, first: {}", refused.len(), first(refused))]
pub struct ConfigError {
    /// Every reason, in the order of the configuration. Never empty.
    pub refused: Vec<Refused>,
}

fn first(refused: &[Refused]) -> String {
    refused
        .first()
        .map_or_else(String::new, ToString::to_string)
}

/// One reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Names are unique.
    #[error("broker {name:?} is defined twice")]
    DuplicateBroker {
        /// The name.
        name: Box<str>,
    },
    /// Names are unique in each direction; a route between two queues has one of each.
    #[error("route {name:?} is defined twice")]
    DuplicateRoute {
        /// The name.
        name: Box<str>,
    },
    /// A route names a broker that is not there.
    #[error("route {route:?}: unknown AMQP 0-9-1 broker {broker:?}")]
    UnknownBroker {
        /// The route.
        route: Box<str>,
        /// The missing name.
        broker: Box<str>,
    },
    /// A value outside the range that the protocol or this version can honour.
    #[error("{at}: {got} is outside {min}..={max}")]
    OutOfRange {
        /// Which key.
        at: Box<str>,
        /// The value.
        got: u64,
        /// Smallest legal value.
        min: u64,
        /// Largest legal value.
        max: u64,
    },
    /// A password would cross a network in clear.
    #[error(
        "broker {broker:?}: the password would be sent unencrypted to a non-loopback address; use amqps:// or set allow_plaintext_password"
    )]
    PlaintextPassword {
        /// The broker.
        broker: Box<str>,
    },
    /// Nothing would prove who we are.
    #[error("broker {broker:?}: mechanism EXTERNAL needs amqps, tls.cert_file and tls.key_file")]
    ExternalWithoutCertificate {
        /// The broker.
        broker: Box<str>,
    },
    /// A level or promise that this end cannot give.
    #[error("route {route:?}: {why}")]
    Impossible {
        /// The route.
        route: Box<str>,
        /// What cannot be.
        why: &'static str,
    },
    /// The fabric does not know the route as the configuration does.
    #[error("route {route:?} is not registered with the gateway")]
    Fabric {
        /// The route.
        route: Box<str>,
        /// What the fabric said.
        #[source]
        source: FabricError,
    },
}

/// Largest message that RabbitMQ 3 takes.
const MAX_MESSAGE: u64 = 128 << 20;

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
        let sources = self.sources.iter();
        let sources = sources.map(|it| (&it.route, &it.broker, "source"));
        let sinks = self.sinks.iter();
        let sinks = sinks.map(|it| (&it.route, &it.broker, "sink"));
        for (route, broker, end) in sources.chain(sinks) {
            let name = route.id.as_str();
            if !routes.insert((name, end)) {
                refused.push(Refused::DuplicateRoute { name: name.into() });
            }
            if !names.contains(broker) {
                refused.push(Refused::UnknownBroker {
                    route: name.into(),
                    broker: broker.clone(),
                });
            }
            let (at, got) = ("max_message_bytes", route.max_message_bytes as u64);
            range(&mut refused, route, at, got, 1, MAX_MESSAGE);
        }
        for source in &self.sources {
            source.check(&mut refused);
        }
        for sink in &self.sinks {
            sink.check(&mut refused);
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(ConfigError { refused }),
        }
    }
}

fn range(refused: &mut Vec<Refused>, route: &Route, key: &str, got: u64, min: u64, max: u64) {
    if !(min..=max).contains(&got) {
        refused.push(Refused::OutOfRange {
            at: format!("route.{}.{key}", route.id).into(),
            got,
            min,
            max,
        });
    }
}

impl Broker {
    fn check(&self, refused: &mut Vec<Refused>) {
        let mut range = |key: &str, got: u64, min: u64, max: u64| {
            if !(min..=max).contains(&got) {
                refused.push(Refused::OutOfRange {
                    at: format!("broker.{}.{key}", self.name).into(),
                    got,
                    min,
                    max,
                });
            }
        };
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        range("url", self.addrs.len() as u64, 1, 64);
        range(
            "connect_timeout_ms",
            millis(self.connect_timeout),
            1,
            u64::MAX,
        );
        range("amqp.heartbeat", self.heartbeat.as_secs(), 1, 65_535);
        range("amqp.frame_max", self.frame_max.into(), 4096, 16 << 20);
        range("amqp.channel_max", self.channel_max.into(), 2, 65_535);
        let name = self.connection_name.len() as u64;
        range("amqp.connection_name", name, 1, 200);
        if self.mechanism == Mechanism::External {
            if !sees_certificate(&self.addrs, &self.tls) {
                refused.push(Refused::ExternalWithoutCertificate {
                    broker: self.name.clone(),
                });
            }
        } else if !self.allow_plaintext_password && any_in_clear(&self.addrs) {
            refused.push(Refused::PlaintextPassword {
                broker: self.name.clone(),
            });
        }
    }
}

impl QueueSource {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let prefetch = u64::from(self.prefetch);
        range(refused, route, "from.prefetch", prefetch, 1, 65_535);
        let mut cannot = |why| {
            refused.push(Refused::Impossible {
                route: route.id.as_str().into(),
                why,
            });
        };
        let lossless = route.delivery == DeliveryClass::AtLeastOnce;
        if lossless && route.ack_on == AckOn::Sent {
            cannot("at-least-once delivery requires ack_on = \"receipt\" or higher");
        }
        if lossless && self.stream_offset.is_some() {
            cannot("a stream queue cannot requeue messages; set delivery = \"at-most-once\"");
        }
        if self.queue.is_empty() && self.topology.queue("").is_none() {
            cannot("the source has no queue; set queue or declare one");
        }
    }
}

impl ExchangeSink {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let in_flight = u64::from(self.in_flight);
        range(refused, route, "in_flight", in_flight, 1, 65_535);
        let mut cannot = |why| {
            refused.push(Refused::Impossible {
                route: route.id.as_str().into(),
                why,
            });
        };
        match route.ack_on {
            AckOn::Sent | AckOn::Receipt | AckOn::Accepted => {}
            AckOn::Stored if crate::bridge::stores(self) => {}
            AckOn::Stored => cannot(
                "cannot verify that the queues bound to the exchange are durable; if they are, set sink_durability = \"stored\"",
            ),
            AckOn::Reply if route.is_request => {}
            AckOn::Processed | AckOn::Reply => {
                cannot(
                    "the broker only confirms that it accepted a message; set ack_on = \"accepted\"",
                );
            }
        }
        let asks = route.is_request && self.reply != ReplyVia::None;
        if asks && route.delivery == DeliveryClass::AtLeastOnce {
            cannot("requests are not retried; set delivery = \"at-most-once\"");
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::{RouteId, Template};

    use super::super::config::StreamOffset;
    use super::*;
    use crate::AMQP;

    fn route(ack_on: AckOn) -> Route {
        Route {
            delivery: DeliveryClass::AtLeastOnce,
            ack_on,
            ..Route::new(RouteId::new("r"), Template::identity(&AMQP))
        }
    }

    fn broker() -> Broker {
        Broker::new("rabbit", "amqp://127.0.0.1".parse().unwrap())
    }

    fn problems(config: &ConnectorConfig) -> String {
        match config.check() {
            Ok(()) => String::new(),
            Err(error) => {
                let each = error.refused.iter().map(ToString::to_string);
                each.collect::<Vec<_>>().join("; ")
            }
        }
    }

    /// Each row of the table that concerns a queue, with the word that its reason must hold. [amqp 15]
    #[test]
    fn amqp_15_refused_sources() {
        let good = QueueSource::new(route(AckOn::Receipt), "rabbit", "orders");
        let refusals = |source: QueueSource| {
            problems(&ConnectorConfig {
                brokers: vec![broker()],
                sources: vec![source],
                ..ConnectorConfig::default()
            })
        };
        assert_eq!(refusals(good.clone()), "");
        let with = |change: fn(&mut QueueSource)| {
            let mut source = good.clone();
            change(&mut source);
            refusals(source)
        };
        assert!(with(|it| it.prefetch = 0).contains("prefetch"));
        assert!(with(|it| it.stream_offset = Some(StreamOffset::First)).contains("stream"));
        assert!(with(|it| it.queue = "".into()).contains("has no queue"));
        assert!(with(|it| it.broker = "other".into()).contains("unknown AMQP 0-9-1 broker"));
        assert!(with(|it| it.route.ack_on = AckOn::Sent).contains("receipt"));
    }

    /// A level that the broker cannot certify is refused, never quietly lowered. [reconciled 4]
    #[test]
    fn amqp_15_refused_sinks() {
        let refusals = |ack_on, stored| {
            let mut sink = ExchangeSink::new(route(ack_on), "rabbit", "events");
            sink.stored = stored;
            problems(&ConnectorConfig {
                brokers: vec![broker()],
                sinks: vec![sink],
                ..ConnectorConfig::default()
            })
        };
        assert_eq!(refusals(AckOn::Accepted, false), "");
        assert!(refusals(AckOn::Stored, false).contains("sink_durability"));
        assert_eq!(refusals(AckOn::Stored, true), "");
        assert!(refusals(AckOn::Processed, true).contains("only confirms"));
    }

    #[test]
    fn amqp_11_a_password_does_not_cross_a_network_in_clear() {
        let refusals = |change: fn(&mut Broker)| {
            let mut broker = Broker::new("rabbit", "amqp://rabbit.example".parse().unwrap());
            change(&mut broker);
            problems(&ConnectorConfig {
                brokers: vec![broker],
                ..ConnectorConfig::default()
            })
        };
        assert!(refusals(|_| {}).contains("unencrypted"));
        assert_eq!(refusals(|it| it.allow_plaintext_password = true), "");
        assert!(refusals(|it| it.mechanism = Mechanism::External).contains("EXTERNAL"));
    }
}
