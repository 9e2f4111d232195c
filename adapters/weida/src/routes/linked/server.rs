//! Accepts the link streams at one listener of a hub.
//!
//! A site is not trusted. Each stream is checked against the ACL before its path is looked up, and
//! again after every reload.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::{ErrorCode, Fingerprint, IncomingRequest, RawConnection, Replier, codes};
use weida_broker::transfer::SenderKey;
use weida_broker::{LocalConsumer, QueueKind};
use weida_engine::BoxFuture;
use weida_engine::metrics::RefusedCause;

use super::consumer;
use super::services::{Service, Services};
use super::target::{QueueTarget, RouteTarget};
use crate::errors::{NOT_AUTHORIZED, PATH_NOT_SERVED};
use crate::link::frame::{Frame, Purpose, RefusalCode};
use crate::link::receiver::{Confirm, LinkReceiver, ReceiverEvent};
use crate::link::shares::{CountedStream, PeerShare, PeerStreams};
use crate::link::stream::{LinkStream, StreamEnd};
use crate::listener::Listener;
use crate::listener::acl::{ListenerAcl, ListenerPeer, Principal};
use crate::mqtt_filter;
use crate::routes::queue::ServedQueue;
use crate::routes::resync::next_request;
use crate::runtime::RuntimeContext;
use crate::sites::Sites;

/// The most connections of one key. A site needs a second one while it changes its line.
const MAX_CONNECTIONS: usize = 4;

/// How long a stream may take to deliver its first frame.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection may stay silent after another process has connected with its key.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The server of one listener.
pub(crate) struct LinkServer {
    acl: ListenerAcl,
    services: watch::Receiver<Services>,
    sites: Arc<Sites>,
    stop_sources: CancellationToken,
    stop_sinks: CancellationToken,
    peers: Mutex<HashMap<SenderKey, Peer>>,
}

#[derive(Default)]
struct Peer {
    streams: PeerStreams,
    /// Oldest first.
    connections: Vec<RawConnection>,
}

impl Peer {
    /// Counts a stream on `connection`. The oldest connection makes room for a new one, because a
    /// site's dead connections stay until they time out.
    fn add(&mut self, connection: RawConnection) -> Option<CountedStream> {
        if self
            .connections
            .iter()
            .all(|other| other.id() != connection.id())
        {
            self.connections.push(connection);
        }
        self.connections.retain(|other| !other.is_closed());
        if self.connections.len() > MAX_CONNECTIONS {
            self.connections
                .remove(0)
                .close(codes::SHUTDOWN, "replaced");
        }
        self.streams.accept()
    }
}

/// The peer, path and purpose of a stream, for ACL checks.
struct Grant<'a> {
    server: &'a LinkServer,
    services: watch::Receiver<Services>,
    principal: Principal,
    address: Option<SocketAddr>,
    key: Option<Fingerprint>,
    /// The path as the site has written it, and with its name in place of `{peer}`.
    requested_path: String,
    path: String,
    purpose: Purpose,
}

