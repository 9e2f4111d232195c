//! The routes of `init --join`: from each broker to each other one, and to and from weida peers.

use std::net::{Ipv4Addr, SocketAddr};

use weida_bridge::adapter::AnyAdapter;
use weida_bridge::adapter::setup::{ListenerSetup, Selection, toml_string};

use super::{Arguments, Project, container};
use crate::cli::plan::{Broker, BrokerUrl, End, Route, entry};
use crate::cli::ports::reachable;
use crate::cli::terminal;

/// The name of the listener for clients.
const CLIENTS: &str = "clients";
/// The protocol and the name of the listener for weida peers.
const PEERS: &str = "weida";
const DEFAULT_PEERS_PORT: u16 = 7443;

/// The listeners that `init` adds, with their addresses as seen from outside a container.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    pub(super) peers: Option<SocketAddr>,
    pub(super) clients: Option<SocketAddr>,
    /// One line for each, which says who can use it without a login.
    pub(super) warnings: Vec<String>,
}

/// Returns the adapter whose clients `init` can let the gateway serve.
fn served() -> Option<(AnyAdapter, &'static ListenerSetup)> {
    crate::registry::adapters().into_iter().find_map(|adapter| {
        let listener = adapter.setup?.listener.as_ref()?;
        Some((adapter, listener))
    })
}

pub(super) fn listener_flag() -> &'static str {
    served().map_or("serve", |(_, listener)| listener.flag)
}

pub(super) fn listener_help() -> String {
    let Some((adapter, listener)) = served() else {
        return "Not available in this build".to_owned();
    };
    format!(
        "Add a listener for {} clients on this address. Implies --join. Default: none, or \
         127.0.0.1:{} with --image unless --weida-only is set",
        adapter.title, listener.port
    )
}

/// A broker or listener, with the topic filter, exchange or address that its routes read.
struct Member {
    broker: Broker,
    reads: String,
}

impl Member {
    fn source(&self) -> End {
        let field = self.broker.setup().join.field;
        let reads = (!self.reads.is_empty()).then(|| (field, self.reads.clone()));
        self.broker.source(Selection(Vec::from_iter(reads)))
    }

    /// Returns the source for the gateway's own subscribers, which keeps no backlog for them.
    fn live_source(&self) -> End {
        let mut end = self.source();
        let keys = self.broker.setup().join.source_keys.iter();
        end.entries.extend(keys.map(ToString::to_string));
        end
    }

    fn sink(&self) -> Option<End> {
        let keys = self.broker.setup().join.sink_keys?(&self.reads);
        let field = self.broker.setup().join.field;
        let mut end = self.sink_with(keys);
        // The test commands subscribe there. A topic is a filter here, and no destination.
        if end.entries.len() > 1 {
            end.selection.set_default(field, &self.reads);
        }
        Some(end)
    }

    fn sink_with(&self, keys: Vec<String>) -> End {
        End {
            broker: Some(self.broker.name.clone()),
            selection: Selection::default(),
            entries: [vec![self.broker.reference()], keys].concat(),
        }
    }

    /// Returns whether both write to the same place, so that each would copy the other's messages.
    fn is_twin(&self, other: &Self) -> bool {
        let place = |member: &Self| Some(member.broker.setup().join.sink_keys?(&member.reads));
        // Different users may have different namespaces.
        self.broker.url.is_same(&other.broker.url)
            && self.broker.user == other.broker.user
            && place(self).is_some()
            && place(self) == place(other)
    }
}

pub(super) fn add_routes(project: &mut Project, arguments: &Arguments) -> Result<(), u8> {
    let mut members = brokers(project)?;
    let has_brokers = !members.is_empty();
    for (index, member) in members.iter().enumerate().filter(|_| !arguments.weida_only) {
        if members[..index]
            .iter()
            .any(|earlier| earlier.is_twin(member))
        {
            return Err(terminal::usage(format!(
                "{} is listed twice, which would duplicate messages: list it once and add more \
                 routes to the generated file",
                member.broker.url
            )));
        }
    }
    members.extend(add_clients(
        project,
        arguments,
        has_brokers && !arguments.weida_only,
    )?);
    // Two routes that read one queue would each get half of its messages.
    let copied = members
        .iter()
        .filter(|member| member.broker.setup().join.has_copies);
    for source in copied.filter(|_| !arguments.weida_only) {
        let others = members
            .iter()
            .filter(|member| member.broker.name != source.broker.name);
        for sink in others.filter_map(Member::sink) {
            let from = match sink.broker.as_deref() {
                Some(CLIENTS) => source.live_source(),
                _ => source.source(),
            };
            project.plan.add_route(from, sink);
        }
    }
    if crate::registry::adapters()
        .iter()
        .any(|adapter| adapter.protocol == PEERS)
    {
        let default = (Ipv4Addr::LOCALHOST, DEFAULT_PEERS_PORT).into();
        add_peers(
            project,
            &members,
            arguments.weida.unwrap_or(default),
            has_brokers,
        );
    }
    Ok(())
}

