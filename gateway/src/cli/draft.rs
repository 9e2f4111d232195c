//! The configuration that `init` and `bridge` generate, and its TOML text.

mod clients;
mod peers;
mod url;

use std::fmt;
use std::path::PathBuf;

use weida_engine::adapter::setup::{BrokerSetup, EndSetup, Field, Selection, toml_string};

pub(super) use self::clients::{TestCommands, password_word};
pub(super) use self::peers::{
    ANY_KEY, DEFAULT_PEERS_ADDRESS, PEER_URL_FORM, PeerListener, WEIDA, WeidaAddress,
};
pub(super) use self::url::{Login, UrlArgument, UrlError, url_forms, without_login};

/// A configuration that has not been checked yet.
#[derive(Debug, Clone, Default)]
pub(super) struct ConfigDraft {
    /// The lines of `[gateway]`.
    pub(super) gateway: Vec<String>,
    pub(super) brokers: Vec<Broker>,
    pub(super) routes: Vec<Route>,
    /// The listener for clients and its ACL rule, as TOML.
    pub(super) listeners: String,
    /// The listener for weida peers. It is written only if a route has a path.
    pub(super) peers: Option<PeerListener>,
    /// The lines of `[admin]`.
    pub(super) admin: Vec<String>,
}

/// A broker, or a listener of the gateway that routes use in place of a broker.
#[derive(Debug, Clone)]
pub(super) struct Broker {
    pub(super) name: String,
    pub(super) url: UrlArgument,
    pub(super) user: Option<String>,
    pub(super) password: Option<Password>,
    /// Additional lines of the `[[broker]]` table.
    pub(super) extra: Vec<String>,
    /// Whether this is a listener. A listener's table is in [`ConfigDraft::listeners`].
    pub(super) is_listener: bool,
}

/// The source of a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Password {
    Variable(String),
    /// A path as written in the configuration.
    File(PathBuf),
}

#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) name: String,
    pub(super) from: RouteEndpoint,
    pub(super) to: RouteEndpoint,
}

/// The `from` or `to` table of a route.
#[derive(Debug, Clone, Default)]
pub(super) struct RouteEndpoint {
    /// Name of the broker or listener that the table refers to.
    pub(super) broker: Option<String>,
    /// The weida path or peer, if the table refers to no broker.
    pub(super) weida: Option<WeidaAddress>,
    pub(super) selection: Selection,
    /// The table's entries, each as `key = value`.
    pub(super) entries: Vec<String>,
}

/// The line that permits a password on a connection without TLS.
pub(super) const ALLOW_PLAINTEXT: &str = "allow_plaintext_password = true";

/// Formats `key = "value"`.
pub(super) fn toml_entry(key: &str, value: impl fmt::Display) -> String {
    format!("{key} = {}", toml_string(&value.to_string()))
}

/// Formats `key = "value"`, or a list if there are several values. Returns `None` without a value.
fn toml_values<'a>(key: &str, values: impl Iterator<Item = &'a str>) -> Option<String> {
    let values: Vec<_> = values.map(toml_string).collect();
    match &values[..] {
        [] => None,
        [value] => Some(format!("{key} = {value}")),
        values => Some(format!("{key} = [{}]", values.join(", "))),
    }
}

/// Returns `base`, or the first of `base-2`, `base-3` and so on that is not taken.
fn unique_name(base: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = base.to_owned();
    let mut number = 1;
    while is_taken(&name) {
        number += 1;
        name = format!("{base}-{number}");
    }
    name
}

impl ConfigDraft {
    /// Creates a broker with an unused name. The caller adds it to the draft.
    pub(super) fn new_broker(&self, url: UrlArgument, user: Option<String>) -> Broker {
        Broker {
            name: unique_name(url.setup.name, |name| self.broker(name).is_some()),
            url,
            user,
            password: None,
            extra: Vec::new(),
            is_listener: false,
        }
    }

    pub(super) fn broker(&self, name: &str) -> Option<&Broker> {
        self.brokers.iter().find(|broker| broker.name == name)
    }

    /// Adds a route that is named after its source and destination.
    pub(super) fn add_route(&mut self, from: RouteEndpoint, to: RouteEndpoint) {
        let [source, sink] = [&from, &to].map(|end| end.broker.as_deref().unwrap_or(WEIDA));
        let is_taken = |name: &str| self.routes.iter().any(|route| route.name == name);
        let name = unique_name(&format!("{source}-to-{sink}"), is_taken);
        self.routes.push(Route { name, from, to });
    }

