//! Routes that subscribe at a remote weida publisher.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::join_all;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::warn;
use weida::{IncomingTransfer, Subscriber};
use weida_bridge::{Backoff, DropCause, Envelope, RouteService};
use weida_core::Filter;

use super::super::extension::describe;
use super::super::inbound::{Refused, admit, collect, note_spelling};
use super::{MAX_COLLECTING, begin};
use crate::route::RouteHandle;

/// Copies that wait in front of one full route while others are fed from the same publisher.
const MAX_WAITING: usize = 16;

/// One route fed by a shared subscriber.
pub(in crate::fabric) struct Feed {
    pub(in crate::fabric) route: Arc<RouteHandle>,
    pub(in crate::fabric) filter: Filter,
    pub(in crate::fabric) stack: RouteService,
    /// Places for copies that wait until the route has room.
    waiting: Semaphore,
}

impl Feed {
    pub(in crate::fabric) fn new(
        route: Arc<RouteHandle>,
        filter: Filter,
        stack: RouteService,
    ) -> Self {
        Self {
            route,
            filter,
            stack,
            waiting: Semaphore::new(MAX_WAITING),
        }
    }
}

/// Reads the copies of one remote publisher for every route that subscribes there.
///
/// Routes with one address share the subscriber: a path of one connection belongs to one of them [weida PS-6]. Their filters
/// are united and matched again here (`gateway.md` 8.1).
pub(in crate::fabric) struct SubscribePump {
    pub(in crate::fabric) subscriber: Arc<Subscriber>,
    pub(in crate::fabric) feeds: Vec<Arc<Feed>>,
}

impl SubscribePump {
    pub(in crate::fabric) async fn run(self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let feeds: Arc<[Arc<Feed>]> = self.feeds.into();
        // A single route is asked for a place before anything is read for it.
        let alone = (feeds.len() == 1).then(|| feeds[0].stack.clone());
        let collecting = Arc::new(Semaphore::new(MAX_COLLECTING));
        let mut backoff = Backoff::default();
        let mut stopped = pin!(stop.cancelled());
        // The place of the last copy, unless that one had to wait with it.
        let mut used: Option<RouteService> = None;
        loop {
            let mut place = used.take().or_else(|| alone.clone());
            while tasks.try_join_next().is_some() {}
            let next = async {
                let collects = Arc::clone(&collecting)
                    .acquire_owned()
                    .await
                    .map_err(drop)?;
                if let Some(place) = &mut place {
                    place.ready().await.map_err(drop)?;
                }
                let copy = next_copy(&self.subscriber, &mut backoff).await;
                Ok(copy.map(|copy| (copy, collects)))
            };
            let (mut transfer, collects) = tokio::select! {
                biased;
                () = &mut stopped => break,
                next = next => match next {
                    Ok(Some(copy)) => copy,
                    // The publisher's side failed; the address is dialled anew.
                    Ok(None) => continue,
                    // The route is closed.
                    Err(()) => break,
                },
            };
            let feeds = Arc::clone(&feeds);
            let work = async move {
                fan_in(&feeds, &mut transfer, collects, place.as_mut()).await;
                place
            };
            used = begin(&mut tasks, work).flatten();
        }
        while tasks.join_next().await.is_some() {}
    }
}

/// The next copy. `None` after a wait when there is none to come for now: no fault of a publisher ends the pump, which
/// lives until it is stopped (`gateway.md` rule 7).
async fn next_copy(subscriber: &Subscriber, backoff: &mut Backoff) -> Option<IncomingTransfer> {
    match subscriber.recv().await {
        Ok(transfer) => {
            backoff.reset();
            Some(transfer)
        }
        Err(error) => {
            warn!(code = "WEI003", err = %error, "subscription to weida publisher lost");
            let wait = backoff.next(&mut rand::rng());
            tokio::time::sleep(wait).await;
            None
        }
    }
}

