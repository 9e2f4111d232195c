//! The source for an address at an AMQP 1.0 broker.

mod receiving_link;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::adapter::source_state::{SourceState, StateRecorder};
use weida_engine::{ComponentContext, ConnectionState, RouteTableError, SessionRef, SourceHandle};

use self::receiving_link::ReceivingLink;
use super::reserved::reply_node;
use super::streams::{StreamKind, refuses_start};
use super::subscriptions::{is_exchange, link_name, may_be_topic};
use super::{ServeEnd, link_ended};
use crate::amqp10::client::{
    BrokerConnection, ClientError, LinkMismatch, LinkRequest, Product, keeps_messages,
};
use crate::amqp10::codec::Condition;
use crate::amqp10::config::broker::{Broker, NodeSource};
use crate::amqp10::config::listener::Body;
use crate::amqp10::routes::intake::{Intake, Origin};
use crate::amqp10::state::LinkId;
use crate::metrics::BrokerMetrics;
use crate::stream::StreamPosition;

/// The source of one route. It outlives its connections.
pub(crate) struct NodeReader {
    pub(super) config: NodeSource,
    /// The handle that reports the connection state. Each link pushes its messages to a fork of
    /// this handle.
    pub(super) source: SourceHandle,
    pub(super) metrics: Arc<BrokerMetrics>,
    session: Arc<SessionRef>,
    /// The link name, which also names a durable subscription.
    pub(super) link_name: Box<str>,
    /// Whether `link_name` contains the gateway's ID.
    is_named_by_id: bool,
    recorder: StateRecorder,
    /// The kind of stream that the address may be on the current connection.
    pub(super) stream: Option<StreamKind>,
    position: StreamPosition,
}

impl NodeReader {
    pub(crate) fn new(
        config: NodeSource,
        broker: &Broker,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        session: &Arc<SessionRef>,
    ) -> Result<Self, RouteTableError> {
        let route = &config.route;
        let source = cx.source(&route.id)?;
        let gateway_id = cx.process.gateway_id.to_string();
        let position =
            StreamPosition::new(route.name.clone(), config.from.start).reporting_to(&source);
        Ok(Self {
            source,
            metrics: Arc::clone(metrics),
            session: Arc::clone(session),
            link_name: link_name(broker.container_id(), &config).into(),
            is_named_by_id: broker.container_id().ends_with(&gateway_id),
            recorder: StateRecorder::new(cx, route, &broker.name, &broker.urls),
            stream: None,
            position,
            config,
        })
    }

    pub(crate) const fn position(&mut self) -> &mut StreamPosition {
        &mut self.position
    }

    pub(crate) fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }

    /// Receives on this connection until it ends. After `stop`, messages at the sink have `drain`
    /// to finish.
    pub(crate) async fn serve(
        &mut self,
        connection: &mut BrokerConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<ServeEnd, ClientError> {
        if let Some(queue) = &self.config.from.queue {
            self.config.address = connection.queue_address(queue);
        }
        let is_rabbitmq = connection.product() == Product::RabbitMq;
        self.stream = StreamKind::of(&self.config.address, is_rabbitmq);
        let result = self.read(connection, stop, drain).await;
        if self.stream == Some(StreamKind::EventHub) && result.as_ref().is_err_and(refuses_start) {
            self.position.on_refused();
        }
        if let Err(ClientError::Detached(_) | ClientError::Timeout) = &result {
            self.metrics.consumer_cancelled.inc();
        }
        let link = (&self.config.route.name, &*self.config.address);
        link_ended(result, link, &self.metrics, |state| self.set_state(state))
    }

    async fn read(
        &mut self,
        connection: &mut BrokerConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<ServeEnd, ClientError> {
        loop {
            let Some(link) = stop.run_until_cancelled(self.attach(connection)).await else {
                return Ok(ServeEnd::Stopped);
            };
            if link
                .as_ref()
                .is_err_and(|error| error.is(Condition::NotFound))
            {
                self.position.on_missing();
            }
            let link = link?;
            self.position.on_subscribed(Instant::now());
            let placeholder = StreamPosition::new(self.config.route.name.clone(), None);
            let mut position = std::mem::replace(&mut self.position, placeholder);
            let result = ReceivingLink::new(self, link, &mut position)
                .run(connection, stop, drain)
                .await;
            self.position = position;
            if let Some(result) = result? {
                return Ok(result);
            }
        }
    }

    /// Waits until the route accepts messages, then attaches the link.
    async fn attach(&mut self, connection: &mut BrokerConnection) -> Result<LinkId, ClientError> {
        let mut no_acks = Vec::new();
        loop {
            // These events belong to the previous link.
            while connection.receive()?.is_some() {}
            // `is_suspended` is only updated when the handle is polled.
            self.source.acks(&mut no_acks).now_or_never();
            if !self.source.is_suspended() {
                break;
            }
            self.set_state(ConnectionState::Connected);
            tokio::select! {
                () = self.source.acks(&mut no_acks) => {}
                progress = connection.poll_io() => progress?,
            }
        }
        let mut request = LinkRequest::reader(&self.link_name, &self.config);
        if let Some(start) = self.position.rewind(SystemTime::now()) {
            let (name, value) = StreamKind::filter(self.stream, start);
            // In a stream, the offsets of the messages show where the link has started.
            request.set_filter(name, value, self.stream.is_none());
        }
        let config = &self.config;
        let address = &*self.config.address;
        let route = &config.route.name;
        let is_rabbitmq = connection.product() == Product::RabbitMq;
        let wants_subscription = config.wants_subscription() && may_be_topic(&config.from, address);
        // RabbitMQ has no durable subscriptions, and would declare a queue with this durability.
        let is_durable = wants_subscription && !is_rabbitmq;
        let state = SourceState::AtBroker(format!(
            "subscription {:?} (if {address:?} is a topic)",
            self.link_name
        ));
        if is_durable {
            request.set_durable();
            request.may_resume = self.recorder.contains(&state);
        }
        let (link, response) = connection.attach(request).await?;
        if is_durable {
            if self.is_named_by_id {
                self.recorder.log_if_id_is_new(&state, false);
            }
            self.recorder.record(state);
        } else {
            self.recorder.record_no_object();
        }
        let is_volatile = if !wants_subscription {
            false
        } else if is_rabbitmq {
            is_exchange(address)
        } else {
            !response.source.as_ref().is_some_and(keeps_messages)
        };
        if is_volatile && config.requires_subscription {
            return Err(ClientError::Unsuitable(LinkMismatch::NotDurable));
        }
        if is_volatile {
            warn!(%route, address, "durable subscription not confirmed; delivery is at-most-once");
        }
        self.source.set_volatile(is_volatile);
        connection.set_discard_threshold(link, self.source.settings().max_read_bytes);
        self.metrics.set_problem(route, None);
        self.set_state(ConnectionState::Connected);
        let subscription = is_durable.then_some(&*self.link_name);
        info!(%route, %address, subscription, "source ready");
        Ok(link)
    }

    pub(super) fn intake(&self) -> Intake<'_> {
        Intake {
            route: &self.config.route,
            address: &self.config.address,
            default_topic: &self.config.default_topic,
            text_body: self.config.from.body == Body::Text,
            removed_headers: &self.config.removed_headers,
            session: &self.session,
            origin: Origin::Broker { reply_node },
            reserved_headers_removed: &self.metrics.reserved_headers_removed,
            headers_dropped: &self.metrics.headers_dropped,
        }
    }
}