    /// Returns whether a route reads or writes a weida path of the gateway.
    pub(super) fn has_paths(&self) -> bool {
        let mut ends = self
            .routes
            .iter()
            .flat_map(|route| [&route.from, &route.to]);
        ends.any(|end| end.path().is_some())
    }

    /// Returns a copy of the draft without the brokers that no route uses.
    pub(super) fn without_unused_brokers(&self) -> Self {
        let mut draft = self.clone();
        draft
            .brokers
            .retain(|broker| self.usage(broker) != (false, false));
        draft
    }

    /// Returns whether routes read from the broker, and whether they write to it.
    fn usage(&self, broker: &Broker) -> (bool, bool) {
        let uses_broker = |end: &RouteEndpoint| end.broker.as_ref() == Some(&broker.name);
        (
            self.routes.iter().any(|route| uses_broker(&route.from)),
            self.routes.iter().any(|route| uses_broker(&route.to)),
        )
    }

    fn broker_table(&self, broker: &Broker) -> String {
        let mut lines = vec![
            toml_entry("name", &broker.name),
            toml_entry("url", broker.url.written()),
        ];
        lines.extend(broker.user.iter().map(|user| toml_entry("username", user)));
        lines.extend(broker.password.iter().map(|password| match password {
            Password::Variable(name) => toml_entry("password_env", name),
            Password::File(path) => toml_entry("password_file", path.display()),
        }));
        lines.extend_from_slice(&broker.extra);
        let (reads, writes) = self.usage(broker);
        let protocol_keys = (broker.setup().broker_keys)(reads, writes);
        format!("[[broker]]\n{}\n{protocol_keys}", lines.join("\n"))
    }
}

impl fmt::Display for ConfigDraft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = |name: &str, lines: &[String]| {
            (!lines.is_empty()).then(|| format!("[{name}]\n{}\n", lines.join("\n")))
        };
        let mut tables = Vec::from_iter(table("gateway", &self.gateway));
        let brokers = self.brokers.iter().filter(|broker| !broker.is_listener);
        tables.extend(brokers.map(|broker| self.broker_table(broker)));
        tables.extend(self.routes.iter().map(|Route { name, from, to }| {
            let from = from.entries.join(", ");
            let to = to.entries.join(", ");
            format!("[[route]]\nname = \"{name}\"\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
        }));
        tables.extend((!self.listeners.is_empty()).then(|| self.listeners.clone()));
        if let Some(peers) = &self.peers
            && self.has_paths()
        {
            tables.push(peers.tables(&self.routes));
        }
        tables.extend(table("admin", &self.admin));
        f.write_str(&tables.join("\n"))
    }
}

impl Broker {
    pub(super) const fn setup(&self) -> &'static BrokerSetup {
        self.url.setup
    }

    /// Returns the `from` table that reads `selection` from this broker.
    pub(super) fn source(&self, selection: Selection) -> RouteEndpoint {
        self.endpoint(&self.setup().source, selection)
    }

    /// Returns the `to` table that writes to `selection` on this broker.
    pub(super) fn sink(&self, selection: Selection) -> RouteEndpoint {
        self.endpoint(&self.setup().sink, selection)
    }

    /// Returns the `broker = "NAME"` or `listener = "NAME"` entry for a route's `from` or `to`
    /// table.
    pub(super) fn reference(&self) -> String {
        let key = if self.is_listener {
            "listener"
        } else {
            "broker"
        };
        toml_entry(key, &self.name)
    }

    fn endpoint(&self, setup: &EndSetup, mut selection: Selection) -> RouteEndpoint {
        (setup.complete)(&mut selection);
        let entries = setup.keys.iter().filter_map(|&(field, key)| {
            // Write a bare name as `queue`: given as `address`, the broker might create a transient
            // queue for it.
            let is_name = selection
                .get(field)
                .is_some_and(|value| !value.starts_with('/'));
            let key = if key == "address" && is_name {
                "queue"
            } else {
                key
            };
            toml_values(key, selection.all(field))
        });
        RouteEndpoint {
            broker: Some(self.name.clone()),
            weida: None,
            entries: [self.reference()].into_iter().chain(entries).collect(),
            selection,
        }
    }
}

/// Returns whether `setup` requires one of several fields and `selection` has none of them.
pub(super) fn is_incomplete(setup: &EndSetup, selection: &Selection) -> bool {
    let is_missing = |field: &Field| selection.get(*field).is_none();
    !setup.required_fields.is_empty() && setup.required_fields.iter().all(is_missing)
}
