//! Keeps one route connected. Nothing of an old connection can be settled on the next one.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weida_bridge::ConnectionState;
use weida_net::{BrokerUrl, Disconnect, DisconnectKind, Link, Retry};

use super::config::Broker;
use super::wire::{Fault, Wire};
use crate::bridge::{NodeReader, NodeWriter, Served};

/// The route end that uses a connection.
pub(super) enum User {
    Reader(Box<NodeReader>),
    Writer(Box<NodeWriter>),
    /// A broker without routes still gets a connection, so that its status is known.
    Unused,
}

impl User {
    pub(super) fn set_state(&self, state: ConnectionState) {
        match self {
            Self::Reader(reader) => reader.set_state(state),
            Self::Writer(writer) => writer.set_state(state),
            Self::Unused => {}
        }
    }
}

/// The successive connections of one route.
pub(super) struct Dialler {
    pub(super) broker: Arc<Broker>,
    pub(super) user: User,
    /// How long messages in flight may take to finish on shutdown.
    pub(super) drain: Duration,
}

impl weida_net::Connector for Dialler {
    /// The sender makes the wire fail, so that the route cleans up as after any lost connection.
    type Connection = (Wire, watch::Sender<()>);

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Self::Connection, Disconnect> {
        let (interrupt, interrupted) = watch::channel(());
        Ok((Wire::open(&self.broker, url, interrupted).await?, interrupt))
    }

    async fn serve(&mut self, connection: Self::Connection, link: Link<'_>) -> Disconnect {
        let ((mut wire, interrupt), stop, drain) = (connection, link.shutdown, self.drain);
        let serve = async {
            match &mut self.user {
                User::Reader(reader) => reader.serve(&mut wire, stop, drain).await,
                User::Writer(writer) => writer.serve(&mut wire, stop, drain).await,
                User::Unused => loop {
                    let Some(event) = stop.run_until_cancelled(wire.next()).await else {
                        break Ok(Served::Stopped);
                    };
                    event?;
                },
            }
        };
        let mut is_requested = false;
        let request = async {
            link.status.reconnect_requested().await;
            is_requested = true;
            interrupt.send_replace(());
            pending().await
        };
        let served = tokio::select! {
            biased;
            served = serve => served,
            never = request => never,
        };
        if matches!(served, Ok(Served::Stopped | Served::Halted)) {
            wire.leave().await;
        }
        wire.close().await;
        match served {
            Ok(Served::Stopped) => Disconnect::SHUTDOWN,
            Ok(Served::Halted) => {
                let requested = stop
                    .run_until_cancelled(link.status.reconnect_requested())
                    .await;
                requested.map_or(Disconnect::SHUTDOWN, |()| Disconnect::REQUESTED)
            }
            Ok(Served::Interrupted) => {
                let reason = "the broker ended the session over a message";
                Disconnect::new(DisconnectKind::Refused, reason)
                    .with_retry(Retry::Now)
                    .route_only()
            }
            Err(_) if is_requested => Disconnect::REQUESTED,
            // The broker is up, and the route has reported what is wrong with its link.
            Err(fault @ Fault::Detached(_)) => fault.disconnect().with_progress(true).route_only(),
            Err(fault) => fault.disconnect().with_progress(true),
        }
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if !disconnect.is_route_only {
            self.user.set_state(disconnect.route_state(url));
        }
    }
}
