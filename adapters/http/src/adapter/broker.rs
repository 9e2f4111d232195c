//! The [`Adapter`] for HTTP servers, which are destinations only.
//!
//! ```text
//! route -> sink -> outbox -> sender -> client -> server
//! ```
//!
//! Each route has its own task and connections, so a slow endpoint does not hold up other routes.

use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Adapter, ComponentContext, ComponentError, ComponentSpec, Deletions, EndContext, Exchange,
    GatewaySettings, Handover, Instance, InstanceCaps, PayloadEncoder, ProbeResult, Replies,
    SinkCaps, SinkOrder, SinkTexts, SourceCaps, Spread, Support, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty, Location, is_secret};
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{Level, report};
use weida_net::{BrokerClient, RouteConnections, ServerPool, connection_task};

use super::probe::probe;
use crate::client::connection::{Client, ClientMetrics};
use crate::codec::is_framing;
use crate::config::broker::{BrokerOptions, Server, SinkConfig};
use crate::routes::headers::is_local;
use crate::routes::sink::influx::InfluxEncoder;
use crate::routes::sink::preview::RequestPreview;
use crate::routes::sink::request::{PATHS, RequestEncoder};
use crate::routes::sink::{RouteConnector, RouteSink};
use crate::routes::topic::TOPICS;

/// How long a route waits for a response before its status says so.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

/// The adapter for a `[[broker]]` with an `http://` or `https://` URL.
#[derive(Debug)]
pub(crate) struct HttpBroker;

impl Adapter for HttpBroker {
    const PROTOCOL: &'static str = "http";
    const TITLE: &'static str = "HTTP";
    const SCHEMES: &'static [&'static str] = &["http", "https"];
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::SETUP);

    type Role = BrokerConfig;
    type Options = BrokerOptions;
    type Source = Empty;
    type Sink = SinkConfig;
    type Component = RouteConnections<Self>;

    fn check_instance(
        broker: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        broker.options.check(&broker.common, &broker.section, out);
        InstanceCaps::default()
    }

    fn sink_exchange(sink: &SinkConfig, _: &EndContext<'_, Self>) -> Exchange {
        match (sink.reply, &sink.batch) {
            (true, _) => Exchange::Request,
            (false, Some(_)) => Exchange::OneWay,
            (false, None) => Exchange::Either,
        }
    }

    fn source_caps(_: &mut Empty, cx: &EndContext<'_, Self>, out: &mut Diagnostics) -> SourceCaps {
        report!(out, error "E031" at cx.section.location(),
            "the gateway does not read from an HTTP server";
            help: "to receive requests, add a `[[listener]]` with `protocol = \"http\"`");
        SourceCaps::new(&TOPICS)
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        let broker = &cx.instances[0].common;
        sink.check(broker, cx.section, out);
        if cx.scope.is_request && !sink.reply {
            cx.section.reject(&["outcome"], "a route of requests", out);
        }
        let template = sink.path_and_query().map_or("/", |(path, _)| path);
        let influx = sink.batch.as_ref();
        let influx = influx.and_then(|batch| InfluxEncoder::new(batch, sink.precision(broker)?));
        let preview = RequestPreview::new(broker, &cx.instances[0].options, sink);
        SinkCaps {
            template: Some(template.to_owned()),
            template_key: "path",
            text_templates: sink.text_templates(),
            payload_encoder: influx.map(|encoder| Arc::new(encoder) as Arc<dyn PayloadEncoder>),
            preview: Some(Arc::new(preview)),
            outcome_expression: sink.outcome(broker),
            spread: match &sink.path {
                Some(path) if path.contains('{') => Spread::ByTopic,
                Some(_) | None => Spread::Fixed,
            },
            deletions: match sink.batch {
                // A batch has no headers that could mark one.
                Some(_) => Deletions::Filtered,
                None => Deletions::EmptyMessage,
            },
            order: if sink.ordered {
                SinkOrder::Strict
            } else {
                SinkOrder::Unordered
            },
            replies: match sink.batch {
                Some(_) => Replies::ToRequests,
                None => Replies::ToMessages,
            },
            names_senders: match sink.batch {
                Some(_) => Support::No("a batch has no headers of its messages"),
                None => Support::Yes,
            },
            handover: Handover::at(
                Level::Accepted,
                "a status code does not say what the server has done with a message",
            ),
            attempt_timeout: UNRESPONSIVE_AFTER,
            max_in_flight: sink.max_in_flight(),
            texts: SinkTexts::until_connected("the server was not reached yet"),
            ..SinkCaps::new(&PATHS)
        }
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for sink in specs.iter().flat_map(|spec| &spec.sinks) {
            let headers = &sink.spec.headers;
            for (key, table) in [
                ("headers.set", &headers.set),
                ("headers.compute", &headers.compute),
            ] {
                for name in table.keys() {
                    check_header(name, sink.route_section.key(key), out);
                }
            }
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        current.drain_timeout == next.drain_timeout
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(Self::Component, Task), ComponentError> {
        let broker = spec.instance();
        let server = Arc::new(Server::new(&broker.common, &broker.options)?);
        let scope = cx.metrics.with_label("broker", &*broker.name);
        let metrics = Arc::new(ClientMetrics::new(&scope));
        let pool = ServerPool::new(server.urls.clone(), broker.common.reconnect.into());
        let connect_to = |url| Client::new(Arc::clone(&server), url, Arc::clone(&metrics));
        let client = ServerClient {
            clients: server.urls.iter().map(connect_to).collect(),
            server,
            pool,
        };
        RouteConnections::build(client, spec, &cx, spec.settings.drain_timeout)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        let broker = spec.instance();
        Box::pin(probe(&broker.common, &broker.options, &spec.sinks)).await
    }
}

/// The state that the routes to one server share.
struct ServerClient {
    server: Arc<Server>,
    pool: ServerPool,
    clients: Arc<[Client]>,
}

impl BrokerClient<HttpBroker> for ServerClient {
    fn attach(
        &self,
        spec: &ComponentSpec<HttpBroker>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let server = Arc::clone(&self.server);
        let mut sink = None;
        if let Some(end) = spec.sinks.first() {
            let route = end.spec.sink_route();
            let handle = cx.sink(&route.id)?;
            let encoder = RequestEncoder::new(&server, &end.config, route);
            let settings = &end.spec.settings;
            sink = Some(RouteSink::new(handle, encoder, &end.config, settings));
        }
        let clients = Arc::clone(&self.clients);
        let connector = RouteConnector::new(server, self.pool.clone(), clients, sink);
        Ok(connection_task(connector, &self.pool, cx))
    }

    fn pool(&self) -> Option<&ServerPool> {
        Some(&self.pool)
    }
}

/// Rejects a header that a route sets, but that a request never takes from a message.
fn check_header(name: &str, location: Location, out: &mut Diagnostics) {
    let field = name.to_ascii_lowercase();
    // The gateway reports reserved names for all protocols.
    if !is_local(&field) || is_reserved(name, HeaderDirection::Weida) {
        return;
    }
    let help = if field == "content-type" {
        "remove it, and set `headers.content_type`"
    } else if is_framing(&field) && field != "host" {
        "remove that header"
    } else if is_secret(&field) {
        "remove it, and name its variable or file in `http.secret_headers` of the broker"
    } else {
        "move it to `http.headers` of the broker, with a fixed value"
    };
    let message = format!("an HTTP request never takes the header {name:?} from a message");
    out.error("E041", location.without_excerpt(), message, help);
}
