//! The source of a route that consumes a queue or a durable subscription of its own gateway.
//!
//! To the queue, the route is a consumer like the stream of another gateway. While the route is
//! suspended it returns its messages, so that another consumer can take them.
//!
//! If a reload lets the route read the same path in another way, it first
//! [catches up](QueueReader::catch_up) with what is stored for it.

use std::sync::Arc;
use std::time::Duration;

use slab::Slab;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_broker::{ConsumeError, LocalConsumer, LocalDelivery};
use weida_engine::engine::WhenSlow;
use weida_engine::{Ack, AckAction, AckTag, ConnectionState, Envelope, SourceHandle, SourceMode};

use super::copy::Copier;
use crate::config::SourceConfig;
use crate::errors::rejection_code;
use crate::routes::linked::services::{Service, Services};
use crate::routes::queue::{Queue, ServedQueue};
use crate::routes::resync::next_request;
use crate::routes::route::WeidaRoute;
use crate::routes::source::has_capacity;
use crate::runtime::RuntimeContext;

/// The most messages on their way from the queue to the route.
const HANDOFF: usize = 8;
/// How long the route waits after the queue has refused or dismissed it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a former queue must stay empty. Its last writers may still be passing on messages.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How long a route that catches up may take nothing. The rest then stays stored, so that a full
/// spool or a message outside the route's filter does not stop the path.
const CATCH_UP_STALL: Duration = Duration::from_secs(5);
/// The owner of the gateway's own subscriptions, which therefore outlast a change of its key. No
/// `[[peer]]` can have this name.
const OWNER_NAME: &str = "$gateway";

/// Feeds a route from a queue of the gateway.
pub(in crate::routes) struct QueueReader {
    route: Arc<WeidaRoute>,
    path: String,
    consumer: LocalConsumer,
    services: watch::Receiver<Services>,
    /// Cancelled when even a suspended route has to empty the queue: in a retirement, or to catch up.
    must_empty: CancellationToken,
    source: SourceHandle,
    copier: Copier,
    /// The way to each unacknowledged message's result, by its tag.
    results: Slab<oneshot::Sender<Result<(), u64>>>,
    acks: Vec<Ack>,
    /// Makes the queue's writers wait until the route has tried to register its subscription.
    registration: Option<watch::Receiver<()>>,
}

impl QueueReader {
    pub(in crate::routes) fn new(
        route: Arc<WeidaRoute>,
        config: &SourceConfig,
        context: &RuntimeContext,
        services: watch::Receiver<Services>,
        registration: Option<watch::Receiver<()>>,
    ) -> Self {
        let mut consumer = LocalConsumer::default();
        consumer.filter = config.filters()[0].as_str().to_owned();
        consumer.prefetch = route.settings().max_in_flight as u64;
        if config.subscription.is_some() {
            consumer.peer = Some(context.key);
            consumer.peer_name = Some(OWNER_NAME.to_owned());
            consumer.subscription.clone_from(&config.subscription);
        }
        Self {
            path: config.weida.clone(),
            consumer,
            services,
            must_empty: context.retirement.token(),
            source: route.source(),
            copier: Copier::from_queue(route.spec()),
            results: Slab::new(),
            acks: Vec::new(),
            registration,
            route,
        }
    }

