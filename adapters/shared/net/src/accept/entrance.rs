//! Takes an accepted socket to a client that has logged in, or to a recorded refusal.
//!
//! ```text
//! Entrance::admit                                        the protocol's handshake
//! PROXY header -> limits -> room -> turn -> TLS    ->    Entrance::log_in -> session
//!      |            |        |       |       |                  |              |
//!      +------------+--------+-------+-------+------------------+--------------+-> Entrance::refuse
//! ```
//!
//! Each protocol carries its credentials in its own way, so the listener reads them between
//! [`Entrance::admit`] and [`Entrance::log_in`].

#[cfg(test)]
mod tests;

use std::future::{pending, ready};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tracing::{Span, field};
use weida_engine::Rejection;
use weida_engine::access::auth::{
    Admission, AdmitError, Identity, Login, LoginError, Permit, Security,
};
use weida_engine::adapter::refusal::{ConnectRefusal, RefusedClient};
use weida_engine::metrics::RefusedCause;

use super::BoundedSocket;
use super::proxy_client::{ProxyError, read_client};
use super::tls_rejection::tls_rejection;
use super::turn::{has_input, wait_for_turn};
use crate::{ServerStream, ServerTls, TlsClient};

/// The way into a listener. A listener implements the methods that describe it, and calls the others
/// for each connection.
pub trait Entrance: Sync {
    /// Returns the listener's name.
    fn name(&self) -> &str;

    /// Returns the listener's connection limits.
    fn admission(&self) -> &Arc<Admission>;

    /// Returns the logins and bans of the process.
    fn security(&self) -> &Security;

    /// Counts a refused connection in `listener_refused_total`, and passes `rejection` to the admin
    /// API. Listeners call [`refuse`](Self::refuse) instead.
    fn record_refusal(&self, cause: RefusedCause, rejection: &Rejection);

    /// Returns whether a peer is a load balancer, which must send a PROXY header.
    fn is_proxy(&self, _peer: IpAddr) -> bool {
        false
    }

    /// Returns the listener's certificates, if it has TLS.
    fn tls(&self) -> Option<&ServerTls> {
        None
    }

    /// Waits until the listener has a free session. By default, a full listener lets the client log
    /// in, and then refuses it or evicts another.
    fn wait_for_room(&self) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Takes a TCP connection from `peer` through every step before the protocol's own handshake,
    /// and sets the field `addr` of the current span.
    ///
    /// `wrap` receives the socket once the client has its turn. TLS runs on top of its result.
    ///
    /// # Errors
    ///
    /// Fails if the client leaves or is refused. The refusal has then been recorded.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection, and records nothing.
    fn admit<S: AsyncRead + AsyncWrite + Send + Unpin>(
        &self,
        socket: BoundedSocket,
        peer: SocketAddr,
        deadline: Deadline<'_>,
        wrap: impl FnOnce(BoundedSocket) -> S + Send,
    ) -> impl Future<Output = Result<Client<S>, EntranceError>> + Send {
        // Boxed, so that a client that has logged in does not keep this memory.
        Box::pin(async move {
            let mut address = peer;
            let result = enter(self, socket, &mut address, deadline, wrap).await;
            result.inspect_err(|error| error.record(self, Some(address)))
        })
    }

    /// Like [`admit`](Self::admit), for a Unix socket, which has no address and no TLS.
    ///
    /// # Errors
    ///
    /// Fails like `admit`.
    fn admit_local(
        &self,
        socket: &UnixStream,
        deadline: Deadline<'_>,
    ) -> impl Future<Output = Result<Permit, EntranceError>> + Send {
        Box::pin(async move {
            let permit = self.apply_limits(None).or(Err(EntranceError::NoTurn))?;
            let turn = permit.wait_for_turn(socket.readable(), pending::<()>());
            let result = wait_in_line(self, socket, &permit, deadline, turn).await;
            result.inspect_err(|error| error.record(self, None))?;
            Ok(permit)
        })
    }