fn brokers(project: &Project) -> Result<Vec<Member>, u8> {
    let member = |(broker, reads): (&Broker, &Option<String>)| {
        let setup = broker.setup();
        match reads.as_deref().or(setup.join.default) {
            Some(text) if reads.as_deref() != Some("") => Ok(Member {
                broker: broker.clone(),
                reads: text.to_owned(),
            }),
            _ => Err(terminal::usage(format!(
                "the URL of the {} at {} needs what to read after `#`, as in `{}#NAME`",
                setup.product, broker.url, setup.example
            ))),
        }
    };
    project
        .plan
        .brokers
        .iter()
        .zip(&project.reads)
        .map(member)
        .collect()
}

/// Adds the listener for clients, if the flags ask for it or a container needs it for a test.
fn add_clients(
    project: &mut Project,
    arguments: &Arguments,
    reaches_brokers: bool,
) -> Result<Option<Member>, u8> {
    let Some((adapter, listener)) = served() else {
        return match arguments.serve {
            Some(_) => Err(terminal::usage("this build has no listener for --serve")),
            None => Ok(None),
        };
    };
    let is_default = project.container.is_some() && !arguments.weida_only;
    let default = is_default.then(|| (Ipv4Addr::LOCALHOST, listener.port).into());
    let Some(address) = arguments.serve.or(default) else {
        return Ok(None);
    };
    let host = match project.own_network() {
        Some(_) => container::NAME.to_owned(),
        None => reachable(address).ip().to_string(),
    };
    let Some(url) = BrokerUrl::at(&adapter, &host, Some(address.port())) else {
        return Ok(None);
    };
    let everything = url.setup.join.default.unwrap_or_default();
    let (protocol, bind, all) = (url.protocol, project.bind(address), toml_string(everything));
    let warning = warn(project, address, adapter.title, reaches_brokers);
    project.plan.listeners += &format!(
        "[[listener]]\nname = \"{CLIENTS}\"\nprotocol = \"{protocol}\"\nbind = \"{bind}\"\n\
         auth = [\"anonymous\"]\n\n# {warning}\n[[acl]]\nprincipals = [\"anonymous\"]\n\
         listener = \"{CLIENTS}\"\npublish = [{all}]\nsubscribe = [{all}]\n"
    );
    project.listeners.clients = Some(address);
    let broker = Broker {
        name: CLIENTS.to_owned(),
        is_listener: true,
        ..project.plan.new_broker(url, None)
    };
    project.plan.brokers.push(broker.clone());
    Ok(Some(Member {
        broker,
        reads: everything.to_owned(),
    }))
}

/// Adds the listener for weida peers, who subscribe to `/NAME` and push to `/to-NAME`.
fn add_peers(project: &mut Project, members: &[Member], address: SocketAddr, has_brokers: bool) {
    let (mut publish, mut subscribe) = (Vec::new(), Vec::new());
    let peers = |path: String, pattern, allowed: &mut Vec<String>| {
        allowed.push(toml_string(&path));
        End {
            entries: vec![entry(PEERS, path), entry("pattern", pattern)],
            ..End::default()
        }
    };
    for member in members {
        let (name, join) = (&member.broker.name, &member.broker.setup().join);
        project.plan.routes.push(Route {
            name: format!("{name}-in"),
            from: member.live_source(),
            to: peers(format!("/{name}"), "publish", &mut subscribe),
        });
        if join.sink_keys.is_some() {
            project.plan.routes.push(Route {
                name: format!("{name}-out"),
                from: peers(format!("/to-{name}"), "pull", &mut publish),
                to: member.sink_with(join.peer_keys.iter().map(ToString::to_string).collect()),
            });
        }
    }
    let (bind, publish, subscribe) = (
        project.bind(address),
        publish.join(", "),
        subscribe.join(", "),
    );
    let warning = warn(project, address, "weida, any key", has_brokers);
    let separator = if project.plan.listeners.is_empty() {
        ""
    } else {
        "\n"
    };
    project.plan.listeners += &format!(
        "{separator}[[listener]]\nname = \"{PEERS}\"\nprotocol = \"{PEERS}\"\nbind = \"{bind}\"\n\
         require_client_identity = true\n\n# {warning}\n[[acl]]\nprincipals = [\"peer:*\"]\n\
         listener = \"{PEERS}\"\npublish = [{publish}]\nsubscribe = [{subscribe}]\n"
    );
    project.listeners.peers = Some(address);
}

/// Records who can use a listener without a login, and returns a comment for its ACL rule.
fn warn(project: &mut Project, address: SocketAddr, kind: &str, reaches_brokers: bool) -> String {
    let access = match reaches_brokers {
        true => "can subscribe and publish on your brokers with the gateway's permissions",
        false => "can subscribe and publish on the gateway",
    };
    let who = match address.ip().is_loopback() {
        true => "anyone on this machine",
        false => "anyone who can reach this machine",
    };
    let network = project.own_network();
    let containers = network.map(|network| format!(" and any container on network {network}"));
    project.listeners.warnings.push(format!(
        "no login is required at {address} ({kind}): {who}{} {access}",
        containers.unwrap_or_default()
    ));
    format!("Any client {access}.")
}