impl LinkServer {
    /// Returns the task that serves `listener`, unless it already has one.
    pub(crate) fn start(
        listener: &Listener,
        services: watch::Receiver<Services>,
        sites: Arc<Sites>,
        context: &RuntimeContext,
    ) -> Option<BoxFuture<'static, ()>> {
        let (replier, stop_sources) = listener.bind_links()?;
        let server = Arc::new(Self {
            acl: listener.acl().clone(),
            services,
            sites,
            stop_sources,
            stop_sinks: context.stop_sinks.clone(),
            peers: Mutex::default(),
        });
        Some(Box::pin(server.run(replier)))
    }

    async fn run(self: Arc<Self>, replier: Replier) {
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                Some(ended) = streams.join_next() => match ended {
                    Ok(peer) => self.forget_if_unused(peer),
                    Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                    Err(_) => {}
                },
                () = self.stop_sources.cancelled(), if streams.is_empty() => return,
                Ok(mut request) = replier.accept() => {
                    let connection = RawConnection::of(request.body());
                    if !connection.has_capability() {
                        request.refuse(ErrorCode::UnknownEndpoint).await;
                        continue;
                    }
                    let peer = SenderKey::new(request.meta().peer, request.connection());
                    let counted = self.peers.lock().entry(peer).or_default().add(connection);
                    if let Some(counted) = counted {
                        let server = Arc::clone(&self);
                        streams.spawn(async move {
                            server.serve(request, peer, counted).await;
                            peer
                        });
                    }
                }
            }
        }
    }

    fn forget_if_unused(&self, peer: SenderKey) {
        let mut peers = self.peers.lock();
        if peers.get(&peer).is_some_and(|peer| peer.streams.is_empty()) {
            peers.remove(&peer);
        }
    }

    fn grant(&self, stream: &LinkStream, path: String, purpose: Purpose) -> Grant<'_> {
        let key = stream.connection().peer().and_then(|peer| peer.key());
        Grant {
            server: self,
            services: self.services.clone(),
            principal: Principal::of(stream.connection().peer().as_ref()),
            address: stream.remote_address(),
            key,
            path: self.sites.resolve(&path, key),
            requested_path: path,
            purpose,
        }
    }

    async fn serve(&self, request: IncomingRequest, peer: SenderKey, counted: CountedStream) {
        let opening = async {
            let mut stream = LinkStream::serve(request).await?;
            let frame = stream.next_frame().await?;
            Ok::<_, StreamEnd>((stream, frame))
        };
        let opened = self
            .stop_sinks
            .run_until_cancelled(timeout(OPEN_TIMEOUT, opening))
            .await;
        let (mut stream, path, purpose) = match opened {
            Some(Ok(Ok((stream, Frame::Open { path, purpose })))) => (stream, path, purpose),
            Some(Ok(Ok((stream, Frame::Probe { path, purpose })))) => {
                return self
                    .grant(&stream, path, purpose)
                    .answer_probe(stream)
                    .await;
            }
            _ => return,
        };
        if self.stop_sources.is_cancelled() {
            return stream.close(codes::SHUTDOWN).await;
        }
        if let Purpose::Control {
            instance,
            keep_alive,
        } = purpose
        {
            let successor = self.sites.connect(
                stream.connection(),
                stream.remote_address(),
                instance,
                Duration::from_millis(keep_alive),
            );
            return self.control(stream, &successor).await;
        }
        let mut grant = self.grant(&stream, path, purpose);
        let granted = grant
            .service()
            .and_then(|service| Ok((service, self.share(peer, &grant.path, counted)?)));
        match granted {
            Ok((service, share)) => {
                stream.permit();
                Box::pin(grant.serve(stream, service, share)).await;
            }
            Err(code) => grant.refuse(stream, code).await,
        }
    }

    fn share(
        &self,
        peer: SenderKey,
        path: &str,
        stream: CountedStream,
    ) -> Result<PeerShare, RefusalCode> {
        let mut peers = self.peers.lock();
        let streams = &mut peers.entry(peer).or_default().streams;
        streams.open(stream, path).ok_or(codes::LIMIT_EXCEEDED)
    }

    async fn control(&self, mut stream: LinkStream, successor: &Notify) {
        let connection = stream.connection().clone();
        let mut services = self.services.clone();
        services.mark_unchanged();
        self.sites.set_backlog(&connection, 0);
        let mut probe = pin!(Fuse::terminated());
        stream.accept();
        loop {
            tokio::select! {
                () = self.stop_sinks.cancelled() => return,
                frame = stream.next_frame() => match frame {
                    Ok(Frame::Backlog(messages)) => self.sites.set_backlog(&connection, messages),
                    Ok(Frame::Health(health)) => self.sites.set_health(&connection, health),
                    Ok(_) | Err(_) => return,
                },
                () = successor.notified(), if probe.is_terminated() => {
                    // A killed site has left unread messages here, which must not arrive after its
                    // newer ones. A running one acknowledges any frame.
                    stream.send(&Frame::Reloaded);
                    probe.set(close_if_silent(&connection).fuse());
                }
                () = &mut probe => {
                    if !connection.is_closed() {
                        self.sites.record_duplicate(&connection);
                    }
                }
                Ok(()) = services.changed() => {
                    if self.acl.has_permission(connection.peer().as_ref()) {
                        stream.send(&Frame::Reloaded);
                    }
                }
            }
        }
    }
}

