//! One connection of async-nats, from dial to end.
//!
//! What the library does by itself is taken from it here, because it does it in silence [nats 1]:
//!
//! | The library | Here |
//! | --- | --- |
//! | reconnects, and sends old subscriptions and queued messages again | a client is one connection: its second dial goes nowhere, and every pending call ends at once |
//! | `flush` means that bytes were written | a message to ourselves is a round trip |
//! | errors and announcements go through a lossy queue | they are read at once; what is lost is counted; nothing is decided by their absence |
//! | a subscription the server refuses is silent | the server's words are matched with our subjects |
//! | a subscription that is left is forgotten before the server knows | nobody leaves before nothing is on its way any more |
//!
//! One thing stays: a message with a malformed header block ends the connection (named loss N16). Every route has a
//! connection of its own, so it disturbs its own route and no other.

mod line;
mod reader;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{
    ConnectErrorKind, ConnectOptions, Event, ReconnectToServer, ServerError, ServerInfo, Subscriber,
};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{debug, warn};
use weida_net::tls::client_config_with_server_name;
use weida_net::{BrokerUrl, Disconnect, DisconnectKind};

pub(crate) use self::line::{Line, Outgoing, Unsent};
pub(crate) use self::reader::{Incoming, Reader, Unreadable};

use super::Broker;
use super::login::{Login, warn_if_expiring};
use super::notice::Notice;
use super::role::Connect;
use crate::client::reason;
use crate::metrics::BrokerMetrics;

/// Messages that one subscription may have in front of its reader, which does nothing but read.
const READER_MESSAGES: usize = 4096;
/// Messages between a route and the socket.
const WRITER_MESSAGES: usize = 1024;
/// Announcements and errors that wait to be heard.
const NOTICES: usize = 256;
/// Where the library's own reconnect goes: nobody can listen there.
const NOWHERE: &str = "nats://127.0.0.1:0";

/// An open connection.
pub(crate) struct Wire {
    pub(crate) line: Line,
    pub(crate) watch: Watch,
    pub(crate) facts: Facts,
}

/// What the server says of itself. For checks and logs: nothing here is an identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) version: Box<str>,
    pub(crate) max_payload: usize,
    /// Other servers of its cluster.
    pub(crate) others: Vec<String>,
    /// It lets us receive answers.
    pub(crate) inbox: bool,
}

impl Facts {
    pub(super) fn new(info: ServerInfo) -> Self {
        Self {
            version: info.version.into(),
            max_payload: info.max_payload,
            others: info.connect_urls,
            inbox: true,
        }
    }

    /// Whether the server is at least of this version.
    pub(crate) fn is_at_least(&self, major: u32, minor: u32) -> bool {
        let mut parts = self.version.split('.').map(|part| part.parse().ok());
        let mut next = || parts.next().flatten().unwrap_or(0);
        (next(), next()) >= (major, minor)
    }
}

