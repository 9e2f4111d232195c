//! Dials a broker and performs the AMQP 0-9-1 handshake.

use std::future::{Future, ready};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_io::{AsyncRead, AsyncWrite};
use futures_util::Stream;
use lapin::auth::AuthProvider;
use lapin::tcp::AsyncTcpStream;
use lapin::types::{LongString, ShortString};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{ConnectionProperties, ErrorKind};
use parking_lot::Mutex;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};
use weida_engine::config::{Count, Secret};
use weida_net::{BrokerUrl, Disconnect, DisconnectKind, dial_broker, with_timeout};

use super::connection::Connection;
use super::download::Pace;
use super::error::{ClientError, map_error};
use super::frame_sanitizer::SanitizedStream;
use super::heartbeat::HeartbeatMonitor;
use super::returns::ReturnTracker;
use crate::amqp091::config::{Broker, Mechanism};
use crate::broker::{ONLY_AMQP10, vhost};

/// The user name and password that brokers are installed with.
const GUEST: &str = "guest";
/// The heartbeat interval at [`Pace::Slow`].
const SLOW_HEARTBEAT: Duration = Duration::from_secs(3600);

impl Broker {
    pub(crate) fn user_name(&self) -> &str {
        self.common.username.as_deref().unwrap_or(GUEST)
    }
}

/// Dials and logs in. `purpose` is appended to the connection name that the broker displays.
pub(crate) async fn open(
    broker: &Broker,
    url: &BrokerUrl,
    purpose: &str,
    pace: Pace,
) -> Result<Connection, Disconnect> {
    let opened = async {
        let login = Login {
            mechanism: broker.amqp.mechanism,
            user_name: broker.user_name().into(),
            password: broker.password().unwrap_or_else(|| Secret::new(GUEST)),
        };
        let stream = dial_broker(url, &broker.common, &[b"amqp"]).await?;
        handshake(broker, url, purpose, pace, login, stream).await
    };
    with_timeout(broker.connect_timeout(), Box::pin(opened)).await
}

async fn handshake(
    broker: &Broker,
    url: &BrokerUrl,
    purpose: &str,
    pace: Pace,
    login: Login,
    stream: weida_net::Stream,
) -> Result<Connection, Disconnect> {
    let frame_max = broker.amqp.frame_max.as_u32();
    let heartbeat = match pace {
        Pace::Normal => broker.amqp.heartbeat.get(),
        Pace::Slow => SLOW_HEARTBEAT,
    };
    let uri = AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            // `Login` supplies the credentials. In the URI they could end up in logs.
            userinfo: AMQPUserInfo {
                username: String::new(),
                password: String::new(),
            },
            host: url.host.to_string(),
            port: url.port,
        },
        vhost: vhost(url).to_owned(),
        query: AMQPQueryString {
            frame_max: Some(frame_max),
            channel_max: broker.amqp.channel_max.map(Count::as_u16),
            heartbeat: Some(seconds(heartbeat)),
            ..AMQPQueryString::default()
        },
    };
    let name = broker.amqp.connection_name.as_deref();
    let name = format!("{} ({purpose})", name.unwrap_or("weida-gateway"));
    let properties = ConnectionProperties::default()
        .with_connection_name(name.into())
        .with_auth_provider(login);
    let runtime_parts = RuntimeParts::new(Tokio::current(), StreamReactor(Tokio::current()));
    let returns = ReturnTracker::default();
    let mut heartbeat_monitor = HeartbeatMonitor::new(broker.amqp.heartbeat.get());
    heartbeat_monitor.pace = pace;
    let progress = stream.progress();
    let stream = SanitizedStream::new(
        stream,
        frame_max,
        returns.clone(),
        heartbeat_monitor.clone(),
    );
    let windows = stream.windows();
    let is_amqp10 = Arc::clone(&stream.is_amqp10);
    let stream = Mutex::new(Some(stream.compat()));
    // Called only once, because `lapin`'s automatic recovery is disabled.
    let connect = async move |_: AMQPUri, _: Runtime<_>| {
        let stream = stream.lock().take();
        match stream {
            Some(stream) => Ok(AsyncTcpStream::Plain(stream)),
            None => Err(io::Error::from(io::ErrorKind::NotConnected).into()),
        }
    };
    lapin::Connection::connector(uri, Runtime::new(runtime_parts), connect, properties)
        .await
        .map(|inner| Connection::new(inner, returns, windows, heartbeat_monitor, progress))
        .map_err(|error| match error.kind() {
            _ if is_amqp10.load(Ordering::Relaxed) => ONLY_AMQP10,
            ErrorKind::IOError(error) => {
                Disconnect::if_tls_error(error).unwrap_or_else(|| ClientError::Lost.to_disconnect())
            }
            _ => handshake_failure(broker, &map_error(&error)),
        })
}

