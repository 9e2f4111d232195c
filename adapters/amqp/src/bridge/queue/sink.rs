//! The route sink that publishes to an exchange.
//!
//! Publishes are pipelined on one channel and completed by the broker's confirms. The sink does not
//! time out a confirm: a broker that still sends heartbeats also still has the message.

mod closure;
mod message;
mod pacing;
mod session;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::{ConnectionState, Fabric, FabricError, SinkHandle};

use self::pacing::Pacing;
use self::session::{End, Session};
use super::requests::Replies;
use super::{SharedConnection, failure_state};
use crate::amqp091::{BrokerMetrics, Channel, Connection, ExchangeSink, Fault, LinkState};

/// The sink of one route.
pub(crate) struct Sink {
    config: ExchangeSink,
    handle: SinkHandle,
    metrics: Arc<BrokerMetrics>,
    connection: SharedConnection,
    /// The login to put in `user-id`, if configured.
    user_id: Option<Box<str>>,
    /// Whether a confirmed persistent message is on stable storage.
    stores: bool,
    pacing: Pacing,
    /// Whether the broker closed the last channel over a publish. A new channel then proves nothing.
    was_refused: bool,
}

impl Sink {
    /// Attaches to the route in `fabric`.
    pub(crate) fn new(
        config: ExchangeSink,
        fabric: &dyn Fabric,
        metrics: &Arc<BrokerMetrics>,
        link: watch::Receiver<LinkState>,
        user_name: &str,
    ) -> Result<Self, FabricError> {
        Ok(Self {
            handle: fabric.sink(&config.route.id)?,
            metrics: Arc::clone(metrics),
            connection: SharedConnection::new(link),
            user_id: config.set_user_id.then(|| user_name.into()),
            stores: stores(&config),
            pacing: Pacing::default(),
            was_refused: false,
            config,
        })
    }

    /// Publishes until `stop`. Unconfirmed messages then have `drain` to be confirmed.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        while let Some(connection) = self
            .connection
            .next(&stop, |state| self.handle.set_state(state))
            .await
        {
            let Some(opened) = stop.run_until_cancelled(self.open(&connection)).await else {
                return;
            };
            drop(connection);
            let end = match opened {
                Ok((channel, replies)) => {
                    let session = Session::new(&mut self, &channel, replies);
                    let end = session.run(&stop, drain).await;
                    channel.close().await;
                    end
                }
                Err(fault) => {
                    self.report_failure(&fault);
                    End::Failed
                }
            };
            match end {
                End::Stopped => return,
                End::MessageRefused => {}
                End::Failed => self.connection.back_off(&stop).await,
            }
        }
    }

    /// Opens a channel in confirm mode, and the reply consumer of a request route.
    async fn open(&self, connection: &Connection) -> Result<(Channel, Option<Replies>), Fault> {
        let config = &self.config;
        let channel = connection.channel().await?;
        config
            .topology
            .prepare_exchange(&channel, &config.exchange)
            .await?;
        channel.confirm().await?;
        let replies = match config.route.is_request {
            true => Replies::open(&channel, &config.reply).await?,
            false => None,
        };
        if !self.was_refused {
            self.metrics.set_problem(&config.route.id, None);
            info!(route = %config.route.id, exchange = %config.exchange, "destination ready");
        }
        self.handle.set_state(ConnectionState::Connected);
        Ok((channel, replies))
    }

    fn report_failure(&self, fault: &Fault) {
        let action = format!("publish to exchange {:?}", self.config.exchange);
        self.handle.set_state(failure_state(&action, fault));
        let (route, error) = (&self.config.route.id, fault.to_string());
        if *fault != Fault::Lost && self.metrics.set_problem(route, Some(&error)) {
            warn!(%route, error, "cannot publish to exchange");
        }
    }
}

/// Whether a confirmation certifies stable storage: where the operator says so, and where the only queue behind the exchange
/// is one that we declared. [amqp 5.2]
pub(crate) fn stores(config: &ExchangeSink) -> bool {
    let known = || {
        let one_queue = config.exchange.is_empty() && config.route.topic.is_static();
        let queue = config.topology.queue(config.route.topic.as_str());
        one_queue && queue.is_some_and(|queue| queue.stores())
    };
    config.persistent && (config.stored || known())
}