    /// Runs until `stop` is cancelled, and the queue has the results of all messages. It starts when
    /// it can lock `turn`.
    pub(in crate::routes) async fn run(mut self, turn: Arc<Mutex<()>>, stop: CancellationToken) {
        let caught_up = self.route.catch_up().cloned();
        if self.registration.is_some() && (caught_up.is_some() || turn.try_lock().is_err()) {
            // The previous configuration may wait for its destination, and the writers must not.
            stop.run_until_cancelled(self.register()).await;
        }
        if let Some(caught_up) = caught_up {
            stop.run_until_cancelled(caught_up.cancelled()).await;
        }
        let Some(_turn) = stop.run_until_cancelled(turn.lock()).await else {
            return;
        };
        while let Some(Some(served)) = stop.run_until_cancelled(self.find_queue()).await {
            match self.consume(&served, &stop).await {
                Ok(()) => drop(stop.run_until_cancelled(self.wait_until_resumed()).await),
                Err(error) => {
                    let reason = format!("cannot consume {}: {error}", self.path);
                    self.source
                        .set_state(ConnectionState::Failed(reason.into()));
                    stop.run_until_cancelled(sleep(RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Returns a task that passes the backlog of the active configuration's queue to the route, which
    /// spools what it cannot deliver. The task keeps that queue running, and starts when the next
    /// configuration is active and it can lock `turn`. It cancels `ended`, and also stops at that.
    pub(in crate::routes) fn catch_up(
        mut self,
        turn: Arc<Mutex<()>>,
        ended: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let served = self.current_queue();
        // Later changes of the services do not concern that queue.
        let mut services =
            std::mem::replace(&mut self.services, watch::Sender::default().subscribe());
        self.must_empty.cancel();
        self.source.set_when_slow(WhenSlow::Spool);
        async move {
            let _guard = ended.drop_guard_ref();
            let Some(served) = served else { return };
            let queue = &served.lease.queue;
            let ready = async {
                let _: Result<(), _> = services.changed().await;
                queue.loaded().await;
                turn.lock().await
            };
            let Some(_turn) = ended.run_until_cancelled(ready).await else {
                return;
            };
            let consumer = self.consumer.clone();
            let watching = async {
                ended.run_until_cancelled(emptied(queue, &consumer)).await;
                ended.cancel();
            };
            // After an error, the backlog stays stored, and an alarm names it.
            let (_, ()) = tokio::join!(self.consume(&served, &ended), watching);
        }
    }

    /// Registers the route's subscription, and lets the queue's writers continue.
    async fn register(&mut self) {
        if let Some(served) = self.find_queue().await {
            // `consume` meets the same error, and reports it.
            let _: Result<(), _> = served.lease.queue.register(&self.consumer).await;
        }
        self.registration = None;
    }

    /// Waits until a route fills a queue at the path. Returns `None` if the component has stopped.
    async fn find_queue(&mut self) -> Option<ServedQueue> {
        loop {
            if let Some(served) = self.current_queue() {
                return Some(served);
            }
            let reason = format!("no route fills a queue at {}", self.path);
            self.source
                .set_state(ConnectionState::Reconnecting(reason.into()));
            self.services.changed().await.ok()?;
        }
    }

    fn current_queue(&mut self) -> Option<ServedQueue> {
        match self.services.borrow_and_update().paths.get(&self.path) {
            Some(Service::Queue(served)) => Some(served.clone()),
            _ => None,
        }
    }

    fn is_suspended(&self) -> bool {
        self.source.is_suspended() && !self.must_empty.is_cancelled()
    }

    async fn wait_until_resumed(&mut self) {
        while self.is_suspended() {
            let changed = self.source.acks(&mut self.acks);
            self.must_empty.run_until_cancelled(changed).await;
        }
    }

    /// Consumes until the route or the queue can no longer, and then returns the route's messages.
    async fn consume(
        &mut self,
        served: &ServedQueue,
        stop: &CancellationToken,
    ) -> Result<(), ConsumeError> {
        let (handoff, deliveries) = mpsc::channel(HANDOFF);
        let attached = served.lease.queue.consume(self.consumer.clone(), handoff);
        let attached = stop.run_until_cancelled(attached).await;
        self.registration = None;
        let Some(sending) = attached.transpose()? else {
            return Ok(());
        };
        let _counted = served.lease.add_own_consumer();
        self.source.set_state(ConnectionState::Connected);
        let receiving = async {
            stop.run_until_cancelled(self.receive(served, deliveries))
                .await;
            self.source.recall();
            while !self.results.is_empty() {
                self.source.acks(&mut self.acks).await;
                self.report();
            }
        };
        tokio::join!(biased; sending, receiving);
        Ok(())
    }

    async fn receive(
        &mut self,
        served: &ServedQueue,
        mut deliveries: mpsc::Receiver<LocalDelivery<Envelope>>,
    ) {
        let peer = self.consumer.peer;
        let name = self.consumer.subscription.clone();
        let mut served = served.for_consumer(peer, name.as_deref());
        let mut resync = Some(self.source.resync_requests());
        let mut batch = Vec::new();
        while !self.is_suspended() {
            let has_room = has_capacity(&self.source);
            tokio::select! {
                biased;
                () = self.source.acks(&mut self.acks) => self.report(),
                Ok(()) = self.services.changed() => match self.current_queue() {
                    Some(next) if Arc::ptr_eq(&next.lease, &served.lease) => {
                        served = next.for_consumer(peer, name.as_deref());
                    }
                    Some(_) | None => return,
                },
                count = next_request(&mut resync) => {
                    // While the token stays the same, the destination has what the queue has sent.
                    let dropped = self.source.counters().dropped.total();
                    served.request_resync(self.route.stats().token((count, dropped)));
                }
                count = deliveries.recv_many(&mut batch, HANDOFF), if has_room => {
                    // An operator has deleted the subscription, or the store cannot be read.
                    if count == 0 {
                        return sleep(RETRY_DELAY).await;
                    }
                    batch.drain(..).for_each(|delivery| self.push(delivery));
                }
            }
        }
    }

    fn push(&mut self, delivery: LocalDelivery<Envelope>) {
        let mut copy = self.copier.copy(&delivery.message, &delivery.message.topic);
        copy.source_mode = SourceMode::Redelivers;
        // The message has its own deadline, unlike those that the route had before it read the path.
        copy.terms.from_writer = Some(weida_engine::WriterKeys::default());
        let tag = self.results.insert(delivery.result) as AckTag;
        self.source.push(Some(tag), copy);
    }

    fn report(&mut self) {
        for ack in self.acks.drain(..) {
            let result = self.results.remove(ack.tag as usize);
            // This fails if the queue has dismissed the consumer, and has taken the message back.
            let _: Result<(), _> = match ack.action {
                AckAction::Acknowledge => result.send(Ok(())),
                AckAction::Reject => result.send(Err(rejection_code(&ack.outcome))),
                // Dropping the result returns the message without counting an attempt.
                AckAction::Requeue => Ok(()),
            };
        }
    }
}

/// Waits until `queue` has nothing left for `consumer`, or that backlog no longer changes.
async fn emptied(queue: &Queue, consumer: &LocalConsumer) {
    let mut previous = backlog(queue, consumer);
    let mut changed_at = Instant::now();
    while changed_at.elapsed() < CATCH_UP_STALL {
        sleep(QUIET_TIME).await;
        let current = backlog(queue, consumer);
        if current != previous {
            previous = current;
            changed_at = Instant::now();
        } else if current == 0 {
            return;
        }
    }
}

/// Returns the number of messages that `consumer` has yet to acknowledge.
fn backlog(queue: &Queue, consumer: &LocalConsumer) -> u64 {
    let Some(name) = &consumer.subscription else {
        return queue.stats().messages;
    };
    let mut all = queue.subscriptions().into_iter();
    let own = all.find(|info| Some(info.owner) == consumer.peer && info.name == *name);
    own.map_or(0, |info| info.stats.messages)
}
