//! A queue consumer's subscription on one connection.
//!
//! A queue keeps no subscription and no credit across connections. So on each connection the
//! consumer registers its durable name, if it has one, subscribes, and counts credit from zero.
//!
//! The dialer calls [`Sessions`] for each connection, which spawns a [`Session`] task:
//!
//! ```text
//! SUBSCRIBE ──▶ CREDIT, repeated ──`stop`──▶ UNSUBSCRIBE ──if `dropped`──▶ return unread messages
//! ```
//!
//! Deliveries bypass the task: the connection puts them into the consumer's inbox. Connections are
//! pooled, so one can outlive a consumer and then serve its successor at the same path.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_core::{Error, Filter, Result, codes};
use weida_protocol::{CreditHeader, FrameKind, SubscriptionHeader};

use super::instance::Instance;
use super::{ConsumerOptions, DELETE_SUBSCRIPTION_CONTENT_TYPE, SUBSCRIPTION_CONTENT_TYPE};
use crate::connection::{Connection, EncodedHead, StartError, whole_transfer};
use crate::cursor::RequestedReport;
use crate::dispatch::{CreditGrant, EndpointHandler, PathRegistration, ServedConnection};
use crate::extension_keys::SUBSCRIPTION_TAG;
use crate::identity::IdentitySource;
use crate::queue::EndpointQueue;
use crate::slot::{ConnectionHook, InstallFuture};
use crate::stream::send_request;
use crate::transfer::{AckListener, Acker, IncomingTransfer, TransferMeta};

/// Interval at which unchanged credit is sent again. A peer ignores credit for a path without a
/// queue, so this starts the deliveries of a queue that is created later.
const RESTATE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of the reply to a registration, which is a path.
const MAX_PATH_BYTES: usize = 512;

/// The cumulative number of messages that the queue may deliver on one connection.
struct Credit {
    /// The prefetch count plus the number of deliveries that have been reported.
    limit: AtomicU64,
    raised: Notify,
    blocked_reports: TaskTracker,
    /// Stays reserved while the program holds a message, so that no other worker replaces it.
    instance: Arc<Instance>,
}

impl Credit {
    fn new(prefetch: u32, instance: Arc<Instance>) -> Self {
        Self {
            limit: AtomicU64::new(prefetch.max(1).into()),
            raised: Notify::new(),
            blocked_reports: TaskTracker::new(),
            instance,
        }
    }
}

impl AckListener for Credit {
    fn blocked_reports(&self) -> &TaskTracker {
        &self.blocked_reports
    }

    /// Allows one more message.
    fn on_reported(&self) {
        self.limit.fetch_add(1, Ordering::Relaxed);
        self.raised.notify_one();
    }
}

static NEXT_TAG: AtomicU64 = AtomicU64::new(0);

/// The state that a consumer shares with its sessions.
pub(super) struct Sessions {
    pub(super) options: ConsumerOptions,
    pub(super) inbox: Arc<EndpointQueue<IncomingTransfer>>,
    pub(super) tasks: TaskTracker,
    /// Cancelled when the consumer is dropped.
    pub(super) dropped: CancellationToken,
    /// Tells this consumer's deliveries from those of an earlier one on the same connection.
    tag: u64,
    /// Whether a session has ever started.
    has_connected: AtomicBool,
    /// Whether the queue has closed the connection for another consumer, and has delivered nothing
    /// since. Replacing that one in turn would never end.
    is_standby: AtomicBool,
    identity: Option<IdentitySource>,
    instance: OnceLock<Arc<Instance>>,
    active: Mutex<Vec<ActiveSession>>,
}

/// The consumer's handle to a [`Session`], from `install` until `uninstall`.
struct ActiveSession {
    connection: Connection,
    /// The path that was dialed. A durable subscription is deleted there, not at its queue's path.
    dialed: String,
    registration: Arc<PathRegistration>,
    credit: Arc<Credit>,
    stop: CancellationToken,
}