    /// Counts a connection whose socket and handshake belong to a library, such as QUIC's.
    ///
    /// # Errors
    ///
    /// Fails if the address is at one of its limits. The refusal has then been recorded.
    fn apply_limits(&self, peer: Option<SocketAddr>) -> Result<Permit, AdmitError> {
        let result = self.admission().admit(peer.map(|peer| peer.ip()));
        result.inspect_err(|error| {
            let client = RefusedClient {
                address: peer.map(|peer| peer.to_string()),
                error: Some(error),
                ..RefusedClient::default()
            };
            self.refuse(RefusedCause::Limit, client);
        })
    }

    /// Checks a password or token, within the limits on guessing. `closed` completes if the client
    /// leaves.
    ///
    /// # Errors
    ///
    /// Fails like [`Security::login`]. The caller passes the error to [`refuse`](Self::refuse), with
    /// the response that it sends.
    ///
    /// # Cancel safety
    ///
    /// After cancelling this method, the caller must close the connection.
    fn log_in(
        &self,
        permit: &Permit,
        login: &Login<'_>,
        closed: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = Result<Identity, LoginError>> + Send {
        permit.check(self.security().login(login), closed)
    }

    /// Logs and counts a refused connection, and shows it in the admin API.
    fn refuse(&self, refusal: impl Into<ConnectRefusal>, client: RefusedClient<'_>) {
        let refusal = refusal.into();
        self.record_refusal(refusal.cause, &refusal.report(self.name(), client));
    }
}

/// The end of the time that a connection has for its handshake.
#[derive(Debug, Clone, Copy)]
pub struct Deadline<'a> {
    /// The end of the listener's `handshake_timeout`.
    pub at: Instant,
    /// Cancelled when the listener stops.
    pub stop: &'a CancellationToken,
}

impl Deadline<'_> {
    /// Runs a step of the handshake, unless the time ends or the connection is evicted first.
    async fn run<T>(
        self,
        permit: &Permit,
        step: impl Future<Output = T>,
    ) -> Result<T, EntranceError> {
        tokio::select! {
            biased;
            output = step => Ok(output),
            () = permit.evicted() => Err(EntranceError::Evicted),
            () = self.stop.cancelled() => Err(EntranceError::Stopped),
            () = sleep_until(self.at) => Err(EntranceError::TimedOut),
        }
    }
}

/// A client that may start the handshake of the listener's protocol.
#[derive(Debug)]
pub struct Client<S> {
    /// The address for limits, bans and logs. Behind a load balancer, it is that of the header.
    pub address: SocketAddr,
    /// The connection's place at the listener. The listener must close it once it is evicted.
    pub permit: Permit,
    /// The socket, or the TLS stream on top of it.
    pub stream: Either<S, Box<ServerStream<S>>>,
    /// The client's certificates, if the listener has TLS.
    pub tls: Option<TlsClient>,
}

impl<S> Client<S> {
    /// Returns the socket below any TLS.
    pub fn socket(&self) -> &S {
        match &self.stream {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.socket(),
        }
    }
}

/// The reason why a connection has not reached the handshake of its protocol.
#[derive(Debug, thiserror::Error)]
pub enum EntranceError {
    /// The connection has ended without input, as that of a health check does. This is no refusal.
    #[error("the client has sent nothing")]
    Silent,
    /// A load balancer's connection starts with other bytes.
    #[error("the connection does not start with a PROXY header")]
    NoProxyHeader,
    /// The client's address is at a limit. The listener may use the socket to tell the client.
    #[error("{0}")]
    OverLimit(AdmitError, Box<BoundedSocket>),
    /// The client has left, or its time has ended, while the listener was busy or full.
    #[error("the listener had no room for the client in time")]
    NoTurn,
    /// A newer connection needs the place of this one.
    #[error("the connection was evicted for a newer one")]
    Evicted,
    /// The client has not finished its PROXY header or its part of TLS in time.
    #[error("the handshake timed out")]
    TimedOut,
    /// The listener is stopping.
    #[error("the listener is closing")]
    Stopped,
    /// The TLS handshake has failed.
    #[error("{0}")]
    Tls(io::Error),
}

