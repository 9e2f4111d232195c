//! The [`Adapter`] for HTTP listeners, which are sources only.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use weida_engine::access::acl::{AclPattern, Pattern as _, StoredPublish};
use weida_engine::access::auth::{DEFAULT_MAX_SESSIONS, PrincipalKind};
use weida_engine::adapter::{
    Adapter, Component, ComponentContext, ComponentError, ComponentSpec, EndContext, Exchange,
    GatewaySettings, HttpRequests, Instance, InstanceCaps, PreparedReload, Reload, ReloadPlan,
    Reloadable, SinkCaps, SourceCaps, Task,
};
use weida_engine::config::{AuthMethod, Bind, Diagnostics, Empty, ListenerConfig};
use weida_engine::{HeaderNames, report};

use crate::config::listener::{ListenerOptions, SourceConfig, SourceMethod};
use crate::listener::accept;
use crate::listener::server::{self, ListenerState, Settings};
use crate::routes::headers::is_local;
use crate::routes::topic::{Filter, TOPICS};

const FILTER_HELP: &str = "write the path without its first `/`, with `+` for one whole level and \
                           a final `#` for any number, as in \"plant/+/temp\"";

/// The adapter for a `[[listener]]` with `protocol = "http"`.
#[derive(Debug)]
pub(crate) struct HttpListener;

impl Adapter for HttpListener {
    const PROTOCOL: &'static str = "http";
    const TITLE: &'static str = "HTTP";

    type Role = ListenerConfig;
    type Options = ListenerOptions;
    type Source = SourceConfig;
    type Sink = Empty;
    type Component = ListenerHandle;

    fn check_instance(
        listener: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let common = &listener.common;
        let section = &listener.section;
        let mut principals = Vec::new();
        for (index, method) in common.auth.iter().enumerate() {
            match method {
                AuthMethod::Password | AuthMethod::Jwt | AuthMethod::Http => {
                    principals.push(PrincipalKind::User);
                }
                AuthMethod::ClientCert => {
                    principals.extend([PrincipalKind::Cert, PrincipalKind::CertSubject]);
                }
                AuthMethod::Anonymous => principals.push(PrincipalKind::Anonymous),
                AuthMethod::Scram => report!(out, error "E008" at section.item("auth", index),
                    "an HTTP listener does not support \"scram\""; help: "write \"password\""),
                // The gateway reports that this needs a Unix socket.
                AuthMethod::UnixPeer => principals.push(PrincipalKind::Uid),
            }
        }
        InstanceCaps {
            addresses: Vec::from_iter(Bind::check(&common.bind, false, section, out)),
            default_max_sessions: Some(DEFAULT_MAX_SESSIONS),
            principals,
            ..InstanceCaps::default()
        }
    }

    fn may_replay(_: Option<&SourceConfig>, publish: StoredPublish<'_>) -> bool {
        publish.may_route(&TOPICS, |filter: &Filter, name| filter.matches(name))
    }

    fn check_acl_pattern(pattern: &str) -> Result<(), ComponentError> {
        AclPattern::<Filter>::parse(pattern)
            .map(drop)
            .map_err(|error| {
                ComponentError::new(format!("{pattern:?} is not a valid HTTP filter: {error}"))
                    .with_help(FILTER_HELP)
            })
    }

