//! The source for an address at an AMQP 1.0 broker.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::{
    ComponentContext, ConnectionState, DeliveryClass, RouteTableError, SessionRef, SourceHandle,
};

use super::receiving_link::ReceivingLink;
use super::reserved::is_management;
use super::{ServeEnd, link_ended};
use crate::amqp10::client::{BrokerConnection, ClientError, NodeSource};
use crate::amqp10::codec::{
    Attach, Condition, DeliveryState, ReceiverSettleMode, Role, SenderSettleMode, Source, Target,
    Value,
};
use crate::amqp10::config::{Body, SettleMode};
use crate::amqp10::intake::{Intake, Origin};
use crate::amqp10::state::LinkId;
use crate::metrics::BrokerMetrics;
use crate::stream::StreamPosition;

/// The filter that selects the first message of a RabbitMQ stream.
const OFFSET_FILTER: &str = "rabbitmq:stream-offset-spec";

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
            position: StreamPosition::default(),
            config,
        })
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
        let result = self.read(connection, stop, drain).await;
        if let Err(ClientError::Detached(_) | ClientError::Timeout) = result {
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
            // A stream that is created again starts at offset 0.
            if link
                .as_ref()
                .is_err_and(|error| error.is(Condition::NotFound))
            {
                self.position = StreamPosition::default();
            }
            let link = link?;
            let mut position = std::mem::take(&mut self.position);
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
        let filter = self.position.rewind().map_or(Value::Null, offset_filter);
        let (config, at_most_once) = (&self.config, self.is_at_most_once());
        let attach = Attach {
            snd_settle_mode: match at_most_once {
                true => SenderSettleMode::Mixed,
                false => SenderSettleMode::Unsettled,
            },
            rcv_settle_mode: match config.from.settle {
                SettleMode::Second => ReceiverSettleMode::Second,
                SettleMode::First => ReceiverSettleMode::First,
            },
            source: Some(Source {
                address: Some(config.address.clone()),
                outcomes: DeliveryState::OUTCOMES.map(Box::from).into(),
                filter,
                ..Source::default()
            }),
            target: Some(Target::node(Some(config.route.id.as_str()))),
            ..Attach::new(&self.link_name, 0, Role::Receiver)
        };
        let (link, _) = connection
            .attach(attach, config.from.credit.as_u32())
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
            origin: Origin::Broker { is_management },
            reserved_headers_removed: &self.metrics.reserved_headers_removed,
            headers_dropped: &self.metrics.headers_dropped,
        }
    }
}

fn offset_filter(offset: i64) -> Value {
    let name = || Value::Symbol(OFFSET_FILTER.into());
    let filter = Value::Described(Box::new((name(), Value::Long(offset))));
    Value::Map(vec![(name(), filter)])
}