impl Sessions {
    pub(super) fn new(
        options: ConsumerOptions,
        identity: Option<IdentitySource>,
        inbox_capacity: usize,
    ) -> Self {
        Self {
            options,
            inbox: Arc::new(EndpointQueue::new(inbox_capacity)),
            tasks: TaskTracker::new(),
            dropped: CancellationToken::new(),
            tag: NEXT_TAG.fetch_add(1, Ordering::Relaxed),
            has_connected: AtomicBool::new(false),
            is_standby: AtomicBool::new(false),
            identity,
            instance: OnceLock::new(),
            active: Mutex::default(),
        }
    }

    /// Returns whether the queue sent `transfer` to a consumer that has been dropped since.
    pub(super) fn is_for_predecessor(&self, transfer: &IncomingTransfer) -> bool {
        let tag = transfer.meta().extension(SUBSCRIPTION_TAG);
        tag.is_some_and(|tag| tag.as_uint() != Some(self.tag))
    }

    /// Returns an acker that raises the credit of the session that received `transfer`.
    pub(super) fn acker(&self, transfer: &IncomingTransfer) -> Acker {
        let active = self.active.lock();
        let session = active
            .iter()
            .find(|session| session.connection.id() == transfer.connection());
        let Some(session) = session else {
            // The session ended while the message was in the inbox, and its credit with it.
            return Acker::new(transfer, None);
        };
        // A delivery shows that this consumer is the active one.
        self.is_standby.store(false, Ordering::Relaxed);
        let credit = Arc::clone(&session.credit) as Arc<dyn AckListener>;
        Acker::new(transfer, Some(credit))
    }

    /// Returns the consumer's name. It is chosen once, so that the queue recognizes a reconnect.
    fn instance(&self, connection: &Connection, path: &str) -> Arc<Instance> {
        Arc::clone(self.instance.get_or_init(|| {
            let own = self
                .identity
                .as_ref()
                .and_then(|own| own.fingerprint().ok());
            let queue = connection.peer().and_then(|peer| peer.key());
            let scope = format!("{own:?} {queue:?} {path} {}", self.options.filter);
            Arc::new(Instance::new(self.options.instance.as_deref(), &scope))
        }))
    }

    /// Prepares `connection` for deliveries, and spawns the task that subscribes on it.
    async fn start_session(&self, connection: &ServedConnection, dialed: &str) -> Result<()> {
        let filter = self.options.filter.parse::<Filter>()?;
        if self.options.prefetch > ConsumerOptions::MAX_PREFETCH {
            return Err(Error::Runtime(format!(
                "`prefetch` is {}, but a queue gives a consumer at most {} unacknowledged \
                 messages; lower it, or use several consumers",
                self.options.prefetch,
                ConsumerOptions::MAX_PREFETCH
            )));
        }
        let instance = self.instance(connection, dialed);
        if instance.name.len() > CreditGrant::MAX_INSTANCE_BYTES {
            return Err(Error::LimitExceeded(None));
        }
        // A reconnect must not register a deleted subscription again.
        if self.dropped.is_cancelled() {
            return Err(Error::NotConnected);
        }

        connection.set_queue_consumer();
        connection.enable_reverse_streams().await?;
        let queue_path = match &self.options.durable_name {
            Some(name) => self.register(connection, dialed, name).await?,
            None => dialed.to_owned(),
        };
        // A predecessor holds the path until the queue has received its UNSUBSCRIBE, which could
        // otherwise arrive after this session's SUBSCRIBE and cancel it.
        let handler = EndpointHandler::Puller(Arc::clone(&self.inbox));
        let table = connection.table();
        let registration = table.register_when_free(&queue_path, &handler).await?;

        let session = Session {
            registration: Arc::new(registration),
            connection: Connection::clone(connection),
            filter,
            tag: self.tag,
            credit: Arc::new(Credit::new(self.options.prefetch, instance)),
            is_standby: self.is_standby.load(Ordering::Relaxed),
            stop: self.dropped.child_token(),
            dropped: self.dropped.clone(),
            inbox: Arc::clone(&self.inbox),
        };
        // `acker` must find the session for the first delivery, so add it before the task starts.
        self.active.lock().push(ActiveSession {
            connection: Connection::clone(connection),
            dialed: dialed.to_owned(),
            registration: Arc::clone(&session.registration),
            credit: Arc::clone(&session.credit),
            stop: session.stop.clone(),
        });
        self.has_connected.store(true, Ordering::Relaxed);
        let task = self.tasks.track_future(session.run());
        connection.shared().tasks.spawn(task);
        Ok(())
    }