impl Connect for Wire {
    async fn open(
        broker: &Broker,
        addr: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, Disconnect> {
        let (sender, notices) = mpsc::channel(NOTICES);
        let options = options(broker, addr, sender, Arc::clone(metrics))?;
        // What the library names "connect" ends with the answer to a ping: the login was taken.
        // In a task of its own: the library panics at some first lines, and that ends this dial and nothing else.
        let address = addr.to_string();
        let mut dialling = JoinSet::new();
        dialling.spawn(async move { options.connect(address).await });
        let Some(Ok(connected)) = dialling.join_next().await else {
            return Err(reason::NOT_NATS);
        };
        let client = connected.map_err(refused)?;
        // The pool that the library would come back to. It dials once, finds nobody, and ends everything it has open.
        let forgotten = client.set_server_pool(NOWHERE).await;
        forgotten.map_err(|_gone| reason::LOST)?;
        let info = client.server_info();
        if !info.headers {
            return Err(reason::NO_HEADERS);
        }
        let facts = Facts::new(info);
        let echo_subject = client.new_inbox();
        let echo = client.subscribe(echo_subject.clone()).await;
        let echo = echo.map_err(|_gone| reason::LOST)?;
        let mut wire = Self {
            line: Line::new(client, &echo_subject, broker),
            watch: Watch {
                echo,
                echo_subject: echo_subject.into(),
                notices,
            },
            facts,
        };
        wire.greet(metrics).await?;
        Ok(wire)
    }

    fn facts(&self) -> &Facts {
        &self.facts
    }
}

impl Wire {
    /// A round trip, which also shows whether the server lets us have answers at all.
    async fn greet(&mut self, metrics: &BrokerMetrics) -> Result<(), Disconnect> {
        let begun = Instant::now();
        self.line.ask_echo().await.map_err(|_gone| reason::LOST)?;
        loop {
            match self.watch.next().await {
                Heard::Echo => {
                    metrics.status.set_rtt(begun.elapsed());
                    return Ok(());
                }
                // Refused after the subscription was judged: all there is to hear was heard.
                Heard::NoEcho => return Ok(()),
                Heard::Notice(Notice::MayNotSubscribe { subject, .. })
                    if self.line.is_inbox(&subject) =>
                {
                    warn!(%subject, "no permission to subscribe to the reply inbox; allow it on the server or change nats.inbox_prefix");
                    self.facts.inbox = false;
                    return Ok(());
                }
                Heard::Notice(notice) => debug!(?notice, "server notice during connect"),
                Heard::Ended => return Err(reason::LOST),
            }
        }
    }
}

fn options(
    broker: &Broker,
    addr: &BrokerUrl,
    notices: mpsc::Sender<Notice>,
    metrics: Arc<BrokerMetrics>,
) -> Result<ConnectOptions, Disconnect> {
    let hear = move |event: Event| {
        let notice = match event {
            Event::LameDuckMode => Some(Notice::LameDuck),
            Event::ServerError(ServerError::Other(text)) => Some(Notice::of_error(&text)),
            Event::ServerError(error) => Some(Notice::Other(error.to_string().into())),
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
        .ping_interval(broker.nats.ping_interval.get())
        .custom_inbox_prefix(&broker.nats.inbox_prefix)
        .subscription_capacity(READER_MESSAGES)
        .client_capacity(WRITER_MESSAGES)
        // Our own words cannot break a line, and names are spelled before they come here.
        .skip_subject_validation(true)
        .require_tls(addr.tls)
        .ignore_discovered_servers()
        .retain_servers_order()
        .max_reconnects(1)
        .reconnect_delay_callback(|_| Duration::ZERO)
        .reconnect_to_server_callback(|pool, last| {
            // Before the first connection there is no last server, and the library chooses.
            let again = pool.first().filter(|_| !last.server_id.is_empty());
            ready(again.map(|server| ReconnectToServer {
                addr: server.addr.clone(),
                delay: Some(Duration::ZERO),
            }))
        })
        .event_callback(hear);
    if broker.nats.tls_first {
        options = options.tls_first();
    }
    if addr.tls || broker.nats.tls_first {
        let config = client_config_with_server_name(broker.tls.as_ref());
        let config = config.map_err(|error| reason::BAD_FILE.with_detail(error))?;
        options = options.tls_client_config(config);
    }
    Ok(match &broker.login {
        Login::None => options,
        Login::Password { user, password } => {
            options.user_and_password(user.clone(), password.read()?.expose().to_owned())
        }
        Login::Token(token) => options.token(token.read()?.expose().to_owned()),
        Login::Nkey(seed) => options.nkey(seed.read()?.expose().trim().to_owned()),
        Login::Credentials(file) => {
            let text = file.read()?;
            warn_if_expiring(&broker.name, text.expose());
            let options = options.credentials(text.expose());
            options.map_err(|error| reason::BAD_SEED.with_detail(error))?
        }
    })
}

fn refused(error: async_nats::ConnectError) -> Disconnect {
    let detail = std::error::Error::source(&error).map_or_else(String::new, ToString::to_string);
    let says = |word| detail.to_ascii_lowercase().contains(word);
    let end = match error.kind() {
        ConnectErrorKind::AuthorizationViolation => reason::BAD_LOGIN,
        ConnectErrorKind::Authentication => reason::BAD_SEED,
        ConnectErrorKind::Tls => reason::TLS,
        ConnectErrorKind::Dns => Disconnect::new(
            DisconnectKind::Unreachable,
            "cannot resolve the server's host name",
        ),
        ConnectErrorKind::TimedOut => Disconnect::TIMED_OUT,
        ConnectErrorKind::Io if says("authentication") => {
            // `User Authentication Expired` and its like come as text.
            reason::BAD_LOGIN
        }
        ConnectErrorKind::Io if says("certificate") || says("tls") => reason::TLS,
        ConnectErrorKind::Io | ConnectErrorKind::MaxReconnects => reason::UNREACHABLE,
        ConnectErrorKind::ServerParse => {
            Disconnect::new(DisconnectKind::Unreachable, "invalid server address").broken()
        }
    };
    match detail.is_empty() {
        true => end,
        false => end.with_detail(detail),
    }
}

/// What a connection says beside the messages of its readers.
pub(crate) struct Watch {
    echo: Subscriber,
    echo_subject: Box<str>,
    notices: mpsc::Receiver<Notice>,
}

/// Something that a connection said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Heard {
    /// An error or announcement of the server.
    Notice(Notice),
    /// Our own message came back: the server has read everything before it.
    Echo,
    /// The server does not let us write to ourselves.
    NoEcho,
    /// The connection is over.
    Ended,
}

impl Watch {
    /// What comes next; notices first, for they were said before.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Heard {
        tokio::select! {
            biased;
            Some(notice) = self.notices.recv() => match notice {
                Notice::MayNotPublish(subject) if subject == self.echo_subject => Heard::NoEcho,
                notice => Heard::Notice(notice),
            },
            echoed = self.echo.next() => match echoed {
                Some(_) => Heard::Echo,
                None => Heard::Ended,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(version: &str) -> Facts {
        Facts::new(ServerInfo {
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
            assert_eq!(facts(version).is_at_least(2, 10), !old, "{version}");
        }
    }
}
