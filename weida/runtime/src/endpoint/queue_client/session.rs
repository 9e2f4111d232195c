//! A queue consumer's subscription on one connection.
//!
//! A queue keeps no subscription and no credit across connections. So on each connection the
//! consumer registers its durable name, if it has one, subscribes, and counts credit from zero.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_core::{Error, Filter, Result};
use weida_protocol::{CreditHeader, FrameKind, SubscriptionHeader};

use super::message::Acker;
use super::{ConsumerOptions, SUBSCRIPTION_CONTENT_TYPE};
use crate::connection::{Connection, ConnectionId, EncodedHead, StartError, whole_transfer};
use crate::cursor::RequestedReport;
use crate::dispatch::{EndpointHandler, PathRegistration, ServedConnection};
use crate::queue::EndpointQueue;
use crate::slot::{ConnectionHook, InstallFuture};
use crate::stream::send_request;
use crate::transfer::{IncomingTransfer, TransferMeta};

/// Interval at which unchanged credit is sent again. A peer ignores credit for a path without a
/// queue, so this starts the deliveries of a queue that is created later.
const RESTATE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of the reply to a registration, which is a path.
const MAX_PATH_BYTES: usize = 512;

/// The cumulative number of messages that the queue may deliver on one connection.
pub(super) struct Credit {
    limit: AtomicU64,
    raised: Notify,
}

impl Credit {
    /// Allows one more message.
    pub(super) fn add(&self) {
        self.limit.fetch_add(1, Ordering::Relaxed);
        self.raised.notify_one();
    }
}

/// The state that a consumer shares with its sessions.
pub(super) struct Sessions {
    pub(super) options: ConsumerOptions,
    pub(super) inbox: Arc<EndpointQueue<IncomingTransfer>>,
    pub(super) tasks: TaskTracker,
    /// Cancelled when the consumer is dropped.
    pub(super) dropped: CancellationToken,
    has_connected: AtomicBool,
    active: Mutex<Vec<ActiveSession>>,
}

struct ActiveSession {
    connection: ConnectionId,
    registration: Arc<PathRegistration>,
    credit: Arc<Credit>,
    stop: CancellationToken,
}

impl Sessions {
    pub(super) fn new(options: ConsumerOptions, inbox_capacity: usize) -> Self {
        Self {
            options,
            inbox: Arc::new(EndpointQueue::new(inbox_capacity)),
            tasks: TaskTracker::new(),
            dropped: CancellationToken::new(),
            has_connected: AtomicBool::new(false),
            active: Mutex::default(),
        }
    }

    pub(super) fn acker(&self, transfer: &IncomingTransfer) -> Acker {
        let active = self.active.lock();
        let mut sessions = active.iter();
        let session = sessions.find(|session| session.connection == transfer.connection());
        Acker::new(transfer, session.map(|session| Arc::clone(&session.credit)))
    }

    /// Registers the durable subscription `name` at `path`, and returns the path of its queue.
    async fn register(&self, connection: &Connection, path: &str, name: &str) -> Result<String> {
        let meta = TransferMeta::default()
            .with_content_type(SUBSCRIPTION_CONTENT_TYPE)
            .with_topic(&self.options.filter);
        let head = meta.frame(path, &RequestedReport::None)?;
        let request = async {
            let chunks = whole_transfer(head.as_bytes(), name.as_bytes());
            let reply = match send_request(connection, chunks).await {
                Ok(sent) => sent.reply().await?,
                Err(StartError::ConnectionLost) => return Err(connection.loss_error()),
                Err(StartError::Failed(error)) => return Err(error),
            };
            let path = String::from_utf8(reply.collect(MAX_PATH_BYTES).await?).ok();
            path.filter(|path| weida_core::validate_endpoint_path(path).is_ok())
                .ok_or(Error::Unsupported)
        };
        let limit = connection.limits().header_timeout();
        match connection.exec().timeout(limit, request).await {
            None => Err(Error::Transport("the registration got no reply".into())),
            // A reconnect gives up on most errors, but a restarting peer may accept the name later.
            Some(Err(error)) if self.has_connected.load(Ordering::Relaxed) => Err(
                Error::Transport(format!("failed to register the subscription: {error}")),
            ),
            Some(result) => result,
        }
    }
}

