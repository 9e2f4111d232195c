//! State shared by all connections to one broker.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::ComponentError;
use weida_engine::config::{BrokerConfig, ClientTlsConfig};
use weida_net::{
    BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, Protocol, ServerPool, with_timeout,
};

use super::login::Login;
use super::server_details::ServerDetails;
use crate::config::{BrokerOptions, NatsOptions, URLS};
use crate::metrics::BrokerMetrics;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A server or cluster.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) name: Arc<str>,
    /// The configured servers. The pool also has the discovered ones.
    pub(crate) urls: Vec<BrokerUrl>,
    pub(crate) nats: NatsOptions,
    pub(crate) pool: ServerPool,
    pub(super) login: Login,
    pub(super) tls: Option<ClientTlsConfig>,
    pub(super) connect_timeout: Duration,
}

impl Broker {
    pub(crate) fn new(
        name: &Arc<str>,
        common: &BrokerConfig,
        options: &BrokerOptions,
    ) -> Result<Self, ComponentError> {
        let urls = common.url.iter().map(|url| URLS.parse(url));
        let urls: Vec<_> = urls.collect::<Result<_, _>>()?;
        let connect_timeout = common.connect_timeout.map(|timeout| timeout.get());
        Ok(Self {
            name: Arc::clone(name),
            nats: options.nats.clone(),
            pool: ServerPool::new(urls.clone(), common.reconnect.into()),
            urls,
            login: Login::new(common, options),
            tls: common.tls.clone(),
            connect_timeout: connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT),
        })
    }

    /// Connects to one server and logs in, and adds the servers that it announces to the pool.
    pub(crate) async fn connect<C: Connect>(
        &self,
        url: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<C, Disconnect> {
        let opened = with_timeout(self.connect_timeout, C::open(self, url, metrics)).await;
        let connection = opened.map_err(|error| without_pin_advice(error, url))?;
        // A WebSocket URL usually leads to a proxy, which hides the announced addresses.
        if self.nats.discover && url.websocket.is_none() {
            let announced = connection.server_info().cluster_urls.iter();
            let parse = |server: &String| self.announced_url(server, url);
            self.pool.discover(announced.filter_map(parse));
        }
        Ok(connection)
    }

    pub(crate) fn expected_server(&self) -> ExpectedServer {
        ExpectedServer::new(Protocol::Nats, self.tls.as_ref()).with_tls_first(self.nats.tls_first)
    }

    /// Parses the address of a `server` that the one at `announcer` has named in its `INFO`.
    fn announced_url(&self, server: &str, announcer: &BrokerUrl) -> Option<BrokerUrl> {
        let mut url = URLS.parse_authority(server, announcer.tls).ok()?;
        // Without `tls_first`, `INFO` precedes the TLS handshake, so anyone on the path can edit it.
        if announcer.tls && !self.nats.tls_first {
            url.configured_host = Some(announcer.certificate_name().into());
        }
        Some(url)
    }
}

/// Replaces the advice to pin a server's key, if an attacker may have announced that server.
fn without_pin_advice(error: Disconnect, url: &BrokerUrl) -> Disconnect {
    match &url.configured_host {
        Some(name) if error.kind == DisconnectKind::Tls => error.with_detail(format_args!(
            "{}:{} was announced outside TLS, and needs a certificate for {name}; if the server \
             is yours, add it to `url`",
            url.host, url.port
        )).with_remedy("Add the server to `url`, or give it a certificate for the configured name."),
        _ => error,
    }
}

/// A kind of connection to a server.
pub(crate) trait Connect: Send + Sized {
    /// Connects to one address and logs in.
    fn open(
        broker: &Broker,
        url: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> impl Future<Output = Result<Self, Disconnect>> + Send;

    /// Returns the information from the server's `INFO`.
    fn server_info(&self) -> &ServerDetails;
}

#[cfg(test)]
mod tests;
