//! The routes of `init --join`: from each broker to each other one, and to and from weida peers.

use std::net::{Ipv4Addr, SocketAddr};

use weida_engine::adapter::AnyAdapter;
use weida_engine::adapter::setup::{ListenerSetup, Selection, toml_string};

use super::{Arguments, GeneratedConfig, container};
use crate::cli::draft::{Broker, Route, RouteEndpoint, UrlArgument, toml_entry};
use crate::cli::ports::reachable;
use crate::cli::{Exit, terminal};

/// The name of the listener for clients.
const CLIENT_LISTENER: &str = "clients";
/// The protocol and the name of the listener for weida peers.
const PEER_LISTENER: &str = "weida";
const DEFAULT_PEERS_PORT: u16 = 7443;

/// The listeners that `init` adds, with their addresses as seen from outside a container.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    pub(super) peers: Option<SocketAddr>,
    pub(super) clients: Option<SocketAddr>,
    /// One warning per listener, stating who can use it without a login.
    pub(super) warnings: Vec<String>,
}

/// Returns the adapter for which `init` can add a client listener, with its setup description.
fn client_listener() -> Option<(AnyAdapter, &'static ListenerSetup)> {
    crate::registry::adapters().into_iter().find_map(|adapter| {
        let listener = adapter.setup?.listener.as_ref()?;
        Some((adapter, listener))
    })
}

pub(super) fn can_serve_clients() -> bool {
    client_listener().is_some()
}

pub(super) fn listener_flag() -> &'static str {
    client_listener().map_or("serve", |(_, listener)| listener.flag)
}

pub(super) fn listener_help() -> String {
    let Some((adapter, listener)) = client_listener() else {
        return "Not available in this build".to_owned();
    };
    format!(
        "Add a listener for {} clients on this address. Implies --join. Default: none, or \
         127.0.0.1:{} with --image unless --weida-only is set",
        adapter.title, listener.port
    )
}

/// A broker or listener, with the topic filter, exchange or address that its routes read.
pub(super) struct JoinedBroker {
    broker: Broker,
    selector: String,
}

impl JoinedBroker {
    fn source(&self) -> RouteEndpoint {
        let field = self.broker.setup().join.field;
        let selector = (!self.selector.is_empty()).then(|| (field, self.selector.clone()));
        let mut end = self.broker.source(Selection(Vec::from_iter(selector)));
        let keys = self.broker.setup().join.topic_keys.iter();
        end.entries.extend(keys.map(ToString::to_string));
        end
    }

    /// Returns the source for a route to the gateway's own subscribers. The broker keeps no backlog
    /// for this source.
    fn live_source(&self) -> RouteEndpoint {
        let mut end = self.source();
        let keys = self.broker.setup().join.source_keys.iter();
        end.entries.extend(keys.map(ToString::to_string));
        end
    }

    fn sink(&self) -> Option<RouteEndpoint> {
        let keys = self.broker.setup().join.sink_keys?(&self.selector);
        let field = self.broker.setup().join.field;
        let mut end = self.sink_with(keys);
        // Record the destination so that the test commands can subscribe to it. If the sink has no
        // keys besides the broker, the selector is only a topic filter and names no destination.
        if end.entries.len() > 1 {
            end.selection.set_default(field, &self.selector);
        }
        Some(end)
    }

    fn sink_with(&self, keys: Vec<String>) -> RouteEndpoint {
        RouteEndpoint {
            broker: Some(self.broker.name.clone()),
            selection: Selection::default(),
            entries: [vec![self.broker.reference()], keys].concat(),
        }
    }

    /// Returns whether both write to the same destination, so that each would copy the other's
    /// messages.
    fn has_same_destination(&self, other: &Self) -> bool {
        let destination =
            |member: &Self| Some(member.broker.setup().join.sink_keys?(&member.selector));
        // Different users may have different namespaces.
        self.broker.url.is_same(&other.broker.url)
            && self.broker.user == other.broker.user
            && destination(self).is_some()
            && destination(self) == destination(other)
    }
}