impl ConnectionHook for Sessions {
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a> {
        Box::pin(async move {
            let filter = self.options.filter.parse::<Filter>()?;
            connection.enable_reverse_streams().await?;
            let path = match &self.options.durable_name {
                Some(name) => self.register(connection, path, name).await?,
                None => path.to_owned(),
            };
            let handler = EndpointHandler::Puller(Arc::clone(&self.inbox));
            let table = connection.table();
            let session = Session {
                registration: Arc::new(table.register_when_free(&path, &handler).await?),
                connection: Connection::clone(connection),
                filter,
                credit: Arc::new(Credit {
                    limit: AtomicU64::new(self.options.prefetch.max(1).into()),
                    raised: Notify::new(),
                }),
                stop: self.dropped.child_token(),
                dropped: self.dropped.clone(),
                inbox: Arc::clone(&self.inbox),
            };
            self.active.lock().push(ActiveSession {
                connection: connection.id(),
                registration: Arc::clone(&session.registration),
                credit: Arc::clone(&session.credit),
                stop: session.stop.clone(),
            });
            self.has_connected.store(true, Ordering::Relaxed);
            let task = self.tasks.track_future(session.run());
            connection.shared().tasks.spawn(task);
            Ok(())
        })
    }

    fn uninstall(&self, connection: &Connection, _path: &str, _live: bool) {
        let mut active = self.active.lock();
        for session in active.extract_if(.., |session| session.connection == connection.id()) {
            // The next consumer at this path waits until the task has unsubscribed.
            session.registration.mark_closing();
            session.stop.cancel();
        }
    }

    fn sends_filters(&self) -> bool {
        // A queue closes a stalled consumer with LIMIT_EXCEEDED, and expects it to reconnect.
        false
    }
}

/// The task that sends the frames of one subscription.
struct Session {
    connection: Connection,
    registration: Arc<PathRegistration>,
    filter: Filter,
    credit: Arc<Credit>,
    stop: CancellationToken,
    dropped: CancellationToken,
    inbox: Arc<EndpointQueue<IncomingTransfer>>,
}

impl Session {
    async fn run(self) {
        let subscription = async {
            self.send_and_wait(FrameKind::Subscribe).await?;
            let granted = self.stop.run_until_cancelled(self.grant_credit()).await;
            granted.unwrap_or(Ok(()))?;
            self.send_and_wait(FrameKind::Unsubscribe).await
        };
        tokio::select! {
            biased;
            _ = self.connection.closed() => {}
            result = subscription => if let Err(error) = result {
                tracing::debug!(%error, "queue subscription ended");
            },
        }
        // The connection may stay open for other endpoints, so the queue would wait for these.
        // The closed inbox refuses later deliveries, which also returns them.
        if self.dropped.is_cancelled() {
            for transfer in self.inbox.close() {
                Acker::new(&transfer, None).release();
            }
        }
    }

    /// Sends a SUBSCRIBE or UNSUBSCRIBE, and waits until no later frame can overtake it.
    async fn send_and_wait(&self, kind: FrameKind) -> Result<()> {
        let header = SubscriptionHeader::new(self.registration.path(), &self.filter);
        let frame = EncodedHead::encode(kind, &header)?;
        let stream = self.connection.send_frame(frame).await?;
        // A rejected or lost frame needs no further wait.
        let _: Result<(), _> = stream.received_by_peer().await;
        Ok(())
    }

    /// Sends the limit whenever it has risen. The highest limit wins, so the order is irrelevant.
    async fn grant_credit(&self) -> Result<()> {
        loop {
            let limit = self.credit.limit.load(Ordering::Relaxed);
            let header = CreditHeader::new(self.registration.path(), &self.filter, limit);
            let frame = EncodedHead::encode(FrameKind::Credit, &header)?;
            drop(self.connection.send_frame(frame).await?);
            let raised = self.credit.raised.notified();
            let _: Option<()> = (self.connection.exec().timeout(RESTATE_INTERVAL, raised)).await;
            // Let the application finish its batch, so that one frame covers all of it.
            tokio::task::yield_now().await;
        }
    }
}
