//! Refuses a configuration that cannot be honoured, all reasons at once. [mqtt 14]

use std::collections::HashSet;
use std::path::PathBuf;

use weida_bridge::AckOn;

use super::{
    AuthMethod, Bind, ClientAuth, Config, EgressRoute, IngressRoute, ListenerConfig, QueueFull,
};

/// A configuration that cannot be honoured, with every reason found.
#[derive(Debug, thiserror::Error)]
#[error("{} problem(s) in the MQTT configuration, first: {}", refused.len(), first(refused))]
pub struct ConfigError {
    /// Every reason, in the order of the configuration. Never empty.
    pub refused: Vec<Refused>,
}

fn first(refused: &[Refused]) -> String {
    refused
        .first()
        .map_or_else(String::new, ToString::to_string)
}

impl From<Refused> for ConfigError {
    fn from(refused: Refused) -> Self {
        Self {
            refused: vec![refused],
        }
    }
}

/// One reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Nothing to serve.
    #[error("no listener is configured")]
    NoListener,
    /// Names are unique.
    #[error("listener {name:?} is defined twice")]
    DuplicateListener {
        /// The name.
        name: Box<str>,
    },
    /// Route names are unique over both directions.
    #[error("route {name:?} is defined twice")]
    DuplicateRoute {
        /// The name.
        name: Box<str>,
    },
    /// What sessions share is made once.
    #[error("listener {listener:?}: changing `{key}` requires a restart")]
    Fixed {
        /// The listener.
        listener: Box<str>,
        /// What differs.
        key: &'static str,
    },
    /// What belongs to our session at a broker is said once.
    #[error("broker {broker:?}: {what} requires a restart")]
    FixedBroker {
        /// The broker.
        broker: Box<str>,
        /// What differs.
        what: &'static str,
    },
    /// Names are unique.
    #[error("broker {name:?} is defined twice")]
    DuplicateBroker {
        /// The name.
        name: Box<str>,
    },
    /// A route names a broker that is not there.
    #[error("route {route:?}: there is no MQTT broker named {broker:?}")]
    UnknownBroker {
        /// The route.
        route: Box<str>,
        /// The missing name.
        broker: Box<str>,
    },
    /// What the broker kept for us would be thrown away at every connect. [mqtt 14 R15]
    #[error(
        "route {route:?}: at-least-once delivery from a broker needs a persistent session; turn off mqtt.clean_start"
    )]
    CleanStart {
        /// The route.
        route: Box<str>,
    },
    /// A route or grant names a listener that is not there.
    #[error("{by}: there is no MQTT listener named {listener:?}")]
    UnknownListener {
        /// What names it.
        by: Box<str>,
        /// The missing name.
        listener: Box<str>,
    },
    /// A value outside the range that the protocol or this version can honour.
    #[error("{at}: {got} is out of range; use a value from {min} to {max}")]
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
    /// Nobody could log in. [mqtt 14 R6]
    #[error(
        "listener {listener:?}: auth is empty; add a method, or \"anonymous\" to allow clients without credentials"
    )]
    NoAuth {
        /// The listener.
        listener: Box<str>,
    },
    /// A password would cross a network in clear. [mqtt 14 R6]
    #[error(
        "listener {listener:?}: passwords would cross the network unencrypted; add tls or set allow_plaintext_password"
    )]
    PlaintextPassword {
        /// The listener.
        listener: Box<str>,
    },
    /// Certificates are asked for and never shown. [mqtt 9.1]
    #[error(
        "listener {listener:?}: auth \"client-cert\" needs tls with client_auth and client_ca_file"
    )]
    CertificateWithoutTls {
        /// The listener.
        listener: Box<str>,
    },
    /// A password listener without a file has no users.
    #[error(
        "listener {listener:?}: auth \"password\" or \"scram\" needs a credential file for the listener's tenant"
    )]
    NoCredentials {
        /// The listener.
        listener: Box<str>,
    },
    /// One client could stop all publishers. [mqtt 14 R12]
    #[error(
        "listener {listener:?}: queue_full \"block\" needs queue_block_for, the subscribers that may block publishers"
    )]
    BlockForNobody {
        /// The listener.
        listener: Box<str>,
    },
    /// Listeners of one group mean one session by one key. [mqtt 14 R7]
    #[error(
        "listeners {first:?} and {second:?} are in the same group and must have the same {what}"
    )]
    GroupDiffers {
        /// One listener.
        first: Box<str>,
        /// Another of the same group.
        second: Box<str>,
        /// Which key.
        what: &'static str,
    },
    /// A level its destination cannot give. [mqtt 14 R2, gateway 8]
    #[error("route {route:?}: unsupported acknowledgement settings: {why}")]
    AckOn {
        /// The route.
        route: Box<str>,
        /// Which rule.
        why: &'static str,
    },
    /// A WebSocket listener that nobody could reach. [mqtt 14 R11]
    #[error("listener {listener:?}: websocket needs at least one path, each beginning with \"/\"")]
    WebSocketPath {
        /// The listener.
        listener: Box<str>,
    },
    /// The kernel names the peer of a Unix socket and of nothing else, and TLS is not served there. [mqtt 9.1]
    #[error("listener {listener:?}: {what} cannot be used with bind = {bind}")]
    UnixSocket {
        /// The listener.
        listener: Box<str>,
        /// Which key.
        what: &'static str,
        /// Where it is bound.
        bind: Bind,
    },
    /// SCRAM is a feature of the build. [mqtt R13]
    #[error("listener {listener:?}: auth \"scram\" needs a build with the `scram` feature")]
    NoScram {
        /// The listener.
        listener: Box<str>,
    },
    /// A shared filter has no meaning on a route. [mqtt 14 R5]
    #[error("route {route:?}: the filter must not be a shared subscription ($share/...)")]
    SharedFilter {
        /// The route.
        route: Box<str>,
    },
    /// Retained messages for a listener that has none.
    #[error("route {route:?}: to.retain needs retain = true on listener {listener:?}")]
    RetainOff {
        /// The route.
        route: Box<str>,
        /// Its listener.
        listener: Box<str>,
    },
    /// Request and reply routes never wait for ever. [reconciled R6]
    #[error("route {route:?}: a request or reply route needs a timeout")]
    NoTimeout {
        /// The route.
        route: Box<str>,
    },
    /// The fabric does not know the route.
    #[error("route {route:?}: failed to attach to the route")]
    Fabric {
        /// The route.
        route: Box<str>,
        /// Its own words.
        #[source]
        source: weida_bridge::FabricError,
    },
    /// A password file that cannot be trusted. [mqtt 9.1]
    #[error("password file {}", path.display())]
    Password {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: crate::auth::PasswordFileError,
    },
    /// A certificate, key or CRL that cannot be used.
    #[error("listener {listener:?}: invalid TLS configuration")]
    Tls {
        /// The listener.
        listener: Box<str>,
        /// What is wrong with it.
        #[source]
        source: crate::error::TlsError,
    },
}