pub(super) fn add_routes(
    generated: &mut GeneratedConfig,
    arguments: &Arguments,
) -> Result<(), Exit> {
    let mut members = joined_brokers(generated)?;
    let has_brokers = !members.is_empty();
    if !arguments.weida_only {
        reject_duplicates(&members)?;
    }
    members.extend(add_clients(
        generated,
        arguments,
        has_brokers && !arguments.weida_only,
    )?);
    if !arguments.weida_only {
        add_routes_between(generated, &members);
    }
    if crate::registry::adapters()
        .iter()
        .any(|adapter| adapter.protocol == PEER_LISTENER)
    {
        let default = (Ipv4Addr::LOCALHOST, DEFAULT_PEERS_PORT).into();
        add_peers(
            generated,
            &members,
            arguments.weida.unwrap_or(default),
            has_brokers,
        );
    }
    Ok(())
}

/// Fails if two members write to the same destination.
fn reject_duplicates(members: &[JoinedBroker]) -> Result<(), Exit> {
    for (index, member) in members.iter().enumerate() {
        if members[..index]
            .iter()
            .any(|earlier| earlier.has_same_destination(member))
        {
            return Err(terminal::usage(format!(
                "{} is listed twice, which would duplicate messages: list it once and add more \
                 routes to the generated file",
                member.broker.url
            )));
        }
    }
    Ok(())
}

/// Adds a route from each member that supports fan-out to every other member.
fn add_routes_between(generated: &mut GeneratedConfig, members: &[JoinedBroker]) {
    // Two routes that read one queue would each get half of its messages.
    let fan_out_sources = members
        .iter()
        .filter(|member| member.broker.setup().join.supports_fan_out);
    for source in fan_out_sources {
        let others = members
            .iter()
            .filter(|member| member.broker.name != source.broker.name);
        for sink in others.filter_map(JoinedBroker::sink) {
            let from = match sink.broker.as_deref() {
                Some(CLIENT_LISTENER) => source.live_source(),
                _ => source.source(),
            };
            generated.draft.add_route(from, sink);
        }
    }
}

fn joined_brokers(generated: &GeneratedConfig) -> Result<Vec<JoinedBroker>, Exit> {
    let member = |(broker, selector): (&Broker, &Option<String>)| {
        let setup = broker.setup();
        match selector.as_deref().or(setup.join.default) {
            Some(text) if selector.as_deref() != Some("") => Ok(JoinedBroker {
                broker: broker.clone(),
                selector: text.to_owned(),
            }),
            _ => Err(terminal::usage(format!(
                "the URL of the {} at {} needs what to read after `#`, as in `{}#NAME`",
                setup.product, broker.url, setup.example
            ))),
        }
    };
    generated
        .draft
        .brokers
        .iter()
        .zip(&generated.selectors)
        .map(member)
        .collect()
}

/// Adds the listener for clients, if a flag requests it, there is no broker, or the test commands in
/// a container need it.
pub(super) fn add_clients(
    generated: &mut GeneratedConfig,
    arguments: &Arguments,
    has_broker_access: bool,
) -> Result<Option<JoinedBroker>, Exit> {
    let Some((adapter, listener)) = client_listener() else {
        return match arguments.serve {
            Some(_) => Err(terminal::usage("this build has no listener for --serve")),
            None => Ok(None),
        };
    };
    let port = if generated.draft.brokers.is_empty() {
        UrlArgument::at(&adapter, "localhost", None).map(|url| url.server.port)
    } else {
        (generated.container.is_some() && !arguments.weida_only).then_some(listener.port)
    };
    let default = port.map(|port| (Ipv4Addr::LOCALHOST, port).into());
    let Some(address) = arguments.serve.or(default) else {
        return Ok(None);
    };
    let host = match generated.container_network() {
        Some(_) => container::NAME.to_owned(),
        None => reachable(address).ip().to_string(),
    };
    let Some(url) = UrlArgument::at(&adapter, &host, Some(address.port())) else {
        return Ok(None);
    };
    let everything = url.setup.join.default.unwrap_or_default();
    let protocol = url.protocol;
    let bind = generated.bind_address(address);
    let all = toml_string(everything);
    let warning =
        record_anonymous_access_warning(generated, address, adapter.title, has_broker_access);
    generated.draft.listeners += &format!(
        "[[listener]]\nname = \"{CLIENT_LISTENER}\"\nprotocol = \"{protocol}\"\nbind = \"{bind}\"\n\
         auth = [\"anonymous\"]\n\n# {warning}\n[[acl]]\nprincipals = [\"anonymous\"]\n\
         listener = \"{CLIENT_LISTENER}\"\npublish = [{all}]\nsubscribe = [{all}]\n"
    );
    generated.listeners.clients = Some(address);
    let broker = Broker {
        name: CLIENT_LISTENER.to_owned(),
        is_listener: true,
        ..generated.draft.new_broker(url, None)
    };
    generated.draft.brokers.push(broker.clone());
    Ok(Some(JoinedBroker {
        broker,
        selector: everything.to_owned(),
    }))
}

