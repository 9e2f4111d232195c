//! The [`Adapter`] for AMQP 1.0 listeners.

pub(super) mod component;

use std::collections::HashMap;
use std::net::TcpListener;
use std::sync::Arc;

use tokio::sync::OnceCell;
use tracing::error;
use weida_engine::access::acl::{AclPattern, Pattern as _, StoredPublish};
use weida_engine::access::auth::{DEFAULT_MAX_SESSIONS, PrincipalKind};
use weida_engine::adapter::{
    ComponentError, ComponentSpec, EndContext, Exchange, Flow, GatewaySettings, Handover, Instance,
    InstanceCaps, Receiver, RouteEndSpec, SinkCaps, SourceCaps, Task,
};
use weida_engine::config::{AuthMethod, Bind, Diagnostics, ListenerConfig, Section};
use weida_engine::engine::{DeadLetterTarget, Unroutable};
use weida_engine::{Adapter, ComponentContext, Level, report};

use self::component::ListenerHandle;
use super::server::Server;
use crate::AMQP;
use crate::amqp10::acl::AddressPattern;
use crate::amqp10::config::listener::{
    Config, DurableTerminus, EgressRoute, IngressRoute, ListenerOptions, ListenerSettings,
    SinkConfig, SourceConfig, default_topic, removed_headers, strip_slash,
};
use crate::amqp10::termini::TerminusRegistry;

const MAX_ADDRESS: usize = 511;

/// `[[listener]]` with `protocol = "amqp10"`.
#[derive(Debug)]
pub struct Amqp10Listener;

impl Adapter for Amqp10Listener {
    const PROTOCOL: &'static str = "amqp10";
    const TITLE: &'static str = "AMQP 1.0";
    const SYSTEM: &'static str = "amqp";

    type Role = ListenerConfig;
    type Options = ListenerOptions;
    type Source = SourceConfig;
    type Sink = SinkConfig;
    type Component = ListenerHandle;

    fn check_instance(
        instance: &mut Instance<Self>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let common = &mut instance.common;
        let section = &instance.section;
        let bind = Bind::check(&common.bind, false, section, out);
        let mut principals = Vec::new();
        for (index, method) in common.auth.iter().enumerate() {
            match method {
                AuthMethod::Password | AuthMethod::Jwt | AuthMethod::Http => {
                    principals.push(PrincipalKind::User);
                }
                AuthMethod::Anonymous => principals.push(PrincipalKind::Anonymous),
                AuthMethod::ClientCert => {
                    principals.extend([PrincipalKind::Cert, PrincipalKind::CertSubject]);
                }
                AuthMethod::Scram => {
                    report!(out, error "E008" at section.item("auth", index),
                        "an AMQP listener does not offer SCRAM";
                        help: "replace \"scram\" with \"password\"");
                    principals.push(PrincipalKind::User);
                }
                AuthMethod::UnixPeer => {
                    report!(out, error "E054" at section.item("auth", index),
                        "an AMQP listener has no Unix sockets";
                        help: "replace \"unix-peer\" with \"password\" or \"anonymous\"");
                    principals.push(PrincipalKind::Uid);
                }
            }
        }
        // Otherwise the configuration loader would report `unix-peer` a second time, and suggest a
        // Unix socket.
        common.auth.retain(|method| *method != AuthMethod::UnixPeer);
        check_durable_links(instance, settings, out);
        instance.options.amqp.container_id = Some(settings.name.to_string());
        InstanceCaps {
            addresses: Vec::from_iter(bind),
            principals,
            default_max_sessions: Some(DEFAULT_MAX_SESSIONS),
            ..InstanceCaps::default()
        }
    }

    fn may_replay(source: Option<&SourceConfig>, publish: StoredPublish<'_>) -> bool {
        publish.may_route(&AMQP, |pattern: &AddressPattern, topic| match source {
            Some(source) => pattern.matches((&source.address, topic)),
            None => pattern.matches_at_any_address(topic),
        })
    }

    fn check_acl_pattern(pattern: &str) -> Result<(), ComponentError> {
        if AclPattern::<AddressPattern>::parse(pattern).is_err() {
            let error = ComponentError::new(format!("{pattern:?} is not an AMQP address pattern"));
            return Err(error.with_help(
                "write an address, or the start of one followed by `*`, and optionally a topic \
                 filter: \"/orders\", \"/orders*\", \"/orders topic=eu.#\"",
            ));
        }
        Ok(())
    }

