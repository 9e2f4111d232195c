//! Weida to foreign: the tasks that read weida endpoints and feed the stacks of egress routes.
//!
//! A pump reads only what its route has room for: it asks for a place first and reads then, so with `overflow = block` the
//! weida stream windows close and the pusher waits. Payloads are collected beside each other and peers take turns, so one slow
//! sender holds its own places and nobody else's.

mod reply;
mod subscribe;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use weida::{IncomingTransfer, Puller};
use weida_bridge::RouteService;
use weida_bridge::metrics::RefusedCause;

use super::inbound::{collect, envelope, judge};
use super::streamed;
use super::turns::{Sender, Turns};
use crate::grants::WeidaGrants;
use crate::policy::detach::Begun;
use crate::route::RouteHandle;
pub(super) use reply::ReplyPump;
pub(super) use subscribe::{Feed, SubscribePump};

/// Payloads that one pump collects at once: with `max_message_bytes` its memory bound beside the route's own.
const MAX_COLLECTING: usize = 64;

/// Runs `work` here until it waits for the first time, and in `tasks` from then on. Gives its result when it never waited.
fn begin<F>(tasks: &mut JoinSet<()>, work: F) -> Option<F::Output>
where
    F: Future + Send + 'static,
{
    match Begun::poll(Box::pin(work)) {
        Begun::Done(result) => return Some(result),
        Begun::Waits(work) => tasks.spawn(async { drop(work.await) }),
    };
    None
}

/// Reads what weida peers push at one path of one listener.
pub(super) struct PullPump {
    pub(super) route: Arc<RouteHandle>,
    pub(super) puller: Arc<Puller>,
    /// Largest payload taken here.
    pub(super) max_bytes: usize,
    pub(super) grants: WeidaGrants,
    pub(super) stack: RouteService,
}

impl PullPump {
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let mut turns = Turns::new(self.route.places());
        let mut place = Place::new(&self.stack);
        let mut stopped = pin!(stop.cancelled());
        loop {
            while tasks.try_join_next().is_some() {}
            let (begins, reads) = (turns.has_next(), !turns.is_full());
            let next = async {
                place.ready().await?;
                // Who was read before may have made room for one that waits already.
                if begins {
                    return Ok(None);
                }
                self.puller.recv().await.map(Some).map_err(drop)
            };
            tokio::select! {
                biased;
                () = &mut stopped => break,
                // A turn may be free again.
                Some(_) = tasks.join_next(), if !tasks.is_empty() => continue,
                next = next, if tasks.len() < MAX_COLLECTING && (begins || reads) => match next {
                    Ok(Some(transfer)) => self.line_up(&mut turns, transfer),
                    Ok(None) => {}
                    Err(()) => break,
                },
            }
            self.begin_next(&mut turns, &mut place, &mut tasks);
        }
        // What was taken off its connection before the drain began is read to its end, within the drain's time.
        loop {
            if turns.has_next() && place.ready().await.is_ok() {
                self.begin_next(&mut turns, &mut place, &mut tasks);
            } else if tasks.join_next().await.is_none() {
                break;
            }
        }
    }

    /// Reads the transfer whose turn it is, if there is one.
    fn begin_next(
        &self,
        turns: &mut Turns<Sender, IncomingTransfer>,
        place: &mut Place<'_>,
        tasks: &mut JoinSet<()>,
    ) {
        let Some((turn, transfer)) = turns.next() else {
            return;
        };
        let (route, grants) = (Arc::clone(&self.route), self.grants.clone());
        let (max_bytes, mut service) = (self.max_bytes, place.take());
        place.next = begin(tasks, async move {
            take(&route, &grants, transfer, max_bytes, &mut service).await;
            drop(turn);
            service
        });
    }

    /// Lets a transfer wait for its turn, unless its peer may not push here or has begun too many.
    fn line_up(&self, turns: &mut Turns<Sender, IncomingTransfer>, transfer: IncomingTransfer) {
        let refused = if self.grants.may_publish(&transfer, self.puller.path()) {
            let from = Sender::new(transfer.meta().peer, transfer.connection());
            let Err(transfer) = turns.arrive(from, transfer) else {
                return;
            };
            (RefusedCause::Limit, transfer)
        } else {
            (RefusedCause::NotAuthorized, transfer)
        };
        let (cause, transfer) = refused;
        self.route.parts().stats.refused(cause);
        if let Some(reporter) = transfer.reporter() {
            self.route.reports().nothing(reporter);
        }
    }
}

/// A place in a route, for the next message.
struct Place<'a> {
    stack: &'a RouteService,
    /// That of the last message, unless that one had to wait with it.
    next: Option<RouteService>,
    is_ready: bool,
}

impl<'a> Place<'a> {
    fn new(stack: &'a RouteService) -> Self {
        Self {
            stack,
            next: None,
            is_ready: false,
        }
    }

    /// Waits until there is one.
    ///
    /// # Cancel safety
    /// Dropped, it keeps its place in the line.
    async fn ready(&mut self) -> Result<(), ()> {
        if !self.is_ready {
            let next = self.next.get_or_insert_with(|| self.stack.clone());
            next.ready().await.map_err(drop)?;
            self.is_ready = true;
        }
        Ok(())
    }

    fn take(&mut self) -> RouteService {
        self.is_ready = false;
        self.next.take().unwrap_or_else(|| self.stack.clone())
    }
}

/// Takes one transfer into the stack, where it goes on by itself: a pusher has its receipt from its transport already.
/// One that ordered a report is told how it ended (D4a).
async fn take(
    route: &RouteHandle,
    grants: &WeidaGrants,
    mut transfer: IncomingTransfer,
    max_bytes: usize,
    place: &mut RouteService,
) {
    let reporter = transfer.reporter();
    let received_at = Instant::now();
    let taken = match judge(route, transfer.meta(), received_at, max_bytes) {
        Ok(described) => match streamed::place(route, &transfer, reporter.is_some()) {
            None => collect(route, described, &mut transfer, received_at, max_bytes).await,
            Some((leave, bytes)) => {
                let mut envelope = envelope(route, described, &transfer, Bytes::new(), received_at);
                streamed::read(leave, bytes, transfer).into_envelope(&mut envelope);
                let outcome = place.call(envelope);
                if let Some(reporter) = reporter {
                    route.reports().follow(reporter, bytes as u64, outcome);
                }
                return;
            }
        },
        Err(refused) => Err(refused),
    };
    match (taken, reporter) {
        (Ok(envelope), None) => {
            // Called is taken; what becomes of it is counted below.
            let _outcome = place.call(envelope);
        }
        (Ok(mut envelope), Some(reporter)) => {
            envelope.source_repeats = true;
            let payload_bytes = envelope.payload.len() as u64;
            route
                .reports()
                .follow(reporter, payload_bytes, place.call(envelope));
        }
        (Err(refused), reporter) => {
            if let Some(reporter) = reporter {
                route.reports().nothing(reporter);
            }
            refused.tell(route, grants, &transfer);
        }
    }
}
