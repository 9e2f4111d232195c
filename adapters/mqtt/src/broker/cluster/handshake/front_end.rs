//! Takes a connection at a front end up to CONNECT, and then relays it to its shard.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::access::auth::{AdmitError, Permit};
use weida_bridge::cluster::Channel;
use weida_net::{CertificateRejected, TlsClient};

use super::super::relay::protocol::{Action, RelayedClient};
use super::super::relay::{FrontEnd, relay};
use crate::broker::auth::ClientAddr;
use crate::broker::io::handshake::{Handshake, evicted};
use crate::broker::io::{
    ConnectRejection, PublishHandlerFactory, ServerContext, Stream, WriteBuffer, close,
};
use crate::broker::session::DisconnectRequest;
use crate::codec::{Connect, ReasonCode};
use crate::metrics::{CloseCause, RejectionCause};

/// How much longer than the shard the front end waits for a timeout that both apply, so that the
/// shard can record the cause.
const SHARD_GRACE: Duration = Duration::from_secs(2);
/// How long the front end tries to ask a shard to close a connection.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a shutdown waits for the acknowledgements of a client's publishes. The
/// shard reads nothing from the client meanwhile, not even PINGREQ.
const MAX_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection that a shard has accepted.
struct ForwardedClient {
    stream: Stream,
    channel: Channel,
    /// The bytes that have followed CONNECT.
    input: Bytes,
    shard: usize,
    number: u64,
    permit: Permit,
    tls: Option<Box<TlsClient>>,
}

/// Relays one accepted connection until it ends. After `stop`, it has `drain` to do so.
pub(crate) async fn relay_connection<I: PublishHandlerFactory>(
    server: Arc<ServerContext<I>>,
    front_end: Arc<FrontEnd>,
    stream: Stream,
    remote: ClientAddr,
    stop: CancellationToken,
    drain: Duration,
) {
    // Boxed, because the handshake needs more memory than an idle connection should hold.
    let forwarded = Box::pin(async {
        let mut handshake = Handshake::new(&server, Instant::now());
        let address = remote.ip().filter(|_| !server.is_proxy(remote));
        let permit = server.admission.admit(address);
        let silent = permit.as_ref().map_err(|error| *error);
        let silent = silent.and_then(|_| front_end.silent.admit(address));
        let evictions = (evicted(&permit), evicted(&silent));
        handshake.relay.silent_permit = silent.ok();
        tokio::select! {
            biased;
            client = handshake.forward(&front_end, stream, remote, permit, &stop) => return client,
            () = evictions.0 => {}
            () = evictions.1 => {}
        }
        server.count_rejected_connect(RejectionCause::RateLimited);
        None
    });
    let Some(mut client) = forwarded.await else {
        return server.metrics.count_closed(CloseCause::Handshake);
    };
    let login_timeout = server.config.handshake_timeout() + SHARD_GRACE;
    let write_stall = server.mqtt().write_stall.get() + SHARD_GRACE;
    drop(server);
    let permit = &client.permit;
    let logged_in = |has_permission| {
        permit.logged_in(has_permission);
        Arc::clone(&front_end.clients)
    };
    let (stream, channel, input) = (&mut client.stream, client.channel, client.input);
    // Boxed, because a future that is moved into `select!` is stored twice.
    let relayed = Box::pin(relay(
        stream,
        channel,
        input,
        login_timeout,
        write_stall,
        logged_in,
    ));
    let closed = close_at_shard(
        &front_end,
        client.shard,
        client.number,
        client.tls.as_deref(),
        &stop,
        MAX_ACK_TIMEOUT.min(drain / 2),
    );
    tokio::select! {
        biased;
        () = relayed => {}
        () = closed => {}
        // Another client needs the slot, so do not wait for this one.
        () = permit.evicted() => return,
    }
    drop(client.permit);
    Box::pin(close(client.stream, WriteBuffer::default())).await;
}

