//! The [`Adapter`] for PostgreSQL servers, which are destinations only.

mod probe;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use weida_engine::adapter::{
    Adapter, AnyAdapter, ComponentContext, ComponentError, ComponentSpec, Deletions, EndContext,
    GatewaySettings, Handover, Incident, IncidentKind, Instance, InstanceCaps, ProbeResult,
    SinkCaps, SinkOrder, SinkTexts, SourceCaps, Spread, Support, Task, ValueKeys,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty};
use weida_engine::message::names::TEXT;
use weida_engine::{Level, RouteId, report};
use weida_net::{BrokerClient, RouteConnections, ServerPool, connection_task};

use crate::client::connect::Server;
use crate::codec::row::{RowKey, RowPreview};
use crate::config::{SinkConfig, check_broker};
use crate::routes::sink::{Omissions, RouteConnector, Writer};

/// How long a route waits for a commit before its status says so.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// Returns the adapter for PostgreSQL servers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![AnyAdapter::new::<PostgresAdapter>()]
}

/// The adapter for a `[[broker]]` with a `postgres://` or `postgresql://` URL.
#[derive(Debug)]
struct PostgresAdapter;

/// The state that the routes to one server share.
struct PostgresClient {
    server: Arc<Server>,
    pool: ServerPool,
    /// The name of each route, and its omissions while it runs.
    routes: Mutex<Vec<(RouteId, Weak<Mutex<Omissions>>)>>,
}

impl BrokerClient<PostgresAdapter> for PostgresClient {
    fn attach(
        &self,
        spec: &ComponentSpec<PostgresAdapter>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let mut connector = RouteConnector {
            server: Arc::clone(&self.server),
            writer: None,
        };
        if let Some(end) = spec.sinks.first() {
            let route = &end.spec.route;
            let writer = Writer::new(cx.sink(&route.id)?, end, cx);
            let mut routes = self.routes.lock();
            routes.retain(|(_, omissions)| omissions.strong_count() > 0);
            routes.push((route.name.clone(), Arc::downgrade(&writer.omissions)));
            connector.writer = Some(writer);
        }
        Ok(connection_task(connector, &self.pool, cx))
    }

    fn pool(&self) -> Option<&ServerPool> {
        Some(&self.pool)
    }

    fn incidents(&self) -> Vec<Incident> {
        let routes = self.routes.lock();
        let mut incidents = Vec::new();
        for (route, omissions) in &*routes {
            let Some(omissions) = omissions.upgrade() else {
                continue;
            };
            let omissions = omissions.lock();
            incidents.extend(omissions.lost_fields.clone());
            if let Some(count) = omissions.duplicates.alarming_total() {
                let message =
                    "a unique index of the table skips most rows of the route as duplicates";
                incidents.push(Incident {
                    kind: IncidentKind::RowsSkipped,
                    subject: route.as_str().into(),
                    message: message.into(),
                    count,
                });
            }
        }
        incidents
    }
}

impl Adapter for PostgresAdapter {
    const PROTOCOL: &'static str = "postgres";
    const TITLE: &'static str = "PostgreSQL";
    const SCHEMES: &'static [&'static str] = &["postgres", "postgresql"];
    const SYSTEM: &'static str = "postgresql";
    const QUIET_CRATES: &'static [&'static str] = &["tokio_postgres"];
    const NOT_PROBED: Option<&'static str> = Some("writing a row");

    type Role = BrokerConfig;
    type Options = Empty;
    type Source = Empty;
    type Sink = SinkConfig;
    type Component = RouteConnections<Self>;

    fn check_instance(
        broker: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        check_broker(&broker.common, &broker.section, out);
        InstanceCaps::default()
    }

    fn source_caps(_: &mut Empty, cx: &EndContext<'_, Self>, out: &mut Diagnostics) -> SourceCaps {
        report!(out, error "E031" at cx.section.location(),
            "the gateway does not read from PostgreSQL";
            help: "use this broker only as a destination, in `to`");
        SourceCaps::new(&TEXT)
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        sink.check(cx.section, out);
        let is_valid = !sink.table.is_empty() && !sink.has_placeholder();
        let preview = Arc::new(RowPreview {
            key: sink.key.to_vec(),
        });
        let mut value_keys = None::<Arc<dyn ValueKeys>>;
        if !preview.key.is_empty() {
            value_keys = Some(Arc::new(RowKey(preview.key.clone())));
        }
        SinkCaps {
            value_keys,
            template: is_valid.then(|| sink.table.clone()),
            template_key: "table",
            columns: Vec::from_iter(sink.columns.clone()),
            payload_encoder: Some(Arc::<RowPreview>::clone(&preview)),
            preview: Some(preview),
            spread: Spread::Fixed,
            deletions: Deletions::Filtered,
            order: SinkOrder::Strict,
            names_senders: Support::No("a row has no headers"),
            handover: Handover::at(Level::Stored, "a commit does not say who has read a row"),
            attempt_timeout: UNRESPONSIVE_AFTER,
            texts: SinkTexts::until_connected("the server was not reached yet"),
            ..SinkCaps::new(&TEXT)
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
        let server = Arc::new(Server::new(&broker.common)?);
        let client = PostgresClient {
            pool: ServerPool::new(server.urls(), broker.common.reconnect.into()),
            server,
            routes: Mutex::default(),
        };
        RouteConnections::build(client, spec, &cx, spec.settings.drain_timeout)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        Box::pin(probe::probe(&spec.instance().common, &spec.sinks)).await
    }
}
