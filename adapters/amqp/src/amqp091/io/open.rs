//! An address to an open connection: our stream, our login, our limits. [amqp 1] [amqp 11]

use std::future::{Future, ready};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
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
use tokio::time::timeout;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};
use zeroize::Zeroizing;

use super::connection::{Connection, Fault, fault};
use super::dial::{self, dial};
use super::pulse::Pulse;
use super::returns::Returns;
use super::sieve::Sieved;
use crate::amqp091::addr::BrokerAddr;
use crate::amqp091::config::{Broker, Mechanism};
use crate::error::TlsError;

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// No such name, or nobody answers there.
    #[error("the broker cannot be reached")]
    Unreachable(#[source] io::Error),
    /// It took longer than `connect_timeout`.
    #[error("the broker did not respond within connect_timeout")]
    TooSlow,
    /// Our own files.
    #[error("cannot load the TLS files for the broker")]
    Files(#[source] TlsError),
    /// The file with our password.
    #[error("cannot read the password for the broker")]
    Secret(#[source] io::Error),
    /// The broker's certificate, or what it thinks of ours.
    #[error("the TLS handshake failed")]
    Tls(#[source] io::Error),
    /// Somebody answers who does not speak AMQP 0-9-1, or who will not have us.
    #[error("the AMQP handshake failed")]
    Refused(#[source] Fault),
}

impl OpenError {
    /// What TLS has to do with a read that failed. In 1.3 a broker judges our certificate when the handshake is over for us.
    pub(crate) fn of_tls(error: &io::Error) -> Option<Self> {
        let said = error.get_ref()?.downcast_ref::<rustls::Error>()?;
        Some(Self::Tls(io::Error::other(said.clone())))
    }
}

/// Dials and logs in. `purpose` tells our connections apart in the broker's own tools.
pub(crate) async fn open(
    broker: &Broker,
    addr: &BrokerAddr,
    purpose: &str,
) -> Result<Connection, OpenError> {
    let opened = async {
        let login = Login {
            mechanism: broker.mechanism,
            user_name: broker.user_name.clone(),
            password: broker.password.read().map_err(OpenError::Secret)?,
        };
        let stream = dial(addr, &broker.tls).await?;
        handshake(broker, addr, purpose, login, stream).await
    };
    timeout(broker.connect_timeout, opened)
        .await
        .unwrap_or(Err(OpenError::TooSlow))
}

async fn handshake(
    broker: &Broker,
    addr: &BrokerAddr,
    purpose: &str,
    login: Login,
    stream: dial::Stream,
) -> Result<Connection, OpenError> {
    let uri = AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            // The login is what `Login` says; here it would only be printed.
            userinfo: AMQPUserInfo {
                username: String::new(),
                password: String::new(),
            },
            host: addr.host.to_string(),
            port: addr.port,
        },
        vhost: addr.vhost.to_string(),
        query: AMQPQueryString {
            frame_max: Some(broker.frame_max),
            channel_max: Some(broker.channel_max),
            heartbeat: Some(seconds(broker.heartbeat)),
            ..AMQPQueryString::default()
        },
    };
    let name = format!("{} ({purpose})", broker.connection_name);
    let properties = ConnectionProperties::default()
        .with_connection_name(name.into())
        .with_auth_provider(login);
    let kit = RuntimeParts::new(Tokio::current(), Streams(Tokio::current()));
    let returns = Returns::default();
    let pulse = Pulse::new(broker.heartbeat);
    let stream = Sieved::new(stream, broker.frame_max, returns.clone(), pulse.clone()).compat();
    let stream = Mutex::new(Some(stream));
    // Called once: the library dials again only where it is told to.
    let connect = async move |_: AMQPUri, _: Runtime<_>| {
        let stream = stream.lock().unwrap_or_else(PoisonError::into_inner).take();
        match stream {
            Some(stream) => Ok(AsyncTcpStream::Plain(stream)),
            None => Err(io::Error::from(io::ErrorKind::NotConnected).into()),
        }
    };
    lapin::Connection::connector(uri, Runtime::new(kit), connect, properties)
        .await
        .map(|inner| Connection::new(inner, returns, pulse))
        .map_err(|error| match error.kind() {
            ErrorKind::ProtocolError(_) => OpenError::Refused(fault(&error)),
            ErrorKind::IOError(error) => {
                OpenError::of_tls(error).unwrap_or(OpenError::Refused(Fault::Lost))
            }
            _ => OpenError::Refused(Fault::Lost),
        })
}

/// Zero would switch heartbeats off.
fn seconds(time: Duration) -> u16 {
    u16::try_from(time.as_secs()).unwrap_or(u16::MAX).max(1)
}

/// What we say when the broker asks who we are.
struct Login {
    mechanism: Mechanism,
    user_name: Box<str>,
    password: Zeroizing<Box<str>>,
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
        let (name, password) = (self.user_name.as_bytes(), self.password.as_bytes());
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
            // The certificate says it all.
            Mechanism::External => Vec::new(),
        }
    }
}

type Socket = Compat<Sieved<dial::Stream>>;

/// tokio, with our own stream in place of a bare socket: the library gets TLS that is spoken already.
#[derive(Debug, Clone)]
struct Streams(Tokio);

impl Reactor for Streams {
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
    fn amqp_11_each_mechanism_has_its_own_response() {
        let response = |mechanism| {
            let login = Login {
                mechanism,
                user_name: "gw".into(),
                password: Zeroizing::new("pw".into()),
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