/// Waits until the front end has a reason to close a connection, passes it to the shard, and leaves
/// time for the shard's DISCONNECT.
async fn close_at_shard(
    front_end: &FrontEnd,
    shard: usize,
    number: u64,
    tls: Option<&TlsClient>,
    stop: &CancellationToken,
    ack_timeout: Duration,
) {
    // The shard verifies the certificate too, but its gateway may be reloaded later than this one.
    let rejected = async {
        match tls {
            Some(tls) => Box::pin(tls.rejected()).await,
            None => pending().await,
        }
    };
    let request = tokio::select! {
        biased;
        () = stop.cancelled() => None,
        () = front_end.removed.cancelled() => Some(DisconnectRequest::Shutdown),
        reason = rejected => {
            info!(%reason, "closing connection: certificate rejected");
            Some(match reason {
                CertificateRejected::Expired => DisconnectRequest::Expired,
                _ => DisconnectRequest::Revoked,
            })
        }
    };
    let notify = async {
        match request {
            Some(request) => drop(
                front_end
                    .notify(shard, || Action::Close(number, request))
                    .await,
            ),
            None => front_end.announce_shutdown(shard, ack_timeout).await,
        }
    };
    if Box::pin(timeout(NOTIFY_TIMEOUT, notify)).await.is_ok() {
        let acks = request.map_or(ack_timeout, |_| Duration::ZERO);
        Box::pin(sleep(acks + SHARD_GRACE)).await;
    }
}

impl<I: PublishHandlerFactory> Handshake<'_, I> {
    /// Reads CONNECT and passes it to its shard, or rejects the connection.
    async fn forward(
        mut self,
        front_end: &FrontEnd,
        stream: Stream,
        remote: ClientAddr,
        mut permit: Result<Permit, AdmitError>,
        stop: &CancellationToken,
    ) -> Option<ForwardedClient> {
        let (stream, remote, connect, _rejection_slot) =
            self.receive(stream, remote, &mut permit, stop).await?;
        self.relay.silent_permit = None;
        let opened = match &permit {
            Ok(_) => self.open_channel(front_end, remote, &connect, stop).await,
            Err(error) => Err((*error).into()),
        };
        let rejection = match opened {
            Ok((shard, number, channel)) => {
                return Some(ForwardedClient {
                    stream,
                    channel,
                    input: Bytes::copy_from_slice(&self.read.bytes),
                    shard,
                    number,
                    permit: permit.ok()?,
                    tls: self.tls,
                });
            }
            Err(rejection) => rejection,
        };
        Box::pin(self.refuse(stream, rejection, Some(&connect))).await;
        None
    }

    /// Sends CONNECT to the owners of the client's shard until one accepts it. Returns the shard,
    /// the connection's number and the channel.
    async fn open_channel(
        &self,
        front_end: &FrontEnd,
        address: ClientAddr,
        connect: &Connect,
        stop: &CancellationToken,
    ) -> Result<(usize, u64, Channel), ConnectRejection> {
        let draining =
            ConnectRejection::new(ReasonCode::ServerUnavailable, RejectionCause::Draining);
        let no_owner = ConnectRejection::SHARD_UNAVAILABLE;
        loop {
            let connected =
                timeout_at(self.deadline, front_end.connect(connect.client_id.as_str()));
            let (shard, mut channel) = tokio::select! {
                biased;
                () = stop.cancelled() => return Err(draining),
                connected = connected => connected.map_err(|_| no_owner)?,
            };
            let number = front_end.next_number();
            let chain = self.tls.iter().flat_map(|tls| tls.chain());
            let client = RelayedClient {
                number,
                address,
                certificates: chain.map(Bytes::copy_from_slice).collect(),
                elapsed: self.started_at.elapsed(),
                is_front_end_full: front_end.client_count() >= self.server.config.max_sessions(),
            };
            // A shutdown does not interrupt this. If the shard had already accepted the client, it
            // would see a lost connection and publish the will.
            let request = front_end.request(
                &mut channel,
                Action::Connect(client),
                &self.relay.raw_connect,
            );
            match timeout_at(self.deadline + SHARD_GRACE, request).await {
                Ok(true) => return Ok((shard, number, channel)),
                Ok(false) if Instant::now() < self.deadline => {}
                Ok(false) | Err(_) => return Err(no_owner),
            }
        }
    }
}