impl EntranceError {
    fn record(&self, entrance: &(impl Entrance + ?Sized), address: Option<SocketAddr>) {
        let refusal = match self {
            Self::Silent => return,
            Self::NoProxyHeader | Self::TimedOut => RefusedCause::Malformed.into(),
            Self::OverLimit(..) | Self::NoTurn | Self::Evicted => RefusedCause::Limit.into(),
            Self::Stopped => RefusedCause::Draining.into(),
            Self::Tls(error) => {
                ConnectRefusal::new(RefusedCause::NotAuthenticated, tls_rejection(error))
            }
        };
        let client = RefusedClient {
            address: address.map(|address| address.to_string()),
            error: Some(self),
            ..RefusedClient::default()
        };
        entrance.refuse(refusal, client);
    }
}

/// Takes the steps of [`Entrance::admit`]. A PROXY header replaces `address`.
async fn enter<S: AsyncRead + AsyncWrite + Unpin>(
    entrance: &(impl Entrance + ?Sized),
    mut socket: BoundedSocket,
    address: &mut SocketAddr,
    deadline: Deadline<'_>,
    wrap: impl FnOnce(BoundedSocket) -> S,
) -> Result<Client<S>, EntranceError> {
    let admission = entrance.admission();
    let mut counted;
    if entrance.is_proxy(address.ip()) {
        // A load balancer has no limits of its own, but its silent connections can be evicted.
        counted = admission.admit(None);
        if let Ok(permit) = &counted {
            let header = read_client(&mut socket, *address);
            *address = match deadline.run(permit, header).await? {
                Ok(client) => client,
                Err(ProxyError::Closed) => return Err(EntranceError::Silent),
                Err(ProxyError::Malformed) => return Err(EntranceError::NoProxyHeader),
            };
            if let Err(error) = permit.set_address(address.ip()) {
                counted = Err(error);
            }
        }
    } else {
        counted = admission.admit(Some(address.ip()));
    }
    Span::current().record("addr", field::display(*address));
    let permit = match counted {
        Ok(permit) => permit,
        Err(error) => return Err(EntranceError::OverLimit(error, Box::new(socket))),
    };
    socket.input_meter = Some(permit.input_meter());

    let turn = wait_for_turn(&socket, &permit);
    wait_in_line(entrance, &*socket, &permit, deadline, turn).await?;

    let socket = wrap(socket);
    let (stream, tls) = match entrance.tls() {
        None => (Either::Left(socket), None),
        Some(tls) => {
            // Boxed, so that a waiting connection does not hold this memory.
            let handshake = Box::pin(tls.accept_with(socket, Some(&permit)));
            let result = deadline.run(&permit, handshake).await?;
            let (stream, client) = result.map_err(EntranceError::Tls)?;
            (Either::Right(Box::new(stream)), Some(client))
        }
    };
    Ok(Client {
        address: *address,
        permit,
        stream,
        tls,
    })
}

/// Waits until the listener has room for a session, and then for the connection's `turn`.
async fn wait_in_line(
    entrance: &(impl Entrance + ?Sized),
    socket: &impl AsFd,
    permit: &Permit,
    deadline: Deadline<'_>,
    turn: impl Future<Output = bool>,
) -> Result<(), EntranceError> {
    let wait = async {
        entrance.wait_for_room().await;
        turn.await
    };
    match deadline.run(permit, wait).await {
        Ok(true) => Ok(()),
        _ if permit.is_evicted() => Err(EntranceError::Evicted),
        _ if !has_input(socket) => Err(EntranceError::Silent),
        Err(EntranceError::Stopped) => Err(EntranceError::Stopped),
        Ok(false) | Err(_) => Err(EntranceError::NoTurn),
    }
}
