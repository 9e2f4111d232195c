//! A connection through async-nats.
//!
//! This module disables or compensates for what the library does implicitly:
//!
//! - It reconnects, and replays subscriptions and queued messages. Here each connection has its own
//!   client, whose reconnect is made to fail. That ends all pending calls.
//! - Its `flush` only means that bytes were written. A round trip to our own inbox confirms that
//!   the server has processed them.
//! - It passes errors and announcements through a lossy queue. They are read immediately, and
//!   losses are counted.
//! - It does not report a denied subscription. The server's error text is matched with our
//!   subjects.
//! - It forgets a subscription before the server has removed it. A reader unsubscribes only when no
//!   message is in transit.
//! - Its pings take a long download for silence. `keepalive` replaces them.
//! - It does not get past a silent address of a host name. `target` chooses one that responds.
//!
//! One limitation remains: a message with a malformed header block closes the connection. Every
//! route has its own connection, so no other route is affected.

mod handle;
mod keepalive;
mod message;
mod reader;
mod target;

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{
    ConnectErrorKind, ConnectOptions, Event, ReconnectToServer, ServerError, Subscriber,
};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{debug, warn};
use weida_engine::remedy;
use weida_net::tls::broker_config;
use weida_net::{BrokerUrl, Disconnect, DisconnectKind, resolve};

pub(crate) use self::handle::{ClientHandle, OutgoingMessage, Received, RequestError};
pub(crate) use self::message::IncomingMessage;
pub(crate) use self::reader::SubscriptionReader;

use self::keepalive::Keepalive;
use super::Broker;
use super::broker::Connect;
use super::login::{Login, split_credentials, warn_if_expiring};
use super::notice::ServerNotice;
use super::server_details::ServerDetails;
use crate::client::reason;
use crate::metrics::BrokerMetrics;

/// Capacity of each subscription's buffer, in messages.
const SUBSCRIPTION_CAPACITY: usize = 4096;
/// Capacity of the outgoing queue, in messages.
const CLIENT_CAPACITY: usize = 1024;
/// Capacity of the queue of server notices.
const NOTICE_CAPACITY: usize = 256;
/// An address that cannot be connected to, which makes the library's reconnect fail.
const UNREACHABLE_SERVER: &str = "nats://127.0.0.1:0";

/// An established async-nats connection.
pub(crate) struct LibraryConnection {
    pub(crate) client: ClientHandle,
    pub(crate) events: EventReceiver,
    pub(crate) server_info: ServerDetails,
}

