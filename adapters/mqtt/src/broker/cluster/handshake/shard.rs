//! Serves the channels that front ends open to a shard.

use std::future::pending;
use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span, field};
use weida_bridge::access::auth::LoginError;
use weida_bridge::cluster::Channel;

use super::super::relay::ShardEnd;
use super::super::relay::protocol::{ACCEPTED, Action, PERMITTED, Request, UNPERMITTED};
use crate::broker::io::handshake::{Handshake, ServedClient, evicted};
use crate::broker::io::{ConnectRejection, PublishHandlerFactory, ServerContext, Stream};
use crate::metrics::{CloseCause, RejectionCause};

/// Serves one channel until it ends. The handshake logs in `span`.
pub(crate) async fn serve_channel<I: PublishHandlerFactory>(
    server: Arc<ServerContext<I>>,
    shard: Arc<ShardEnd>,
    mut channel: Channel,
    stop: CancellationToken,
    span: Span,
) {
    let handshake = async {
        let mut handshake = Handshake::new(&server, Instant::now());
        let request = timeout_at(handshake.deadline, Request::read(&mut channel));
        let request = stop.run_until_cancelled(request).await?.ok()?.ok()?;
        let connections = shard.connections(request.front_end, &stop);
        let client = match request.action {
            Action::Connect(client) => client,
            Action::Close(number, request) => {
                connections.close(number, request);
                return hold_open(channel, &stop).await.and(None);
            }
            Action::Shutdown { ack_timeout } => {
                connections.shut_down(ack_timeout);
                return hold_open(channel, &stop).await.and(None);
            }
        };
        let (stop, remote) = (connections.stop.clone(), client.address);
        let connection = connections.insert(client.number);
        send(&mut channel, ACCEPTED).await.ok()?;
        Span::current().record("addr", field::display(remote));
        let started_at = handshake.started_at.checked_sub(client.elapsed);
        handshake.started_at = started_at.unwrap_or(handshake.started_at);
        handshake.relay.client = Some(client);
        let limits = shard.admission_limits(&server.limits);
        server.admission.set_limits(&limits);
        let permit = server.admission.admit(remote.ip());
        let eviction = evicted(&permit);
        let admitted = tokio::select! {
            biased;
            admitted = handshake.run(Stream::Relayed(channel), remote, permit, &stop) => admitted,
            () = eviction => {
                server.count_rejected_connect(RejectionCause::RateLimited);
                None
            }
        };
        if admitted.is_none() {
            server.metrics.count_closed(CloseCause::Handshake);
        }
        Some((
            ServedClient::new(Arc::clone(&server), admitted?, stop),
            connection,
        ))
    };
    // Boxed, because the handshake needs more memory than an idle client should hold.
    let Some((mut client, mut connection)) = Box::pin(handshake.instrument(span)).await else {
        return;
    };
    let handle = Arc::downgrade(client.handle());
    let close = async {
        connection.close_on_request(&handle).await;
        pending().await
    };
    let ended = tokio::select! {
        biased;
        () = close => return,
        ended = client.serve() => ended,
    };
    client.close(ended).await;
}

async fn send(channel: &mut Channel, status: u8) -> io::Result<()> {
    channel.write_u8(status).await?;
    channel.flush().await
}

/// Accepts a request, and waits until the front end closes its channel or the shard stops.
async fn hold_open(mut channel: Channel, stop: &CancellationToken) -> Option<()> {
    send(&mut channel, ACCEPTED).await.ok()?;
    stop.run_until_cancelled(channel.read_u8()).await.map(drop)
}

/// Tells the front end of a relayed connection that the client has logged in.
pub(crate) async fn announce_login(stream: &mut Stream, has_permission: bool) -> io::Result<()> {
    let Stream::Relayed(channel) = stream else {
        return Ok(());
    };
    let status = match has_permission {
        true => PERMITTED,
        false => UNPERMITTED,
    };
    send(channel, status).await
}

impl<I: PublishHandlerFactory> Handshake<'_, I> {
    /// Verifies the certificates of a relayed client against this gateway's CAs and revocation
    /// lists, which then apply for as long as the client is connected.
    pub(crate) fn verify_relayed_certificates(&mut self) -> Result<(), ConnectRejection> {
        if let (Some(client), Some(tls)) = (&self.relay.client, &self.server.tls) {
            let denied = LoginError::Denied("the shard's gateway rejects the client certificate");
            let verified = tls.relayed_client(&client.certificates);
            self.tls = Some(Box::new(verified.map_err(|_| denied)?));
        }
        Ok(())
    }
}