/// Hands one copy to every route whose filter selects it. Each route judges it alone, and what one of them cannot take is
/// lost, and counted, for that one only.
async fn fan_in(
    feeds: &[Arc<Feed>],
    transfer: &mut IncomingTransfer,
    collects: OwnedSemaphorePermit,
    place: Option<&mut RouteService>,
) {
    let received_at = Instant::now();
    let topic = transfer.meta().topic.clone().unwrap_or_default();
    let feeds = || feeds.iter().map(|feed| &**feed);
    let wanted = || feeds().filter(|feed| feed.filter.matches(&topic));
    let content_len = transfer.meta().content_len;
    let described = match describe(transfer.meta(), received_at) {
        Ok(described) => described,
        Err(cause) => {
            wanted().for_each(|feed| Refused::Header(cause).lose(&feed.route, 0));
            return;
        }
    };
    let max_bytes = |feed: &Feed| feed.route.max_message_bytes();
    let (mut first, mut others) = (None, Vec::new());
    for feed in wanted() {
        match admit(&feed.route, &described, content_len, max_bytes(feed)) {
            Err(refused) => refused.lose(&feed.route, 0),
            Ok(()) if first.is_none() => first = Some(feed),
            Ok(()) => others.push(feed),
        }
    }
    let Some(first) = first else { return };
    let taking = || std::iter::once(first).chain(others.iter().copied());
    // As much as the most generous of them takes; what is too large for another one ends in that one's stack.
    let largest = taking().map(max_bytes).max().unwrap_or(0);
    let collected = collect(&first.route, described, transfer, received_at, largest).await;
    let envelope = match collected {
        Ok(envelope) => envelope,
        Err(refused) => {
            taking().for_each(|feed| refused.lose(&feed.route, 0));
            return;
        }
    };
    drop(collects);
    if let Some(place) = place {
        // Called is taken; what becomes of it is counted below.
        return drop(place.call(envelope));
    }
    // Boxed: the copies of a single route would carry room for it.
    Box::pin(enter_all(first, others, envelope)).await;
}

/// Beside each other: a route that has no room holds up its own copies only.
async fn enter_all(first: &Feed, others: Vec<&Feed>, envelope: Envelope) {
    let others = others.into_iter().map(|feed| {
        let mut copy = envelope.clone();
        copy.route = feed.route.id().clone();
        note_spelling(&feed.route, &copy);
        enter(feed, copy)
    });
    let mut all: Vec<_> = others.collect();
    all.insert(0, enter(first, envelope));
    join_all(all).await;
}

/// Hands a copy to a route, or waits for room if few others do.
async fn enter(feed: &Feed, envelope: Envelope) {
    let mut place = feed.stack.clone();
    let ready = match poll_fn(|cx| Poll::Ready(place.poll_ready(cx))).await {
        Poll::Ready(ready) => ready.is_ok(),
        Poll::Pending => {
            let Ok(_waits) = feed.waiting.try_acquire() else {
                let ledger = &feed.route.parts().ledger;
                return ledger.lost(envelope.payload.len(), DropCause::QueueFull);
            };
            place.ready().await.is_ok()
        }
    };
    if ready {
        // Called is taken; what becomes of it is counted below.
        let _outcome = place.call(envelope);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A publisher that closes over filters ends no pump: the error is waited out, and what another one publishes arrives.
    #[tokio::test]
    async fn gateway_rule_7_a_failed_subscription_is_waited_out() {
        let publisher = async |max_subscriptions| {
            let mut config = weida::RuntimeConfig::default();
            config.limits.max_subscriptions = max_subscriptions;
            let runtime = weida::Runtime::new(config).unwrap();
            let listener = runtime.listener();
            let publisher = listener.publisher("/md").unwrap();
            let identity = weida::Identity::generate().unwrap();
            let key = identity.fingerprint().unwrap();
            let any = ([127, 0, 0, 1], 0).into();
            let binding = listener.bind_quic(any, identity).await.unwrap();
            let url = format!("weida://{key}@{}/md", binding.local_addr());
            (publisher, binding, url)
        };
        let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let subscriber = runtime.subscriber(weida::Trust::by_address());
        let (_strict, _binding, url) = publisher(1).await;
        subscriber.subscribe("t.a").await.unwrap();
        subscriber.connect(&url).await.unwrap();
        let mut backoff = Backoff::default();
        // One more than that publisher takes: written or not, the connection ends over it, and the address is given up.
        let _written: Result<(), weida::Error> = subscriber.subscribe("t.b").await;
        assert!(next_copy(&subscriber, &mut backoff).await.is_none());
        assert!(subscriber.disconnect(&url));

        let (generous, _binding, url) = publisher(2).await;
        let _known: Result<(), weida::Error> = subscriber.subscribe("t.b").await;
        subscriber.connect(&url).await.unwrap();
        while generous.filter_count() < 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(generous.publish("t.b", "again").unwrap(), 1);
        let copy = next_copy(&subscriber, &mut backoff).await.unwrap();
        assert_eq!(copy.collect(16).await.unwrap(), b"again");
    }
}
