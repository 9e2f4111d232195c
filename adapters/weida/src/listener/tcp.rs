//! Serves the sites whose network blocks UDP, at the TCP port with the listener's number.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida::Binding;
use weida_engine::access::auth::DEFAULT_MAX_SESSIONS;
use weida_net::accept::{AcceptLimits, AcceptLoop, BoundedSocket, Deadline, Entrance as _};

use super::access::ListenerAccess;

/// How long a new stream may take to complete its QUIC handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a stream stays open after its connection, for the packet that closes it.
const LINGER: Duration = Duration::from_secs(1);

const BIND_RETRY: Duration = Duration::from_secs(10);

/// The TCP port of one listener.
pub(super) struct TcpFallback {
    pub(super) name: Arc<str>,
    pub(super) address: SocketAddr,
    pub(super) binding: Arc<Binding>,
    pub(super) access: Arc<ListenerAccess>,
    pub(super) stop: CancellationToken,
}

impl TcpFallback {
    /// Runs until `stop` is cancelled.
    pub(super) async fn run(self) {
        if let Some(socket) = self.stop.run_until_cancelled(self.bind()).await {
            let accept = AcceptLoop {
                name: &self.name,
                stop: &self.stop,
                closing: &self.stop,
                drain: 2 * LINGER,
            };
            let limits = || AcceptLimits::new(self.access.admission(), DEFAULT_MAX_SESSIONS);
            if let Err(error) = accept
                .run(socket, limits, |(stream, address)| {
                    self.serve(stream, address)
                })
                .await
            {
                self.warn(&error);
            }
        }
        self.binding.close().await;
    }

    async fn bind(&self) -> TcpListener {
        let mut result = listen(self.address).inspect_err(|error| self.warn(error));
        loop {
            if let Ok(socket) = result {
                return socket;
            }
            sleep(BIND_RETRY).await;
            result = listen(self.address);
        }
    }

    fn warn(&self, error: &io::Error) {
        warn!(code = "WEI011", listener = %self.name, addr = %self.address, err = %error,
            "cannot serve TCP; sites can connect only over UDP");
    }

    fn serve(
        &self,
        stream: BoundedSocket,
        mut address: SocketAddr,
    ) -> impl Future<Output = ()> + use<> {
        address.set_ip(address.ip().to_canonical());
        let access = Arc::clone(&self.access);
        let binding = Arc::clone(&self.binding);
        let ended = self.stop.child_token();
        async move {
            let deadline = Deadline {
                at: Instant::now() + HANDSHAKE_TIMEOUT,
                stop: &ended,
            };
            let wrap = |socket: BoundedSocket| {
                weida_net::configure_socket(&*socket);
                weida_net::Socket::from(socket).without_reset()
            };
            let Ok(client) = access.admit(stream, address, deadline, wrap).await else {
                return;
            };
            let evicted = client.permit.evicted();
            access
                .open_tunnel(address, client.permit, ended.clone())
                .await;
            let lifetime = async {
                if timeout_at(deadline.at, ended.cancelled()).await.is_err()
                    && access.forget_tunnel(address)
                {
                    return;
                }
                ended.cancelled().await;
                sleep(LINGER).await;
            };
            tokio::select! {
                _ = binding.serve_tunnel(client.stream, address) => {}
                () = lifetime => {}
                () = evicted => {}
            }
            access.forget_tunnel(address);
            ended.cancel();
        }
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    let socket = socket.into();
    weida_net::extend_backlog(&socket)?;
    TcpListener::from_std(socket)
}