fn handshake_failure(broker: &Broker, error: &ClientError) -> Disconnect {
    match error.code() {
        Some(403) => broker.bad_login().with_detail(error),
        // RabbitMQ uses the same code for a denied virtual host.
        Some(530) if error.to_string().contains("connection limit") => {
            broker.connection_limit().with_detail(error)
        }
        Some(530 | 402) => broker.bad_vhost().with_detail(error),
        // `lapin` raises these itself for bytes that it cannot parse.
        Some(501 | 502) => Disconnect::new(
            DisconnectKind::Handshake,
            "the server's answer is not AMQP 0-9-1",
        ),
        _ => error.to_disconnect(),
    }
}

/// Converts to whole seconds, but at least 1, because 0 would disable heartbeats.
fn seconds(time: Duration) -> u16 {
    u16::try_from(time.as_secs()).unwrap_or(u16::MAX).max(1)
}

/// The SASL credentials.
struct Login {
    mechanism: Mechanism,
    user_name: Box<str>,
    password: Secret,
}

impl AuthProvider for Login {
    fn mechanism(&self) -> ShortString {
        match self.mechanism {
            Mechanism::Plain => "PLAIN",
            Mechanism::AmqPlain => "AMQPLAIN",
            Mechanism::External => "EXTERNAL",
        }
        .into()
    }

    fn auth_starter(&self) -> Result<LongString, String> {
        Ok(LongString::from(self.response()))
    }
}

impl Login {
    fn response(&self) -> Vec<u8> {
        let name = self.user_name.as_bytes();
        let password = self.password.expose().as_bytes();
        match self.mechanism {
            Mechanism::Plain => [b"\0", name, b"\0", password].concat(),
            Mechanism::AmqPlain => {
                let mut table = Vec::new();
                for (key, value) in [(&b"\x05LOGIN"[..], name), (b"\x08PASSWORD", password)] {
                    let size = u32::try_from(value.len()).unwrap_or(u32::MAX);
                    table.extend_from_slice(key);
                    table.push(b'S');
                    table.extend_from_slice(&size.to_be_bytes());
                    table.extend_from_slice(value);
                }
                table
            }
            // The client certificate identifies the user.
            Mechanism::External => Vec::new(),
        }
    }
}

type Socket = Compat<SanitizedStream<weida_net::Stream>>;

/// A tokio reactor for `lapin` whose stream type is our own stream, on which TLS is already
/// established.
#[derive(Debug, Clone)]
struct StreamReactor(Tokio);

impl Reactor for StreamReactor {
    type TcpStream = Socket;
    type Sleep = tokio::time::Sleep;

    fn register<H: Read + Write + Send + 'static>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Socket, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        self.0.sleep(time)
    }

    fn interval(&self, time: Duration) -> impl Stream<Item = std::time::Instant> + Send + 'static {
        self.0.interval(time)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Socket>> + Send + 'static {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_login_is_retried_slowly() {
        let broker = Broker::new("rabbit", crate::URLS.parse("amqp://localhost").unwrap());
        for (code, needs_operator) in [(403, true), (530, true), (320, false), (541, false)] {
            let text = "why".into();
            let disconnect = handshake_failure(&broker, &ClientError::Exception { code, text });
            let is_slow = disconnect.retry == weida_net::Retry::After(Duration::from_secs(30));
            assert_eq!(
                (disconnect.needs_operator, is_slow),
                (needs_operator, needs_operator),
                "{code}"
            );
        }
    }

    #[test]
    fn connection_limit_is_not_reported_as_a_denied_virtual_host() {
        let broker = Broker::new("rabbit", crate::URLS.parse("amqp://localhost").unwrap());
        let text = "connection refused for user 'gw': user connection limit (4) is reached".into();
        let disconnect = handshake_failure(&broker, &ClientError::Exception { code: 530, text });
        assert!(disconnect.reason.contains("connection limit"));
    }

    #[test]
    fn each_mechanism_has_its_own_response() {
        let response = |mechanism| {
            let login = Login {
                mechanism,
                user_name: "gw".into(),
                password: Secret::new("pw"),
            };
            login.response()
        };
        assert_eq!(response(Mechanism::Plain), b"\0gw\0pw");
        assert_eq!(
            response(Mechanism::AmqPlain),
            b"\x05LOGINS\0\0\0\x02gw\x08PASSWORDS\0\0\0\x02pw"
        );
        assert!(response(Mechanism::External).is_empty());
    }
}