    /// Registers the durable subscription `name` at `path`, and returns the path of its queue.
    async fn register(&self, connection: &Connection, path: &str, name: &str) -> Result<String> {
        let meta = TransferMeta::default()
            .with_content_type(SUBSCRIPTION_CONTENT_TYPE)
            .with_topic(&self.options.filter);
        let reply = request(connection, path, meta, name).await;
        match reply.and_then(parse_queue_path) {
            // A reconnect gives up on most errors, but a restarting peer may accept the name later.
            Err(error) if self.has_connected.load(Ordering::Relaxed) => Err(Error::Transport(
                format!("failed to register the subscription: {error}"),
            )),
            result => result,
        }
    }

    /// Ends all sessions, and deletes the durable subscription on their connections.
    pub(super) async fn delete_subscription(&self) -> Result<()> {
        let Some(name) = &self.options.durable_name else {
            return Err(Error::Unsupported);
        };
        let targets: Vec<_> = self
            .active
            .lock()
            .iter()
            .map(|session| (session.connection.clone(), session.dialed.clone()))
            .collect();
        // Unsubscribe first. The queue closes the connection of a consumer whose subscription is
        // deleted, and the reply would be lost with it.
        self.dropped.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        if targets.is_empty() {
            return Err(Error::NotConnected);
        }
        for (connection, path) in &targets {
            let meta = TransferMeta::default().with_content_type(DELETE_SUBSCRIPTION_CONTENT_TYPE);
            request(connection, path, meta, name).await?;
        }
        Ok(())
    }
}

/// Parses the reply to a registration. An endpoint that replies with anything but a path does not
/// support durable subscriptions.
fn parse_queue_path(reply: Vec<u8>) -> Result<String> {
    let path = String::from_utf8(reply).map_err(|_| Error::Unsupported)?;
    weida_core::validate_endpoint_path(&path).map_err(|_| Error::Unsupported)?;
    Ok(path)
}

/// Returns whether the queue closed `connection` because another consumer took over or the
/// subscription was deleted.
fn was_evicted(connection: &Connection) -> bool {
    let cause = connection.link().close_cause();
    let reason = cause.and_then(|cause| cause.peer_reason());
    reason.is_some_and(|reason| reason.code() == codes::CANCELED)
}

/// Sends a request about the durable subscription `name`, and returns the reply's payload.
async fn request(
    connection: &Connection,
    path: &str,
    meta: TransferMeta,
    name: &str,
) -> Result<Vec<u8>> {
    let head = meta.frame(path, &RequestedReport::None)?;
    let request = async {
        let chunks = whole_transfer(head.as_bytes(), name.as_bytes());
        match send_request(connection, chunks).await {
            Ok(sent) => sent.reply().await?.collect(MAX_PATH_BYTES).await,
            Err(StartError::ConnectionLost) => Err(connection.loss_error()),
            Err(StartError::Failed(error)) => Err(error),
        }
    };
    let limit = connection.limits().header_timeout();
    let reply = connection.exec().timeout(limit, request).await;
    reply.unwrap_or_else(|| Err(Error::Transport("the queue did not reply".into())))
}

impl ConnectionHook for Sessions {
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a> {
        Box::pin(self.start_session(connection, path))
    }

