//! Dials a server, starts TLS and logs in.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::Config;
use tokio_postgres::config::{SslMode, SslNegotiation};
use weida_engine::config::{BrokerConfig, Time};
use weida_net::{
    BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, Protocol, Stream, dial_broker,
    start_tls, with_timeout,
};

use super::connection::Connection;
use super::error::{LOST, READ_ONLY, describe, remedy};
use super::transport::{Established, Transport};
use crate::config::url::{Address, AddressError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The `SSLRequest` message: its length, and the code 80877103.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

const HANDSHAKE: Disconnect =
    Disconnect::new(DisconnectKind::Handshake, "the PostgreSQL handshake failed");
const NO_TLS: Disconnect = Disconnect::new(DisconnectKind::Tls, "the server does not offer TLS")
    .with_remedy("Enable `ssl` at the server, or write `sslmode=disable` in `url`.");

/// The addresses and the login of one `[[broker]]`.
#[derive(Debug)]
pub(crate) struct Server {
    config: BrokerConfig,
    addresses: Vec<Address>,
}

impl Server {
    pub(crate) fn new(config: &BrokerConfig) -> Result<Self, AddressError> {
        let addresses = config.url.iter().map(|url| Address::parse(url, config));
        Ok(Self {
            addresses: addresses.collect::<Result<_, _>>()?,
            config: config.clone(),
        })
    }

    pub(crate) fn urls(&self) -> Vec<BrokerUrl> {
        Vec::from_iter(self.addresses.iter().map(|address| address.url.clone()))
    }

    pub(crate) fn expected_server(&self) -> Option<ExpectedServer> {
        ExpectedServer::of_broker(Protocol::Postgres, &self.config)
    }

    /// Connects to one of [`urls`](Self::urls). Fails unless that server accepts writes.
    pub(crate) async fn connect(&self, url: &BrokerUrl) -> Result<Connection, Disconnect> {
        let attempt = async {
            let stream = self.dial(url).await?;
            let progress = stream.progress();
            let stream = Transport::new(stream);
            let login = self.login(url).connect_raw(stream, Established).await;
            let (client, driver) = login.map_err(|error| login_failure(&error, url))?;
            let connection = Connection::new(client, driver, progress);
            // This also shows whether a pooler, which answers the login itself, has a server.
            if connection.is_read_only().await? {
                return Err(READ_ONLY);
            }
            Ok(connection)
        };
        let limit = self
            .config
            .connect_timeout
            .map_or(CONNECT_TIMEOUT, Time::get);
        with_timeout(limit, Box::pin(attempt)).await
    }

    async fn dial(&self, url: &BrokerUrl) -> Result<Stream, Disconnect> {
        let plain = BrokerUrl {
            tls: false,
            ..url.clone()
        };
        let mut socket = match dial_broker(&plain, &self.config, &[]).await? {
            Stream::Tcp(socket) if url.tls => socket,
            stream => return Ok(stream),
        };
        let lost = |error| LOST.with_detail(error);
        socket.write_all(&SSL_REQUEST).await.map_err(lost)?;
        // Only this byte is read, so that no later one can pass as a part of the TLS session.
        match socket.read_u8().await.map_err(lost)? {
            b'S' => {}
            b'N' => return Err(NO_TLS),
            _ => return Err(HANDSHAKE),
        }
        let tls = self.config.tls.as_ref();
        let stream = start_tls(socket, url.certificate_name(), tls, &[b"postgresql"]).await?;
        Ok(Stream::Tls(stream))
    }

    fn login(&self, url: &BrokerUrl) -> Config {
        let mut login = Config::new();
        // This passes the stream to `Established`, without another `SSLRequest`.
        login.ssl_mode(SslMode::Require);
        login.ssl_negotiation(SslNegotiation::Direct);
        if !url.path.is_empty() {
            login.dbname(&*url.path);
        }
        if let Some(password) = &self.config.password {
            login.password(password.current().expose());
        }
        if let Some(address) = self.addresses.iter().find(|address| address.url == *url) {
            login.channel_binding(address.channel_binding);
            login.application_name(&address.application_name);
            if let Some(user) = &address.user {
                login.user(user);
            }
            if let Some(options) = &address.options {
                login.options(options);
            }
        }
        login
    }
}

fn login_failure(error: &tokio_postgres::Error, url: &BrokerUrl) -> Disconnect {
    const REJECTED: Disconnect =
        Disconnect::new(DisconnectKind::Refused, "the server rejected the login");

    let io_error = error
        .source()
        .and_then(|cause| cause.downcast_ref::<io::Error>());
    let disconnect = match (error.code(), io_error) {
        (Some(code), _) if code.code().starts_with("28") => REJECTED.broken(),
        (Some(_), _) => {
            Disconnect::new(DisconnectKind::Refused, "the server refused the connection")
        }
        (None, Some(error)) if url.tls && error.kind() == io::ErrorKind::InvalidData => {
            return Disconnect::from_tls_error(error);
        }
        (None, _) => HANDSHAKE,
    };
    disconnect
        .with_detail(describe(error))
        .or_remedy(error.code().and_then(remedy))
}