impl Config {
    /// Refuses what cannot be honoured without opening or reading anything.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut refused = Vec::new();
        self.check_listeners(&mut refused);
        self.check_groups(&mut refused);
        self.check_routes(&mut refused);
        self.check_limits(&mut refused);
        for grant in &self.grants {
            if let Some(listen) = &grant.listen {
                self.known("grant", listen, &mut refused);
            }
        }
        if refused.is_empty() {
            Ok(())
        } else {
            Err(ConfigError { refused })
        }
    }

    /// The listener called `name`.
    pub(crate) fn listener(&self, name: &str) -> Option<&ListenerConfig> {
        self.listeners
            .iter()
            .find(|listener| &*listener.name == name)
    }

    fn known(&self, by: &str, listener: &str, refused: &mut Vec<Refused>) {
        if self.listener(listener).is_none() {
            refused.push(Refused::UnknownListener {
                by: by.into(),
                listener: listener.into(),
            });
        }
    }

    fn check_listeners(&self, refused: &mut Vec<Refused>) {
        if self.listeners.is_empty() {
            refused.push(Refused::NoListener);
        }
        let mut names = HashSet::new();
        for listener in &self.listeners {
            let name = || listener.name.clone();
            if !names.insert(&listener.name) {
                refused.push(Refused::DuplicateListener { name: name() });
            }
            if listener.auth.is_empty() {
                refused.push(Refused::NoAuth { listener: name() });
            }
            if listener.queue.full == QueueFull::Block && listener.queue_block_for.is_empty() {
                refused.push(Refused::BlockForNobody { listener: name() });
            }
            let scram = listener.auth.contains(&AuthMethod::Scram);
            if scram && !cfg!(feature = "scram") {
                refused.push(Refused::NoScram { listener: name() });
            }
            let password = listener.auth.contains(&AuthMethod::Password);
            let open = listener.tls.is_none() && !listener.bind.is_local();
            if password && open && !listener.allow_plaintext_password {
                refused.push(Refused::PlaintextPassword { listener: name() });
            }
            if (password || scram)
                && !self
                    .credentials
                    .iter()
                    .any(|file| file.tenant == listener.tenant)
            {
                refused.push(Refused::NoCredentials { listener: name() });
            }
            let shows = listener.tls.as_ref().is_some_and(|tls| {
                tls.client_auth != ClientAuth::None && tls.client_ca_file.is_some()
            });
            let asked = listener
                .tls
                .as_ref()
                .is_some_and(|t| t.client_auth != ClientAuth::None);
            if (listener.auth.contains(&AuthMethod::ClientCert) || asked) && !shows {
                refused.push(Refused::CertificateWithoutTls { listener: name() });
            }
            let unix = matches!(listener.bind, Bind::Unix(_));
            for (what, fits) in [
                (
                    "unix-peer",
                    unix || !listener.auth.contains(&AuthMethod::UnixPeer),
                ),
                ("tls", !unix || listener.tls.is_none()),
            ] {
                if !fits {
                    refused.push(Refused::UnixSocket {
                        listener: name(),
                        what,
                        bind: listener.bind.clone(),
                    });
                }
            }
            if let Some(websocket) = &listener.websocket
                && (websocket.paths.is_empty()
                    || websocket.paths.iter().any(|path| !path.starts_with('/')))
            {
                refused.push(Refused::WebSocketPath { listener: name() });
            }
            listener.check_ranges(refused);
        }
    }

    fn check_groups(&self, refused: &mut Vec<Refused>) {
        for (at, second) in self.listeners.iter().enumerate() {
            let same = |l: &&ListenerConfig| l.group == second.group && l.tenant == second.tenant;
            let Some(first) = self.listeners[..at].iter().find(same) else {
                continue;
            };
            let mut differs = |what| {
                refused.push(Refused::GroupDiffers {
                    first: first.name.clone(),
                    second: second.name.clone(),
                    what,
                });
            };
            if first.label_policy != second.label_policy {
                differs("label_policy");
            }
            if first.share_strategy != second.share_strategy {
                differs("share_strategy");
            }
            if first.reassign != second.reassign {
                differs("reassign");
            }
            if self.grants_of(&first.name) != self.grants_of(&second.name) {
                differs("grants");
            }
        }
    }

    /// Positions of the grants that hold on `listener`.
    fn grants_of(&self, listener: &str) -> Vec<usize> {
        let holds = |listen: &Option<Box<str>>| listen.as_deref().is_none_or(|l| l == listener);
        let all = self.grants.iter().enumerate();
        all.filter(|(_, grant)| holds(&grant.listen))
            .map(|(at, _)| at)
            .collect()
    }

    fn check_routes(&self, refused: &mut Vec<Refused>) {
        // A route from one listener to another has both of its ends here.
        let (mut names, mut sinks) = (HashSet::new(), HashSet::new());
        for route in &self.ingress {
            let name = route.route.id.as_str();
            if !names.insert(name.to_owned()) {
                refused.push(Refused::DuplicateRoute { name: name.into() });
            }
            self.known(name, &route.listener, refused);
            route.check(refused);
        }
        for route in &self.egress {
            let name = route.route.id.as_str();
            if !sinks.insert(name.to_owned()) {
                refused.push(Refused::DuplicateRoute { name: name.into() });
            }
            self.known(name, &route.listener, refused);
            route.check(refused);
            if route.retain && self.listener(&route.listener).is_some_and(|it| !it.retain) {
                refused.push(Refused::RetainOff {
                    route: name.into(),
                    listener: route.listener.clone(),
                });
            }
        }
    }

    fn check_limits(&self, refused: &mut Vec<Refused>) {
        let limits = &self.limits;
        let mut at_least_one = |at: &str, got: usize| range(at, got as u64, 1, u64::MAX, refused);
        at_least_one("limits.max_sessions", limits.max_sessions);
        at_least_one(
            "limits.max_connections_per_ip",
            limits.max_connections_per_ip,
        );
        at_least_one(
            "limits.max_sessions_per_principal",
            limits.max_sessions_per_principal,
        );
        at_least_one(
            "limits.max_filters_per_session",
            limits.max_filters_per_session,
        );
        at_least_one(
            "limits.max_filters_per_packet",
            limits.max_filters_per_packet,
        );
        at_least_one("limits.max_filters_total", limits.max_filters_total);
        at_least_one("limits.max_held_bytes", limits.max_held_bytes);
        at_least_one("limits.auth_queue", limits.auth_queue);
        at_least_one("limits.max_handshakes", limits.max_handshakes);
        at_least_one(
            "limits.new_connections_per_second",
            limits.new_connections_per_second as usize,
        );
    }
}