    fn uninstall(&self, connection: &Connection, _path: &str, _live: bool) {
        // Reconnect as a standby, or two live consumers with one name would evict each other
        // forever.
        if was_evicted(connection) {
            self.is_standby.store(true, Ordering::Relaxed);
        }
        let mut active = self.active.lock();
        for session in active.extract_if(.., |session| session.connection.is_same(connection)) {
            // The next consumer at this path waits until the task has unsubscribed.
            session.registration.mark_closing();
            session.stop.cancel();
        }
    }

    fn sends_filters(&self) -> bool {
        // A queue closes a stalled consumer with LIMIT_EXCEEDED, and expects it to reconnect.
        false
    }

    fn needs_lane(&self) -> bool {
        true
    }
}

/// The task that sends the frames of one subscription.
struct Session {
    connection: Connection,
    registration: Arc<PathRegistration>,
    filter: Filter,
    tag: u64,
    credit: Arc<Credit>,
    is_standby: bool,
    /// Cancelled when the consumer stops using this connection, or is dropped.
    stop: CancellationToken,
    /// Cancelled only when the whole consumer ends.
    dropped: CancellationToken,
    inbox: Arc<EndpointQueue<IncomingTransfer>>,
}

impl Session {
    async fn run(self) {
        tokio::select! {
            biased;
            _ = self.connection.closed() => {}
            result = self.subscribe_until_stopped() => if let Err(error) = result {
                tracing::debug!(%error, "queue subscription ended");
            },
        }
        // All sessions share the inbox, so it stays open if only this one has ended.
        if self.dropped.is_cancelled() {
            self.return_unread_messages().await;
        }
    }

    async fn subscribe_until_stopped(&self) -> Result<()> {
        // `stop` does not interrupt this wait, or the UNSUBSCRIBE could overtake the SUBSCRIBE.
        self.send_and_wait(FrameKind::Subscribe).await?;
        if let Some(result) = self.stop.run_until_cancelled(self.grant_credit()).await {
            result?;
        }
        self.send_and_wait(FrameKind::Unsubscribe).await
    }

    /// Releases the messages in the inbox, and waits until the queue has received all reports or
    /// the connection is closed.
    async fn return_unread_messages(self) {
        // The connection may stay open for other endpoints, so the queue would wait for these.
        // The closed inbox refuses later deliveries, which also returns them.
        for transfer in self.inbox.close() {
            Acker::new(&transfer, Some(Arc::<Credit>::clone(&self.credit))).release();
        }
        // The next consumer at this path need not wait for the reports.
        drop(self.registration);
        // `QueueConsumer::close` waits for this task, so that a program that then exits loses no
        // acknowledgement.
        let reported = async {
            self.credit.blocked_reports.close();
            self.credit.blocked_reports.wait().await;
            self.connection.wait_for_receipts().await;
        };
        tokio::select! {
            biased;
            _ = self.connection.closed() => {}
            () = reported => {}
        }
    }

    /// Sends a SUBSCRIBE or UNSUBSCRIBE, and waits until no later frame can overtake it.
    async fn send_and_wait(&self, kind: FrameKind) -> Result<()> {
        let header = SubscriptionHeader {
            tag: (kind == FrameKind::Subscribe).then_some(self.tag),
            ..SubscriptionHeader::new(self.registration.path(), &self.filter)
        };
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
            let header = CreditHeader {
                instance: Some(&self.credit.instance.name),
                is_standby: self.is_standby,
                ..CreditHeader::new(self.registration.path(), &self.filter, limit)
            };
            let frame = EncodedHead::encode(FrameKind::Credit, &header)?;
            drop(self.connection.send_frame(frame).await?);
            // `notify_one` stores a permit, so a raise since the load above ends this wait at once.
            let raised = self.credit.raised.notified();
            let exec = self.connection.exec();
            let _: Option<()> = exec.timeout(RESTATE_INTERVAL, raised).await;
            // Let the application finish its batch, so that one frame covers all of it.
            tokio::task::yield_now().await;
        }
    }
}
