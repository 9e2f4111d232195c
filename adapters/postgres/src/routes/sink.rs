//! The task of a route, which has a connection of its own, so that a locked table stops no other.

mod outbox;
mod transaction;
mod writer;

use std::sync::Arc;

use weida_net::{BrokerUrl, Connector, Disconnect, ExpectedServer, OpenConnection};

use self::writer::stop_requested;
pub(crate) use self::writer::{Omissions, Writer};
use crate::client::connect::Server;
use crate::client::connection::Connection;

/// Runs a route while its server can be reached.
pub(crate) struct RouteConnector {
    pub(crate) server: Arc<Server>,
    /// `None` for a broker without routes, which still reports whether it can be reached.
    pub(crate) writer: Option<Writer>,
}

impl Connector for RouteConnector {
    type Connection = Connection;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Connection, Disconnect> {
        self.server.connect(url).await
    }

    async fn serve(&mut self, mut connection: Connection, link: OpenConnection<'_>) -> Disconnect {
        match &mut self.writer {
            Some(writer) => writer.serve(connection, link).await,
            None => tokio::select! {
                disconnect = connection.closed() => disconnect,
                disconnect = stop_requested(link) => disconnect,
            },
        }
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        self.server.expected_server()
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if let Some(writer) = &self.writer {
            writer.handle.set_state(disconnect.route_state(url));
        }
    }

    fn version(&self, connection: &Connection) -> Option<String> {
        connection.version.clone()
    }
}