impl Grant<'_> {
    /// Returns what the peer may use at the path, or the code with which to close its stream.
    fn service(&mut self) -> Result<Service, RefusalCode> {
        let services = self.services.borrow_and_update();
        if self.server.stop_sinks.is_cancelled() {
            return Err(codes::SHUTDOWN);
        }
        let path = self.server.sites.resolve(&self.requested_path, self.key);
        if !self.server.acl.may_open(
            self.purpose.operation(),
            self.principal,
            self.address,
            &path,
        ) {
            return Err(NOT_AUTHORIZED);
        }
        // The site was renamed.
        if path != self.path {
            return Err(codes::RESTARTING);
        }
        services
            .get(&self.path, &self.purpose)
            .cloned()
            .ok_or(codes::UNKNOWN_ENDPOINT)
    }

    fn peer(&self) -> ListenerPeer {
        self.server.acl.peer(self.principal, self.address)
    }

    /// Closes a stream that was not accepted. The ACL has already recorded its own denials.
    async fn refuse(&self, stream: LinkStream, code: RefusalCode) {
        let refusal = match code {
            codes::UNKNOWN_ENDPOINT | codes::UNSUPPORTED => {
                Some((RefusedCause::BadName, Some(PATH_NOT_SERVED)))
            }
            codes::LIMIT_EXCEEDED => Some((RefusedCause::Limit, None)),
            _ => None,
        };
        if let Some((cause, reason)) = refusal {
            let op = self.purpose.operation();
            self.peer().record_refusal(op, cause, &self.path, reason);
        }
        stream.close(code).await;
    }

    /// Tells the site whether it could open this stream. No route, queue or site notices that.
    async fn answer_probe(&mut self, mut stream: LinkStream) {
        let key = self.server.sites.site_of(stream.connection());
        let verdict = match self.purpose {
            // This needs no permission, so the answer would reveal which paths exist.
            Purpose::Control { .. } => Err(codes::UNSUPPORTED),
            _ => self
                .service()
                .and_then(|service| service.check(&self.purpose, key)),
        };
        if verdict.is_ok() {
            stream.accept();
        }
        stream.close(verdict.err().unwrap_or(codes::SHUTDOWN)).await;
    }

    /// Waits for a reload or for `stop`. This method is cancel safe.
    async fn next_service(&mut self, stop: &CancellationToken) -> Result<Service, RefusalCode> {
        match stop.run_until_cancelled(self.services.changed()).await {
            Some(Ok(())) => self.service(),
            Some(Err(_)) | None => Err(codes::SHUTDOWN),
        }
    }

    /// Waits until a stream that sends from `service` has to end, and returns the reason.
    async fn revoked(&mut self, service: &Service) -> RefusalCode {
        loop {
            match self.next_service(&self.server.stop_sinks).await {
                Ok(next) if service.is_continued_by(&next) => {}
                Ok(_) => return codes::RESTARTING,
                Err(code) => return code,
            }
        }
    }

    fn max_message_bytes(&self) -> usize {
        let services = self.services.borrow();
        services
            .max_message_bytes
            .get(self.server.acl.listener())
            .copied()
            .unwrap_or(usize::MAX)
    }

    async fn serve(&mut self, stream: LinkStream, service: Service, share: PeerShare) {
        if let Some(route) = service.route(&self.purpose) {
            if route.predecessor().is_some() {
                return self.refuse(stream, codes::RESTARTING).await;
            }
            let target = RouteTarget::new(Arc::clone(route));
            // A queue must not be kept running by a stream that only feeds its route.
            drop(service);
            return self.feed_route(stream, target, share).await;
        }
        // Replaced hardware that reconnects must not take the site's commands and requests back.
        let is_superseded = self
            .key
            .is_some_and(|key| self.server.sites.is_superseded(key));
        match (&service, self.purpose.clone()) {
            (Service::Queue(queue), Purpose::Push { .. } | Purpose::Request)
                if queue.lease.queue.kind() == QueueKind::Shared =>
            {
                self.feed_queue(stream, queue.clone(), share).await
            }
            (
                Service::Queue(queue),
                Purpose::Consume {
                    name,
                    filter,
                    prefetch,
                    is_standby,
                },
            ) => {
                let peer = stream.connection().peer();
                mqtt_filter::warn_if_suspect(&self.path, peer.as_ref(), &filter);
                let mut consumer = LocalConsumer::default();
                // Both keys of a site are the same consumer.
                consumer.peer = self.server.sites.site_of(stream.connection());
                consumer.peer_name = self.key.and_then(|key| self.server.sites.peer_name(key));
                consumer.subscription = (!name.is_empty()).then_some(name);
                consumer.filter = filter;
                consumer.prefetch = prefetch;
                consumer.is_standby = is_standby || is_superseded;
                consumer::serve(stream, queue, consumer, self.revoked(&service)).await;
            }
            (
                Service::Publisher {
                    subscribers,
                    compress,
                    ..
                },
                Purpose::Subscribe { id },
            ) => {
                let path = self.path.clone();
                subscribers
                    .serve(stream, &path, id, *compress, self.revoked(&service))
                    .await
            }
            (Service::Requests(responders, key), Purpose::Reply) => {
                if key.is_some() && *key != self.server.sites.site_of(stream.connection()) {
                    return stream.close(NOT_AUTHORIZED).await;
                }
                let path = self.path.clone();
                responders
                    .serve(stream, &path, is_superseded, self.revoked(&service))
                    .await;
            }
            _ => self.refuse(stream, codes::UNSUPPORTED).await,
        }
    }

    async fn feed_route(
        &mut self,
        mut stream: LinkStream,
        mut target: RouteTarget,
        share: PeerShare,
    ) {
        let confirm = match self.purpose {
            Purpose::Request => Confirm::Reply,
            Purpose::Push { on_receipt: true } => Confirm::Receipt,
            _ => Confirm::Outcome,
        };
        stream.accept();
        let mut receiver = LinkReceiver::new(stream, confirm, share);
        target.sender = Some(self.peer());
        let server = self.server;
        let mut resync = None;
        loop {
            target.max_bytes = self.max_message_bytes();
            tokio::select! {
                biased;
                next = self.next_service(&server.stop_sources), if receiver.is_reading() => {
                    match next.map(|service| service.route(&self.purpose).cloned()) {
                        Ok(Some(route)) if route.has_engine_of(&target.route) => {
                            target.update(route);
                        }
                        Ok(_) => receiver.stop(codes::RESTARTING),
                        Err(code) => receiver.stop(code),
                    }
                }
                count = next_request(&mut resync) => {
                    receiver.stream.send(&Frame::Resync(target.route.stats().token(count)));
                }
                event = receiver.next(&mut target) => match event {
                    Ok(ReceiverEvent::HasState) => {
                        resync.get_or_insert_with(|| target.source.resync_requests());
                    }
                    Ok(ReceiverEvent::Retire | ReceiverEvent::Suspended) => {}
                    Ok(ReceiverEvent::Stopped(code)) => return receiver.stream.close(code).await,
                    Err(_) => return,
                },
            }
        }
    }

    async fn feed_queue(&mut self, mut stream: LinkStream, queue: ServedQueue, share: PeerShare) {
        let confirm = if self.purpose == Purpose::Request {
            Confirm::Reply
        } else {
            Confirm::Outcome
        };
        stream.accept();
        let mut receiver = LinkReceiver::new(stream, confirm, share);
        let mut target = QueueTarget::new(queue, self.max_message_bytes(), self.peer());
        let server = self.server;
        loop {
            target.is_closing = !receiver.is_reading();
            tokio::select! {
                biased;
                // The site opens its next stream under the new configuration.
                next = self.next_service(&server.stop_sources), if receiver.is_reading() => {
                    receiver.stop(next.err().unwrap_or(codes::RESTARTING));
                }
                event = receiver.next(&mut target) => match event {
                    Ok(ReceiverEvent::Stopped(code)) => return receiver.stream.close(code).await,
                    Ok(_) => {}
                    Err(_) => return,
                },
            }
        }
    }
}

async fn close_if_silent(connection: &RawConnection) {
    let Some(before) = connection.stats() else {
        return;
    };
    sleep(PROBE_TIMEOUT + 3 * before.path.rtt).await;
    if connection
        .stats()
        .is_some_and(|after| after.rx.datagrams == before.rx.datagrams)
    {
        connection.close(codes::SHUTDOWN, "replaced");
    }
}