/// Adds the listener for weida peers, who subscribe to `/NAME` and push to `/to-NAME`.
fn add_peers(
    generated: &mut GeneratedConfig,
    members: &[JoinedBroker],
    address: SocketAddr,
    has_brokers: bool,
) {
    let mut publish = Vec::new();
    let mut subscribe = Vec::new();
    let peers = |path: String, pattern, allowed: &mut Vec<String>| {
        allowed.push(toml_string(&path));
        RouteEndpoint {
            entries: vec![
                toml_entry(PEER_LISTENER, path),
                toml_entry("pattern", pattern),
            ],
            ..RouteEndpoint::default()
        }
    };
    for member in members {
        let name = &member.broker.name;
        let join = &member.broker.setup().join;
        generated.draft.routes.push(Route {
            name: format!("{name}-in"),
            from: member.live_source(),
            to: peers(format!("/{name}"), "publish", &mut subscribe),
        });
        if join.sink_keys.is_some() {
            generated.draft.routes.push(Route {
                name: format!("{name}-out"),
                from: peers(format!("/to-{name}"), "pull", &mut publish),
                to: member.sink_with(join.peer_keys.iter().map(ToString::to_string).collect()),
            });
        }
    }
    let bind = generated.bind_address(address);
    let publish = publish.join(", ");
    let subscribe = subscribe.join(", ");
    let warning =
        record_anonymous_access_warning(generated, address, "weida, any key", has_brokers);
    let separator = if generated.draft.listeners.is_empty() {
        ""
    } else {
        "\n"
    };
    generated.draft.listeners += &format!(
        "{separator}[[listener]]\nname = \"{PEER_LISTENER}\"\nprotocol = \"{PEER_LISTENER}\"\nbind = \"{bind}\"\n\
         require_client_identity = true\n\n# {warning}\n[[acl]]\nprincipals = [\"peer:*\"]\n\
         listener = \"{PEER_LISTENER}\"\npublish = [{publish}]\nsubscribe = [{subscribe}]\n"
    );
    generated.listeners.peers = Some(address);
}

/// Records who can use a listener without a login, and returns a comment for its ACL rule.
fn record_anonymous_access_warning(
    generated: &mut GeneratedConfig,
    address: SocketAddr,
    kind: &str,
    has_broker_access: bool,
) -> String {
    let access = if has_broker_access {
        "can subscribe and publish on your brokers with the gateway's permissions"
    } else {
        "can subscribe and publish on the gateway"
    };
    let clients = if address.ip().is_loopback() {
        "anyone on this machine"
    } else {
        "anyone who can reach this machine"
    };
    let network = generated.container_network();
    let containers = network.map(|network| format!(" and any container on network {network}"));
    generated.listeners.warnings.push(format!(
        "no login is required at {address} ({kind}): {clients}{} {access}",
        containers.unwrap_or_default()
    ));
    format!("Any client {access}.")
}