    fn source_exchange(_source: &SourceConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn sink_exchange(_sink: &SinkConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        check_address(&source.address, cx.section, out);
        let mut methods = cx.instance().common.auth.iter();
        let mut caps = SourceCaps::new(&AMQP);
        caps.origin.flow = Flow::Queue;
        caps.origin.ordering_unit = crate::amqp10::routes::ORDERING_UNIT;
        caps.origin.senders.has_user_names = methods.any(AuthMethod::uses_password);
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        check_address(&sink.address, cx.section, out);
        let reason = "an AMQP client only reports that it accepted a message";
        let mut caps = SinkCaps {
            template: sink.topic.clone(),
            handover: Handover::at(Level::Accepted, reason),
            ..SinkCaps::new(&AMQP)
        };
        if cx
            .scope
            .source
            .is_some_and(|source| source.origin.flow == Flow::FanOut)
        {
            caps.handover.receiver = Receiver::Subscribers;
            caps.unroutable = Unroutable::Filter;
        }
        caps
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in specs {
            check_unique(&spec.sources, |source| &source.address, out);
            check_unique(&spec.sinks, |sink| &sink.address, out);
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        current.drain_timeout == next.drain_timeout
    }

    fn max_memory(spec: &ComponentSpec<Self>) -> u64 {
        let listener = listener_settings(spec.instance(), &spec.settings);
        let sessions = listener.max_sessions() as u64;
        listener.session_bytes().saturating_mul(sessions)
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(ListenerHandle, Task), ComponentError> {
        let instance = spec.instance();
        let termini = load_termini(&cx).await?;
        let name = Arc::clone(&instance.name);
        let server = Server::new(server_config(spec, termini.clone()), &cx)?;
        let configured = instance.common.bind.first().map_or("", String::as_str);
        let text = configured.parse::<Bind>()?.to_string();
        let mut listen = || TcpListener::bind(&text);
        let socket = cx.sockets.tcp(&name, &text, &mut listen);
        let socket = socket.map_err(|error| {
            let message = format!("cannot listen on {text}: {error}");
            ComponentError::bind_failed(&name, message, error.kind())
        })?;
        let handle = ListenerHandle {
            name,
            address: socket.local_addr()?,
            tls: server.tls().cloned(),
            access: server.access(),
            termini,
        };
        let task = Task::new(|shutdown| async move {
            server.run(socket, shutdown).await.inspect_err(|error| {
                error!(code = "AMQ002", err = %error, "AMQP listener stopped unexpectedly");
            })?;
            Ok(())
        });
        Ok((handle, task))
    }
}

/// Returns the durable links of all listeners. They are read from the store once per process.
async fn load_termini(
    cx: &ComponentContext,
) -> Result<Option<Arc<TerminusRegistry>>, ComponentError> {
    let Some(store) = &cx.process.store else {
        return Ok(None);
    };
    let shared = cx.shared::<OnceCell<Arc<TerminusRegistry>>>();
    let termini = shared
        .get_or_try_init(|| TerminusRegistry::load(Arc::clone(store), cx.process.clock.clone()));
    let termini = termini
        .await
        .map_err(|error| ComponentError::from(error).of_store())?;
    Ok(Some(Arc::clone(termini)))
}

fn listener_settings(
    instance: &Instance<Amqp10Listener>,
    settings: &GatewaySettings,
) -> ListenerSettings {
    ListenerSettings {
        common: instance.common.clone(),
        options: instance.options.clone(),
        limits: settings.limits.clone(),
        ..ListenerSettings::new(&instance.name)
    }
}

fn server_config(
    spec: &ComponentSpec<Amqp10Listener>,
    termini: Option<Arc<TerminusRegistry>>,
) -> Config {
    let ingress = spec.sources.iter().map(|end| IngressRoute {
        route: end.spec.route.clone(),
        from: end.config.clone(),
        default_topic: default_topic(&end.spec, &end.config.address),
        removed_headers: removed_headers(&end.spec),
    });
    let egress = spec.sinks.iter().map(|end| EgressRoute {
        route: end.spec.sink_route(),
        address: end.config.address.as_str().into(),
        fans_out: end.spec.sink.handover.is_fan_out(),
        allows_durable: end.spec.settings.dead_letter != DeadLetterTarget::Source,
    });
    Config {
        listener: listener_settings(spec.instance(), &spec.settings),
        ingress: ingress.collect(),
        egress: egress.collect(),
        acl: spec.acl.clone(),
        drain_timeout: spec.settings.drain_timeout,
        termini,
    }
}

fn check_durable_links(
    instance: &Instance<Amqp10Listener>,
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) {
    let options = &instance.options;
    let section = &instance.section;
    let location = section.value("amqp.durable_terminus");
    if options.amqp.durable_terminus == DurableTerminus::Refuse {
        if options.anonymous_sessions {
            report!(out, warning "W015" at section.key("anonymous_sessions"),
                "`anonymous_sessions` has no effect, because the listener does not store durable links";
                help: "remove it, or set `amqp.durable_terminus = \"store\"`");
        }
    } else if !settings.store_is_durable {
        report!(out, error "E055" at location, "durable links need a store on disk";
            help: "remove `engine` from `[store]`");
    } else if !settings.store_syncs {
        report!(out, error "E055" at location, "durable links need a store that syncs its writes";
            help: "remove `sync` from `[store]`");
    } else if instance.common.auth == [AuthMethod::Anonymous] && !options.anonymous_sessions {
        report!(out, error "E055" at location,
            "any anonymous client could take over a durable link by using its container ID";
            help: "add `anonymous_sessions = true` to this listener, or require a login in `auth`");
    }
}

fn check_address(address: &str, section: &Section, out: &mut Diagnostics) {
    if !(1..=MAX_ADDRESS).contains(&strip_slash(address).len()) || address.contains('*') {
        report!(out, error "E035" at section.value("address"), "{address:?} is not a valid address";
            help: "set `address` to a name of 1 to {MAX_ADDRESS} bytes without `*`");
    }
}

/// Reports two sources, or two sinks, that have the same address.
fn check_unique<T>(ends: &[RouteEndSpec<T>], address: fn(&T) -> &String, out: &mut Diagnostics) {
    let mut routes = HashMap::new();
    for end in ends {
        let address = address(&end.config);
        let route = &end.spec.route.name;
        if let Some(other) = routes.insert(strip_slash(address), route) {
            report!(out, error "E034" at end.section.value("address"),
                "route `{other}` already uses address {address:?}";
                help: "give route `{route}` another `address`");
        }
    }
}