    fn source_exchange(source: &SourceConfig, _: &EndContext<'_, Self>) -> Exchange {
        if source.reply {
            Exchange::Request
        } else {
            Exchange::Either
        }
    }

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        if source.topic.is_empty() {
            report!(out, error "E035" at cx.section.value("topic"), "`topic` has no filter";
                help: "add a filter, or remove `topic` to receive every path");
        }
        for (index, text) in source.topic.iter().enumerate() {
            if let Err(error) = text.parse::<Filter>() {
                report!(out, error "E035" at cx.section.item("topic", index),
                    "{text:?} is not a valid filter: {error}"; help: "{FILTER_HELP}");
            }
        }
        if let Some(signature) = &source.signature
            && http::HeaderName::try_from(&signature.header).is_err()
        {
            report!(out, error "E011" at cx.section.value("signature.header"),
                "{:?} is not a valid header name", signature.header;
                help: "write the name of the header that has the signature");
        }
        check_methods(source, cx, out);
        check_kept_headers(source, cx, out);
        let mut methods = cx.instance().common.auth.iter();
        let mut caps = SourceCaps::new(&TOPICS);
        caps.topics.filters = source.topic.to_vec();
        caps.origin.can_retain_undeliverable = false;
        caps.origin.keeps_no_backlog = true;
        caps.origin.senders.has_user_names = methods.any(|method| *method != AuthMethod::Anonymous);
        caps.origin.senders.http = Some(HttpRequests {
            kept_credentials: source.keep_headers.clone(),
            signature_header: (source.signature.as_ref()).map(|signature| signature.header.clone()),
        });
        caps.texts.outage_note =
            Some("requests get the status 503, and their senders have to repeat them");
        caps
    }

    fn sink_caps(_: &mut Empty, cx: &EndContext<'_, Self>, out: &mut Diagnostics) -> SinkCaps {
        report!(out, error "E031" at cx.section.location(),
            "an HTTP listener only receives messages";
            help: "to send requests, add a `[[broker]]` with an http:// or https:// URL");
        SinkCaps::new(&TOPICS)
    }

    fn max_memory(spec: &ComponentSpec<Self>) -> u64 {
        server::max_memory(&spec.instance().common, &spec.settings.limits)
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(ListenerHandle, Task), ComponentError> {
        let Instance { name, common, .. } = spec.instance();
        let text = common.bind.first().map_or("", String::as_str);
        let text = text.parse::<Bind>()?.to_string();
        let socket = cx
            .sockets
            .tcp(name, &text, &mut || TcpListener::bind(&text));
        let socket = socket.map_err(|error| {
            let message = format!("cannot listen on {text}: {error}");
            ComponentError::bind_failed(name, message, error.kind())
        })?;
        socket.set_nonblocking(true)?;
        weida_net::extend_backlog(&socket)?;
        let state = Arc::new(ListenerState::new(spec, &cx)?);
        let handle = ListenerHandle {
            state: Arc::clone(&state),
            address: socket.local_addr()?,
        };
        let drain = spec.settings.drain_timeout;
        let task = Task::new(move |shutdown| accept::run(state, socket, drain, shutdown));
        Ok((handle, task))
    }
}

fn check_kept_headers(
    source: &SourceConfig,
    cx: &EndContext<'_, HttpListener>,
    out: &mut Diagnostics,
) {
    let has_logins = cx
        .instance()
        .common
        .auth
        .iter()
        .any(AuthMethod::uses_password);
    for (index, name) in source.keep_headers.iter().enumerate() {
        let location = cx.section.item("keep_headers", index);
        let lower = name.to_ascii_lowercase();
        if lower == "authorization" && has_logins {
            report!(out, error "E011" at location,
                "the listener uses {name:?} for logins, so a route cannot keep it";
                help: "remove it, or receive these requests at a listener without passwords and \
                       tokens");
        } else if is_local(&lower) && !HeaderNames::HTTP_CREDENTIALS.contains(&&*lower) {
            report!(out, error "E011" at location, "the header {name:?} never leaves the listener";
                help: "remove it from `keep_headers`, and do not read it in the route");
        }
    }
}

fn check_methods(source: &SourceConfig, cx: &EndContext<'_, HttpListener>, out: &mut Diagnostics) {
    let location = cx.section.value("methods");
    let takes_get = source.methods.contains(&SourceMethod::Get);
    if source.methods.is_empty() {
        report!(out, error "E011" at location, "`methods` is empty";
            help: "add a method, or remove `methods` to take POST");
    } else if takes_get && source.signature.is_some() {
        report!(out, error "E011" at location, "a GET request has no body for `signature` to verify";
            help: "remove \"GET\", or use a login instead of `signature`");
    } else if takes_get && cx.instance().common.tls.is_none() {
        report!(out, warning "W030" at location,
            "without TLS, any web page can make a browser in your network send a GET to this route";
            help: "set `tls` on the listener, or let the devices use POST");
    }
}

/// The handle to a running HTTP listener.
#[derive(Debug)]
pub(crate) struct ListenerHandle {
    state: Arc<ListenerState>,
    address: SocketAddr,
}

impl Reloadable<HttpListener> for ListenerHandle {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, HttpListener>) -> Reload {
        let current = &plan.current.instance().common;
        let next = &plan.next.instance().common;
        let keeps_transport = current.bind == next.bind
            && current.tls.is_some() == next.tls.is_some()
            && current.max_message_bytes == next.max_message_bytes;
        if keeps_transport {
            Reload::InPlace
        } else {
            Reload::Restart
        }
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, HttpListener>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        let state = Arc::clone(&self.state);
        let settings = Settings::new(plan.next, &cx)?;
        let files = state.tls.as_ref().zip(settings.config.tls.as_ref());
        let tls = files
            .map(|(tls, files)| tls.prepare_reload(files))
            .transpose()?;
        Ok(Some(Box::new(move || {
            state.reconfigure(settings);
            if let Some(tls) = tls {
                tls.commit();
            }
        })))
    }
}

impl Component for ListenerHandle {
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        vec![(Arc::clone(&self.state.name), Bind::Ip(self.address))]
    }
}
