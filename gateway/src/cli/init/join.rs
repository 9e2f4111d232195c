//! The routes of `init --join`: from each broker to each other one, and to and from weida peers.
//! Also those of `init --to`, and the listeners that `init` adds.

use std::net::{Ipv4Addr, SocketAddr};

use weida_engine::adapter::AnyAdapter;
use weida_engine::adapter::setup::{ListenerSetup, Selection, toml_string};

use super::logins::CLIENT_USER;
use super::{Arguments, GeneratedConfig, container};
use crate::cli::draft::{
    ALLOW_PLAINTEXT, ANY_KEY, Broker, DEFAULT_PEERS_ADDRESS, Password, PeerListener, Route,
    RouteEndpoint, UrlArgument, WEIDA, WeidaAddress, toml_entry,
};
use crate::cli::ports::reachable;
use crate::cli::{Exit, terminal};

/// The name of the listener for clients.
const CLIENT_LISTENER: &str = "clients";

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

pub(super) fn can_serve_peers() -> bool {
    let adapters = crate::registry::adapters();
    adapters.iter().any(|adapter| adapter.protocol == WEIDA)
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
         127.0.0.1:{} with --image unless --weida-only or --to is set",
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
            weida: None,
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
    if can_serve_peers() {
        add_peer_routes(generated, &members);
    }
    Ok(())
}

/// Adds a route from each broker, and from the listener for clients, to `path`.
pub(super) fn add_routes_to_path(
    generated: &mut GeneratedConfig,
    arguments: &Arguments,
    path: &WeidaAddress,
) -> Result<(), Exit> {
    let mut members = joined_brokers(generated)?;
    members.extend(add_clients(generated, arguments, false)?);
    for member in members {
        let to = path.clone().endpoint(Selection::default());
        generated.draft.add_route(member.live_source(), to);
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
        let is_weida_only = arguments.weida_only || arguments.to.is_some();
        (generated.container.is_some() && !is_weida_only).then_some(listener.port)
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
    let mut broker = Broker {
        name: CLIENT_LISTENER.to_owned(),
        is_listener: true,
        ..generated.draft.new_broker(url, None)
    };
    let (login, principal) = if generated.has_broker_login() {
        let login = require_password(generated, &mut broker, address, bind)?;
        (login, format!("user:{CLIENT_USER}"))
    } else {
        let access = full_access(has_broker_access);
        let warning = record_anonymous_access_warning(generated, address, adapter.title, access);
        (
            format!("auth = [\"anonymous\"]\n\n# {warning}\n"),
            "anonymous".to_owned(),
        )
    };
    generated.draft.listeners += &format!(
        "[[listener]]\nname = \"{CLIENT_LISTENER}\"\nprotocol = \"{protocol}\"\nbind = \"{bind}\"\n\
         {login}[[acl]]\nprincipals = [\"{principal}\"]\n\
         listener = \"{CLIENT_LISTENER}\"\npublish = [{all}]\nsubscribe = [{all}]\n"
    );
    generated.listeners.clients = Some(address);
    generated.draft.brokers.push(broker.clone());
    Ok(Some(JoinedBroker {
        broker,
        selector: everything.to_owned(),
    }))
}

/// Creates the password of the listener for clients. Returns the rest of the listener's table, and
/// the table of its password file.
fn require_password(
    generated: &mut GeneratedConfig,
    listener: &mut Broker,
    address: SocketAddr,
    bind: SocketAddr,
) -> Result<String, Exit> {
    let files = generated.create_client_password()?;
    let mut note = format!(
        "clients at {address} log in as `{CLIENT_USER}`, with the password in {}",
        files.password
    );
    let mut lines = vec!["auth = [\"password\"]"];
    if !bind.ip().is_loopback() {
        lines.push(ALLOW_PLAINTEXT);
        note += "; it crosses the network unencrypted until you add `tls` to the listener";
    }
    generated.logins.notes.push(note);
    listener.user = Some(CLIENT_USER.to_owned());
    listener.password = Some(Password::File(files.password.into()));
    let file = toml_entry("file", files.users);
    Ok(format!(
        "{}\n\n[[credential]]\n{file}\n\n",
        lines.join("\n")
    ))
}

/// Adds the routes for weida peers, who subscribe to `/NAME` and push to `/to-NAME`.
fn add_peer_routes(generated: &mut GeneratedConfig, members: &[JoinedBroker]) {
    let peers = |path: String, pattern| {
        let mut end = WeidaAddress::Path(path).endpoint(Selection::default());
        end.entries.push(toml_entry("pattern", pattern));
        end
    };
    for member in members {
        let name = &member.broker.name;
        let join = &member.broker.setup().join;
        generated.draft.routes.push(Route {
            name: format!("{name}-in"),
            from: member.live_source(),
            to: peers(format!("/{name}"), "publish"),
        });
        if join.sink_keys.is_some() {
            generated.draft.routes.push(Route {
                name: format!("{name}-out"),
                from: peers(format!("/to-{name}"), "pull"),
                to: member.sink_with(join.peer_keys.iter().map(ToString::to_string).collect()),
            });
        }
    }
}

/// Adds the listener for weida peers, if a route has a path.
pub(super) fn add_peer_listener(
    generated: &mut GeneratedConfig,
    arguments: &Arguments,
) -> Result<(), Exit> {
    if !generated.draft.has_paths() {
        return Ok(());
    }
    let address = arguments.weida.unwrap_or(DEFAULT_PEERS_ADDRESS);
    let draft = &generated.draft;
    let access = if draft.routes.iter().all(|route| route.from.path().is_none()) {
        "can subscribe to what the routes publish at their paths"
    } else {
        full_access(draft.brokers.iter().any(|broker| !broker.is_listener))
    };
    let (principal, comment) = if generated.has_broker_login() {
        let (key, file) = generated.create_client_key()?;
        generated.logins.notes.push(format!(
            "weida peers at {address} need the key in {file}; to admit another, add it to \
             their [[acl]]"
        ));
        (
            format!("peer:{key}"),
            format!("The key in {file} {access}."),
        )
    } else {
        let comment = record_anonymous_access_warning(generated, address, "weida, any key", access);
        (ANY_KEY.to_owned(), comment)
    };
    generated.draft.peers = Some(PeerListener {
        bind: generated.bind_address(address),
        principal: Some(principal),
        comment,
    });
    generated.listeners.peers = Some(address);
    Ok(())
}

/// Describes what the clients of a listener can do if they may both subscribe and publish.
const fn full_access(has_broker_access: bool) -> &'static str {
    if has_broker_access {
        "can subscribe and publish on your brokers with the gateway's permissions"
    } else {
        "can subscribe and publish on the gateway"
    }
}

/// Records who can use a listener without a login, and returns a comment for its ACL rule.
fn record_anonymous_access_warning(
    generated: &mut GeneratedConfig,
    address: SocketAddr,
    kind: &str,
    access: &str,
) -> String {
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
