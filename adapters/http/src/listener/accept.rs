//! Accepts connections, and serves the requests of each.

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
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::ComponentError;
use weida_engine::adapter::refusal::RefusedClient;
use weida_engine::metrics::{self, RefusedCause};
use weida_net::accept::{
    AcceptLimits, AcceptLoop, BoundedSocket, Deadline, Entrance as _, SocketWatch,
};

use super::connection::Connection;
use super::handler;
use super::server::{ListenerState, MAX_HEAD_BYTES, max_sessions};

/// How long, and for how many bytes, input is discarded after the last response. Closing a socket
/// with unread input resets the connection, and the client may then not see that response.
const LINGER: (Duration, u64) = (Duration::from_secs(2), 64 << 20);

/// Serves connections until `shutdown`, and then lets their current requests finish.
pub(crate) async fn run(
    state: Arc<ListenerState>,
    socket: std::net::TcpListener,
    drain: Duration,
    shutdown: CancellationToken,
) -> Result<(), ComponentError> {
    let socket = TcpListener::from_std(socket)?;
    let accepted = state.scope.counter(&metrics::LISTENER_ACCEPTED);
    let stop = shutdown.child_token();
    let limits = || AcceptLimits::new(&state.admission, max_sessions(&state.settings().config));
    let serve = |(stream, peer)| {
        accepted.inc();
        run_connection(Arc::clone(&state), stream, peer, stop.clone())
    };
    let accept_loop = AcceptLoop {
        name: &state.name,
        stop: &stop,
        closing: &stop,
        drain,
    };
    accept_loop.run(socket, limits, serve).await?;
    Ok(())
}

/// Runs one connection until it closes.
async fn run_connection(
    listener: Arc<ListenerState>,
    socket: BoundedSocket,
    peer: SocketAddr,
    stop: CancellationToken,
) {
    weida_net::configure_socket(&*socket);
    let deadline = Deadline {
        at: Instant::now() + listener.settings().handshake_timeout(),
        stop: &stop,
    };
    let admitted = listener.admit(socket, peer, deadline, SocketWatch::wrap);
    let Ok(client) = admitted.await else {
        return;
    };
    let evicted = client.permit.evicted();
    let connection = Connection {
        listener: Arc::clone(&listener),
        address: client.address,
        socket: client.socket().writer().clone(),
        permit: client.permit,
        tls: client.tls,
        session: Mutex::default(),
        deadline: Mutex::new(Some(deadline.at)),
        revoked: CancellationToken::new(),
    };
    // Boxed, so that a waiting connection does not hold this memory.
    let requests = Box::pin(serve_requests(Arc::new(connection), client.stream, &stop));
    tokio::select! {
        biased;
        () = evicted => listener.refuse(RefusedCause::Limit, RefusedClient::at(client.address)),
        () = requests => {}
    }
}

async fn serve_requests(
    connection: Arc<Connection>,
    mut stream: impl AsyncRead + AsyncWrite + Send + Unpin,
    stop: &CancellationToken,
) {
    let service = service_fn(|request| {
        let response = handler::handle(Arc::clone(&connection), request);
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
        let mut closing = pin!(connection.closing(stop));
        let mut is_closing = false;
        let mut timed_out = pin!(connection.timed_out());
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
        let client = RefusedClient {
            error: Some(&error),
            ..RefusedClient::at(connection.address)
        };
        connection.listener.refuse(RefusedCause::Malformed, client);
    }
    *connection.session.lock() = None;
    let mut input = stream.take(LINGER.1);
    let mut output = tokio::io::sink();
    let discard = timeout(LINGER.0, tokio::io::copy(&mut input, &mut output));
    drop(stop.run_until_cancelled(discard).await);
}