impl ListenerConfig {
    fn check_ranges(&self, refused: &mut Vec<Refused>) {
        let at = |key: &str| format!("listen.{}.{key}", self.name);
        let mut check = |key: &str, got: u64, min, max| range(&at(key), got, min, max, refused);
        check("max_sessions", self.max_sessions as u64, 1, u64::MAX);
        check(
            "max_message_bytes",
            self.max_message_bytes as u64,
            1024,
            256 << 20,
        );
        check("receive_maximum", self.receive_maximum.into(), 1, 65_535);
        check(
            "max_inflight_out",
            self.max_inflight_out.unwrap_or(64).into(),
            1,
            65_534,
        );
        check("max_topic_bytes", self.max_topic_bytes as u64, 1, 65_535);
        check("max_levels", self.max_levels as u64, 1, 128);
        check(
            "max_client_id_bytes",
            self.max_client_id_bytes as u64,
            23,
            65_535,
        );
        check("queue_messages", self.queue.messages as u64, 1, 1 << 24);
        check("queue_cache", self.queue.cache as u64, 1, 1 << 24);
        check("queue_bytes", self.queue.bytes as u64, 1024, 1 << 40);
        check(
            "write_buffer_bytes",
            self.queue.write_buffer_bytes as u64,
            4096,
            1 << 30,
        );
        check("keep_alive_max", self.keep_alive_max.as_secs(), 1, 65_535);
        check(
            "handshake_timeout_ms",
            millis(self.handshake_timeout),
            1,
            u64::MAX,
        );
        check("max_qos", self.max_qos.into(), 0, 2);
    }
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn range(at: &str, got: u64, min: u64, max: u64, refused: &mut Vec<Refused>) {
    if !(min..=max).contains(&got) {
        refused.push(Refused::OutOfRange {
            at: at.into(),
            got,
            min,
            max,
        });
    }
}

impl IngressRoute {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = || Box::<str>::from(self.route.id.as_str());
        if self.filter.is_shared() {
            refused.push(Refused::SharedFilter { route: route() });
        }
        if !self.route.is_request && self.route.ack_on == AckOn::Reply {
            refused.push(Refused::AckOn {
                route: route(),
                why: "ack_on = \"reply\" needs a request route",
            });
        }
        if self.route.is_request && self.route.timeout.is_none() {
            refused.push(Refused::NoTimeout { route: route() });
        }
        let qos = format!("route.{}.from.qos", self.route.id);
        range(&qos, self.qos_cap.into(), 0, 2, refused);
    }
}

impl EgressRoute {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = || Box::<str>::from(self.route.id.as_str());
        let ack_on = self.route.ack_on;
        if !self.route.is_request {
            if matches!(ack_on, AckOn::Processed | AckOn::Reply) {
                refused.push(Refused::AckOn {
                    route: route(),
                    why: "MQTT subscribers cannot confirm ack_on = \"processed\" or \"reply\"",
                });
            }
            if ack_on == AckOn::Receipt && self.qos == 0 {
                refused.push(Refused::AckOn {
                    route: route(),
                    why: "QoS 0 is never acknowledged; set to.qos to 1 or 2",
                });
            }
        } else if self.route.timeout.is_none() {
            refused.push(Refused::NoTimeout { route: route() });
        }
        let qos = format!("route.{}.to.qos", self.route.id);
        range(&qos, self.qos.into(), 0, 2, refused);
    }
}