impl Connect for LibraryConnection {
    async fn open(
        broker: &Broker,
        addr: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, Disconnect> {
        let addresses = resolve(&addr.host, addr.port).await?;
        Self::open_at(broker, addr, addresses, metrics).await
    }

    fn server_info(&self) -> &ServerDetails {
        &self.server_info
    }
}

impl LibraryConnection {
    /// Connects to one of the `addresses` of the server at `addr`, and logs in.
    pub(super) async fn open_at(
        broker: &Broker,
        addr: &BrokerUrl,
        addresses: Vec<SocketAddr>,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, Disconnect> {
        let (sender, notices) = mpsc::channel(NOTICE_CAPACITY);
        let options = options(broker, addr, sender, Arc::clone(metrics))?;
        let (address, options) = Box::pin(target::choose(broker, addr, addresses, options)).await?;
        // `connect` returns after the first PONG, so the login has succeeded.
        let connected = Box::pin(options.connect(address)).await;
        let client = connected.map_err(connect_error)?;
        // Replace the server pool, so that the library's single reconnect attempt fails and ends
        // all pending calls.
        let replaced = client.set_server_pool(UNREACHABLE_SERVER).await;
        replaced.map_err(|_closed| reason::LOST)?;
        let info = client.server_info();
        if !info.headers {
            return Err(reason::NO_HEADERS);
        }
        let server_info = ServerDetails::new(info);
        let echo_subject = client.new_inbox();
        let echo = client.subscribe(echo_subject.clone()).await;
        let echo = echo.map_err(|_closed| reason::LOST)?;
        let client = ClientHandle::new(client, &echo_subject, broker);
        let mut connection = Self {
            client: client.clone(),
            events: EventReceiver {
                keepalive: Keepalive::new(client, broker.nats.ping_interval.get()),
                echo,
                echo_subject: echo_subject.into(),
                notices,
            },
            server_info,
        };
        connection.check_inbox(metrics).await?;
        Ok(connection)
    }

    /// Performs a round trip, which also shows whether we may subscribe to our inbox.
    async fn check_inbox(&mut self, metrics: &BrokerMetrics) -> Result<(), Disconnect> {
        let start = Instant::now();
        self.client
            .send_echo()
            .await
            .map_err(|_closed| reason::LOST)?;
        loop {
            match self.events.next().await {
                ConnectionEvent::Echo => {
                    metrics.status.set_rtt(start.elapsed());
                    return Ok(());
                }
                // The publish was denied after the subscription was processed, so no further error
                // will follow.
                ConnectionEvent::EchoDenied => return Ok(()),
                ConnectionEvent::Notice(ServerNotice::SubscribeDenied { subject, .. })
                    if self.client.is_inbox(&subject) =>
                {
                    warn!(
                        %subject,
                        "no permission to subscribe to the reply inbox; allow it on the server \
                         or change nats.inbox_prefix"
                    );
                    self.server_info.has_inbox = false;
                    return Ok(());
                }
                ConnectionEvent::Notice(notice) => debug!(?notice, "server notice during connect"),
                ConnectionEvent::Closed => return Err(reason::LOST),
                ConnectionEvent::Silent => return Err(reason::SILENT),
            }
        }
    }
}

fn options(
    broker: &Broker,
    addr: &BrokerUrl,
    notices: mpsc::Sender<ServerNotice>,
    metrics: Arc<BrokerMetrics>,
) -> Result<ConnectOptions, Disconnect> {
    let on_event = move |event: Event| {
        let notice = match event {
            Event::LameDuckMode => Some(ServerNotice::LameDuck),
            Event::ServerError(ServerError::Other(text)) => Some(ServerNotice::from_error(&text)),
            Event::ServerError(error) => Some(ServerNotice::Other(error.to_string().into())),
            _ => None,
        };
        if let Some(notice) = notice
            && notices.try_send(notice).is_err()
        {
            metrics.notices_lost.inc();
        }
        ready(())
    };
    let mut options = ConnectOptions::new()
        .name("weida-gateway")
        .connection_timeout(broker.connect_timeout)
        .request_timeout(Some(broker.nats.answer_timeout.get()))
        .ping_interval(keepalive::NEVER)
        .custom_inbox_prefix(&broker.nats.inbox_prefix)
        .subscription_capacity(SUBSCRIPTION_CAPACITY)
        .client_capacity(CLIENT_CAPACITY)
        // Subjects are validated and escaped before they reach the library.
        .skip_subject_validation(true)
        .ignore_discovered_servers()
        .retain_servers_order()
        .max_reconnects(1)
        .reconnect_delay_callback(|_| Duration::ZERO)
        .reconnect_to_server_callback(|pool, last| {
            // Before the first connection there is no last server, and the library chooses.
            if last.server_id.is_empty() {
                return ready(None);
            }
            ready(pool.first().map(|server| ReconnectToServer {
                addr: server.addr.clone(),
                delay: Some(Duration::ZERO),
            }))
        })
        .event_callback(on_event);
    // Over WebSocket, only the scheme decides. The library rejects `ws://` with any TLS option.
    let is_tls_first = broker.nats.tls_first && addr.websocket.is_none();
    if is_tls_first {
        options = options.tls_first();
    }
    // The library also starts TLS if the server requires it. Its own configuration would use the
    // process's default provider, which is ambiguous in a program that also links `ring`.
    if !addr.tls && !is_tls_first && addr.websocket.is_none() {
        options = options.tls_optional();
    }
    if addr.tls || addr.websocket.is_none() {
        let alpn: &[u8] = if addr.websocket.is_some() {
            b"http/1.1"
        } else {
            b"nats"
        };
        let tls = broker.tls.as_ref();
        let name = tls.and_then(|tls| tls.server_name.as_deref());
        options = options.tls_server_name(name.unwrap_or_else(|| addr.certificate_name()));
        let config = broker_config(tls, &[alpn]);
        let config = config.map_err(|error| Disconnect::BAD_TLS_FILES.with_detail(error))?;
        options = options.tls_client_config(config);
    }
    Ok(match &broker.login {
        Login::None => options,
        Login::Password { user, password } => {
            options.user_and_password(user.clone(), password.current().expose().to_owned())
        }
        Login::Token(token) => options.token(token.current().expose().to_owned()),
        Login::Nkey(seed) => options.nkey(seed.current().expose().trim().to_owned()),
        Login::Credentials(file) => {
            let text = file.current();
            warn_if_expiring(&broker.name, text.expose());
            let (jwt, seed) = split_credentials(text.expose()).ok_or(reason::BAD_SEED)?;
            let key = nkeys::KeyPair::from_seed(seed).map_err(|_| reason::BAD_SEED)?;
            options.jwt(jwt.to_owned(), move |nonce| {
                ready(key.sign(&nonce).map_err(async_nats::AuthError::new))
            })
        }
    })
}

fn connect_error(error: async_nats::ConnectError) -> Disconnect {
    let source = std::error::Error::source(&error);
    let detail = source.map_or_else(String::new, ToString::to_string);
    // The library wraps some I/O errors once more.
    let mut causes = std::iter::successors(source, |cause| cause.source());
    let io_error = causes.find_map(|cause| cause.downcast_ref::<io::Error>());
    if let Some(failure) = io_error.and_then(Disconnect::if_tls_error) {
        return failure;
    }
    let mentions = |word| detail.to_ascii_lowercase().contains(word);
    let is_unreachable = io_error.is_some_and(|error| {
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
        matches!(
            error.kind(),
            ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut
        )
    });
    let disconnect = match error.kind() {
        ConnectErrorKind::AuthorizationViolation => reason::BAD_LOGIN,
        ConnectErrorKind::Authentication => reason::BAD_SEED,
        // The greeting has no TLS, which the library reports only as text.
        ConnectErrorKind::Tls if mentions("does not offer") => return Disconnect::NO_TLS,
        ConnectErrorKind::Tls => reason::TLS,
        ConnectErrorKind::Dns => Disconnect::new(
            DisconnectKind::Unreachable,
            "cannot resolve the server's host name",
        )
        .with_remedy(remedy::CORRECT_HOST),
        ConnectErrorKind::TimedOut => Disconnect::TIMED_OUT,
        ConnectErrorKind::Io if is_unreachable => reason::UNREACHABLE,
        ConnectErrorKind::Io if mentions("certificate") || mentions("tls") => reason::TLS,
        // Errors such as `User Authentication Expired` arrive only as text.
        ConnectErrorKind::Io => reason::refusal(&detail).unwrap_or(reason::NO_HANDSHAKE),
        ConnectErrorKind::MaxReconnects => reason::UNREACHABLE,
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            Disconnect::new(DisconnectKind::Unreachable, "invalid server address").broken()
        }
    };
    if detail.is_empty() {
        disconnect
    } else {
        disconnect.with_detail(detail)
    }
}

/// Receives the events of a connection other than subscription messages.
pub(crate) struct EventReceiver {
    echo: Subscriber,
    echo_subject: Box<str>,
    notices: mpsc::Receiver<ServerNotice>,
    keepalive: Keepalive,
}

/// An event of a [`LibraryConnection`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectionEvent {
    /// An error or announcement of the server.
    Notice(ServerNotice),
    /// Our echo message arrived, so the server has processed everything before it.
    Echo,
    /// The server denied the publish of the echo message.
    EchoDenied,
    /// The connection has closed.
    Closed,
    /// The server no longer responds.
    Silent,
}

impl EventReceiver {
    /// Returns the next event. Notices take priority, because they were sent before a pending echo.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> ConnectionEvent {
        tokio::select! {
            biased;
            Some(notice) = self.notices.recv() => match notice {
                ServerNotice::PublishDenied(subject) if subject == self.echo_subject => {
                    ConnectionEvent::EchoDenied
                }
                notice => ConnectionEvent::Notice(notice),
            },
            echoed = self.echo.next() => match echoed {
                Some(_) => ConnectionEvent::Echo,
                None => ConnectionEvent::Closed,
            },
            () = self.keepalive.expired() => ConnectionEvent::Silent,
        }
    }
}

#[cfg(test)]
mod tests {
    use async_nats::ServerInfo;

    use super::*;

    fn details(version: &str) -> ServerDetails {
        ServerDetails::new(ServerInfo {
            version: version.to_owned(),
            ..ServerInfo::default()
        })
    }

    #[test]
    fn versions_are_compared_by_number() {
        for (version, old) in [
            ("2.9.10", true),
            ("2.10.0", false),
            ("2.15.1", false),
            ("?", true),
        ] {
            assert_eq!(details(version).is_at_least(2, 10), !old, "{version}");
        }
    }
}
