//! Serves one client connection, and bounds the time for which a slow client can hold it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_engine::Rejection;
use weida_engine::access::auth::Permit;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_net::TlsClient;
use weida_net::accept::{
    BoundedSocket, ProxyError, SocketWatch, admit, tls_rejection, wait_for_turn,
};

use super::handler;
use super::login::Session;
use super::server::{ListenerState, MAX_HEAD_BYTES};

/// How long a client that has logged in may take to read a response and send the next request
/// head. Load balancers close their idle connections earlier.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long, and for how many bytes, input is discarded after the last response. Closing a socket
/// with unread input resets the connection, and the client may then not see that response.
const LINGER: (Duration, u64) = (Duration::from_secs(2), 64 << 20);

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) listener: Arc<ListenerState>,
    pub(super) address: SocketAddr,
    pub(super) permit: Permit,
    pub(super) socket: SocketWatch,
    pub(super) tls: Option<TlsClient>,
    /// The login of the previous request.
    pub(super) session: Mutex<Option<Arc<Session>>>,
    /// When the connection is closed. `None` while a request with a valid login is handled.
    pub(super) deadline: Mutex<Option<Instant>>,
    /// Cancelled when the client's login is no longer valid. The connection then closes after the
    /// current response.
    pub(super) revoked: CancellationToken,
}

pub(super) async fn serve(
    listener: Arc<ListenerState>,
    mut stream: BoundedSocket,
    peer: SocketAddr,
    stop: CancellationToken,
) {
    weida_net::configure_socket(&*stream);
    let settings = listener.settings();
    let deadline = Instant::now() + settings.handshake_timeout();
    let proxies = &settings.options.proxy_protocol;
    let admitted = tokio::select! {
        biased;
        () = stop.cancelled() => return,
        admitted = admit(&mut stream, peer, proxies, &listener.admission, deadline) => admitted,
    };
    // The settings would keep their routes alive across a reload.
    drop(settings);
    let client = match admitted {
        Ok(client) => client,
        Err(ProxyError::Closed(_)) => return,
        Err(error) => {
            debug!(listener = %listener.name, %peer, %error, "connection refused");
            return listener.count_rejection(RefusedOp::Connect, RefusedCause::Malformed.as_str());
        }
    };
    let address = client.address;
    let permit = match client.permit {
        Ok(permit) => permit,
        Err(error) => {
            debug!(listener = %listener.name, %address, %error, "connection refused");
            return listener.count_rejection(RefusedOp::Connect, RefusedCause::Limit.as_str());
        }
    };
    let has_turn = tokio::select! {
        biased;
        has_turn = wait_for_turn(&stream, &permit) => has_turn,
        () = stop.cancelled() => false,
        () = sleep_until(deadline) => false,
    };
    if !has_turn {
        return;
    }
    let (socket, stream) = SocketWatch::new(stream);
    let evicted = permit.evicted();
    let mut connection = Connection {
        listener,
        address,
        permit,
        socket,
        tls: None,
        session: Mutex::default(),
        deadline: Mutex::new(Some(deadline)),
        revoked: CancellationToken::new(),
    };
    let serve = Box::pin(async move {
        let Some(tls) = &connection.listener.tls else {
            return connection.serve(stream, &stop).await;
        };
        let result = tokio::select! {
            () = stop.cancelled() => return,
            () = sleep_until(deadline) => return,
            result = Box::pin(tls.accept_with(stream, Some(&connection.permit))) => result,
        };
        match result {
            Ok((stream, client)) => {
                connection.tls = Some(client);
                connection.serve(Box::new(stream), &stop).await;
            }
            Err(error) => connection.record_tls_failure(&error),
        }
    });
    tokio::select! {
        biased;
        () = evicted => {}
        () = serve => {}
    }
}

impl Connection {
    async fn serve<S>(self, mut stream: S, stop: &CancellationToken)
    where
        S: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let this = Arc::new(self);
        let service = service_fn(|request| {
            let response = handler::handle(Arc::clone(&this), request);
            response.map(Ok::<_, Infallible>)
        });
        let result = {
            let mut http = pin!(
                http1::Builder::new()
                    .half_close(true)
                    .header_read_timeout(None)
                    .max_buf_size(MAX_HEAD_BYTES)
                    .serve_connection(TokioIo::new(&mut stream), service)
            );
            let mut closing = pin!(this.closing(stop));
            let mut is_closing = false;
            let mut timed_out = pin!(this.timed_out());
            loop {
                tokio::select! {
                    biased;
                    () = &mut timed_out => return,
                    () = &mut closing, if !is_closing => {
                        is_closing = true;
                        http.as_mut().graceful_shutdown();
                    }
                    result = &mut http => break result,
                }
            }
        };
        if let Some(error) = result.err().filter(hyper::Error::is_parse) {
            this.count_malformed(&error);
        }
        *this.session.lock() = None;
        let mut input = stream.take(LINGER.1);
        let mut output = tokio::io::sink();
        let discard = timeout(LINGER.0, tokio::io::copy(&mut input, &mut output));
        drop(stop.run_until_cancelled(discard).await);
    }

    /// Completes when the connection must accept no further request.
    async fn closing(&self, stop: &CancellationToken) {
        let certificate_rejected = async {
            match &self.tls {
                Some(client) => client.rejected().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.revoked.cancelled() => {}
            _ = certificate_rejected => self.revoked.cancel(),
        }
    }

    async fn timed_out(&self) {
        loop {
            let now = Instant::now();
            let deadline = *self.deadline.lock();
            match deadline {
                Some(deadline) if deadline <= now => return,
                _ => sleep_until(deadline.unwrap_or(now + IDLE_TIMEOUT)).await,
            }
        }
    }

    fn record_tls_failure(&self, error: &std::io::Error) {
        let listener = &self.listener;
        debug!(listener = %listener.name, address = %self.address, %error, "TLS handshake failed");
        let cause = RefusedCause::NotAuthenticated;
        listener.record_rejection(&Rejection {
            address: Some(self.address.to_string()),
            reason: Some(tls_rejection(error)),
            ..Rejection::new(&listener.name, RefusedOp::Connect, cause.as_str())
        });
    }

    fn count_malformed(&self, error: &dyn std::error::Error) {
        let listener = &self.listener;
        debug!(listener = %listener.name, address = %self.address, %error, "invalid request");
        listener.count_rejection(RefusedOp::Connect, RefusedCause::Malformed.as_str());
    }
}
