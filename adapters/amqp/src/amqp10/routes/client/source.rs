//! The source for an address at an AMQP 1.0 broker.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::{
    ComponentContext, ConnectionState, DeliveryClass, RouteTableError, SessionRef, SourceHandle,
};

use super::receiving_link::ReceivingLink;
use super::reserved::reply_node;
use super::streams::{StreamKind, refuses_start};
use super::{ServeEnd, link_ended};
use crate::amqp10::client::{BrokerConnection, ClientError};
use crate::amqp10::codec::{
    Attach, Condition, DeliveryState, Role, SenderSettleMode, Source, Target, Value,
};
use crate::amqp10::config::broker::{NodeSource, SourceConfig};
use crate::amqp10::config::listener::Body;
use crate::amqp10::routes::intake::{Intake, Origin};
use crate::amqp10::state::LinkId;
use crate::arguments::Argument;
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
    /// The link name. It includes the role, because some brokers confuse a sender and a receiver of
    /// the same name.
    pub(super) link_name: Box<str>,
    /// The kind of stream that the address may be on the current connection.
    pub(super) stream: Option<StreamKind>,
    position: StreamPosition,
}

impl NodeReader {
    pub(crate) fn new(
        config: NodeSource,
        container_id: &str,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        session: &Arc<SessionRef>,
    ) -> Result<Self, RouteTableError> {
        let id = &config.route.id;
        Ok(Self {
            source: cx.source(id)?,
            metrics: Arc::clone(metrics),
            session: Arc::clone(session),
            link_name: format!("{container_id}.{id}.receiver").into(),
            stream: None,
            position: StreamPosition::new(id.clone(), config.from.stream_offset),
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
        self.stream = StreamKind::of(&self.config.address, connection.is_rabbitmq());
        let result = self.read(connection, stop, drain).await;
        if self.stream == Some(StreamKind::EventHub) && result.as_ref().is_err_and(refuses_start) {
            self.position.on_refused();
        }
        if let Err(ClientError::Detached(_) | ClientError::Timeout) = &result {
            self.metrics.consumer_cancelled.inc();
        }
        let link = (&self.config.route.id, &*self.config.address);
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
            let placeholder = StreamPosition::new(self.config.route.id.clone(), None);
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
        let start = self.position.rewind(SystemTime::now());
        let start = start.map(|start| StreamKind::filter(self.stream, start));
        let (config, at_most_once) = (&self.config, self.is_at_most_once());
        let attach = Attach {
            snd_settle_mode: match at_most_once {
                true => SenderSettleMode::Mixed,
                false => SenderSettleMode::Unsettled,
            },
            source: Some(Source {
                address: Some(config.address.clone()),
                outcomes: DeliveryState::OUTCOMES.map(Box::from).into(),
                filter: filters(&config.from, start),
                ..Source::default()
            }),
            target: Some(Target::node(Some(config.route.id.as_str()))),
            properties: symbol_map(
                config
                    .from
                    .link_properties
                    .iter()
                    .map(|(name, value)| (&**name, to_value(value))),
            ),
            ..Attach::new(&self.link_name, 0, Role::Receiver)
        };
        let (link, _) = connection
            .attach(attach, config.from.queue.is_some())
            .await?;
        connection.raise_discard_threshold(link, config.route.max_message_bytes);
        self.metrics.set_problem(&config.route.id, None);
        self.set_state(ConnectionState::Connected);
        info!(route = %config.route.id, address = %config.address, "source ready");
        Ok(link)
    }

    pub(super) fn is_at_most_once(&self) -> bool {
        self.config.route.delivery == DeliveryClass::AtMostOnce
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

/// Returns the configured filters, with the filter `start` in place of any of the same name.
fn filters(config: &SourceConfig, start: Option<(&str, Value)>) -> Value {
    let replaced = start.as_ref().map(|(name, _)| *name);
    let configured = config
        .filters
        .iter()
        .map(|(name, value)| (&**name, to_value(value)));
    let all = configured
        .filter(|(name, _)| Some(*name) != replaced)
        .chain(start);
    symbol_map(all.map(|(name, value)| {
        (
            name,
            Value::Described(Box::new((Value::Symbol(name.into()), value))),
        )
    }))
}

/// Returns a map with symbol keys, or null if there are no entries.
fn symbol_map<'a>(entries: impl Iterator<Item = (&'a str, Value)>) -> Value {
    let pairs: Vec<_> = entries
        .map(|(name, value)| (Value::Symbol(name.into()), value))
        .collect();
    match pairs.is_empty() {
        true => Value::Null,
        false => Value::Map(pairs),
    }
}

fn to_value(argument: &Argument) -> Value {
    let string = |text: &String| Value::String(text.as_str().into());
    match argument {
        Argument::Text(text) => string(text),
        Argument::Integer(number) => {
            i32::try_from(*number).map_or(Value::Long(*number), Value::Int)
        }
        Argument::Bool(flag) => Value::Boolean(*flag),
        Argument::List(texts) => Value::List(texts.iter().map(string).collect()),
    }
}
