//! Manages the filters that a subscriber, shared by several routes, sends to its remote publisher.
//!
//! A route subscribes with its configured filters. If its destination reports the filters of its
//! own subscribers, the route subscribes with only those narrower filters.
//!
//! A publisher closes a connection that has too many filters. At that limit, the configured filters
//! replace the narrow ones. If those do not fit either, further subscribers at the destination are
//! rejected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{error, warn};
use weida::{PeerEvent, Subscriber};
use weida_core::{Filter, LossCause};
use weida_engine::adapter::Upstream;
use weida_engine::{Refusal, RouteId};

use crate::link::frame::MAX_FILTERS;

/// How long an unused filter is kept, in case its subscriber reconnects.
const UNUSED_FILTER_LINGER: Duration = Duration::from_secs(5);

/// The filters that the routes of one subscriber need.
#[derive(Debug)]
pub(crate) struct FilterDemand {
    state: Mutex<DemandState>,
    changed: watch::Sender<()>,
}

/// The subscribed filters. An unused filter has the time at which it became unused.
pub(crate) type SubscribedFilters = BTreeMap<Filter, Option<Instant>>;

#[derive(Debug)]
struct DemandState {
    sources: HashMap<RouteId, RouteDemand>,
    /// The publisher's filter limit, as far as it is known.
    max: usize,
}

/// The configured filters of one route, and those that it currently needs.
#[derive(Debug)]
struct RouteDemand {
    configured: Vec<Filter>,
    needed: Vec<Filter>,
}

impl DemandState {
    /// Returns the filters to subscribe with: the narrow ones if they fit, or else the configured
    /// ones.
    fn required(&self) -> BTreeSet<Filter> {
        let sources = self.sources.values();
        let narrow: BTreeSet<_> = sources
            .flat_map(|source| source.needed.iter().cloned())
            .collect();
        if narrow.len() <= self.max {
            return narrow;
        }
        let active = self
            .sources
            .values()
            .filter(|source| !source.needed.is_empty());
        active
            .flat_map(|source| source.configured.iter().cloned())
            .collect()
    }
}

fn route_demands(
    routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>,
) -> HashMap<RouteId, RouteDemand> {
    let source = |(id, configured, reports_interest): (RouteId, Vec<Filter>, bool)| {
        let needed = if reports_interest {
            Vec::new()
        } else {
            configured.clone()
        };
        (id, RouteDemand { configured, needed })
    };
    routes.into_iter().map(source).collect()
}

impl FilterDemand {
    /// Creates the demand. Each item is a route's ID, its configured filters, and whether its
    /// destination reports its subscribers' filters.
    pub(crate) fn new(routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>) -> Self {
        Self {
            state: Mutex::new(DemandState {
                sources: route_demands(routes),
                max: MAX_FILTERS,
            }),
            changed: watch::Sender::default(),
        }
    }

    /// Replaces the routes. A route with unchanged filters keeps the demand that its sink has
    /// reported.
    pub(crate) fn set_routes(
        &self,
        routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>,
    ) {
        let mut state = self.state.lock();
        let mut before = std::mem::take(&mut state.sources);
        state.sources = route_demands(routes);
        for (id, source) in &mut state.sources {
            let reports_interest = source.needed.is_empty();
            if let Some(old) = before
                .remove(id)
                .filter(|old| reports_interest && old.configured == source.configured)
            {
                source.needed = old.needed;
            }
        }
        drop(state);
        self.changed.send_replace(());
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the filters for the stream that one route has on a link.
    pub(crate) fn filters_of(&self, route: &RouteId) -> Vec<Filter> {
        match self.state.lock().sources.get(route) {
            Some(demand) if demand.needed.len() <= MAX_FILTERS => demand.needed.clone(),
            Some(demand) => demand.configured.clone(),
            None => Vec::new(),
        }
    }

    /// Subscribes to the initially needed filters.
    pub(crate) async fn subscribe_initial(&self, subscriber: &Subscriber) -> SubscribedFilters {
        let mut subscribed = SubscribedFilters::new();
        self.reconcile(subscriber, &mut subscribed).await;
        subscribed
    }

    /// Keeps the subscriptions up to date until the runtime closes.
    pub(crate) async fn maintain(
        &self,
        subscriber: &Subscriber,
        subscribed: &mut SubscribedFilters,
    ) {
        let mut events = subscriber.events();
        let mut changes = self.changes();
        loop {
            let next_expiry = self.reconcile(subscriber, subscribed).await;
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until_some(next_expiry), if next_expiry.is_some() => {}
                event = events.recv() => match event {
                    Some(PeerEvent::Lost { url, cause: LossCause::PeerClosed(Some(reason)) })
                        if reason.code() == weida::codes::LIMIT_EXCEEDED =>
                    {
                        warn!(
                            code = "WEI007", %url, filters = subscribed.len(),
                            "publisher's filter limit reached, subscribing with wider filters"
                        );
                        self.state.lock().max = subscribed.len().saturating_sub(1);
                    }
                    Some(_) => {}
                    None => return,
                },
            }
        }
    }

    /// Subscribes and unsubscribes as needed, and returns when the next unused filter expires.
    async fn reconcile(
        &self,
        subscriber: &Subscriber,
        subscribed: &mut SubscribedFilters,
    ) -> Option<Instant> {
        let (required, max) = {
            let state = self.state.lock();
            (state.required(), state.max)
        };
        let now = Instant::now();
        for (filter, unused_since) in subscribed.iter_mut() {
            if required.contains(filter) {
                *unused_since = None;
            } else {
                *unused_since = unused_since.or(Some(now));
            }
        }
        let missing: Vec<_> = required
            .into_iter()
            .filter(|filter| !subscribed.contains_key(filter))
            .collect();
        // Remove unused filters at once if the publisher would otherwise close the connection.
        let is_at_limit = subscribed.len() + missing.len() > max;
        let is_expired = |since: &Option<Instant>| {
            since.is_some_and(|since| is_at_limit || now >= since + UNUSED_FILTER_LINGER)
        };
        let expired: Vec<_> = subscribed
            .iter()
            .filter(|(_, since)| is_expired(since))
            .collect();
        let expired: Vec<Filter> = expired
            .into_iter()
            .map(|(filter, _)| filter.clone())
            .collect();
        for filter in expired {
            if let Err(error) = subscriber.unsubscribe(filter.as_str()).await {
                error!(code = "WEI004", err = %error, "failed to unsubscribe from weida publisher");
            }
            subscribed.remove(&filter);
        }
        for filter in missing {
            match subscriber.subscribe(filter.as_str()).await {
                Ok(()) => {
                    subscribed.insert(filter, None);
                }
                // The filter stays missing, so the next call to `reconcile` retries it.
                Err(error) => {
                    error!(code = "WEI004", err = %error, "failed to subscribe to weida publisher")
                }
            }
        }
        let unused_since = subscribed.values().flatten().min();
        unused_since.map(|since| *since + UNUSED_FILTER_LINGER)
    }
}

impl Upstream for FilterDemand {
    fn set_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        let Some(source) = state.sources.get_mut(route) else {
            return Ok(());
        };
        let before = std::mem::replace(&mut source.needed, filters.to_vec());
        if state.required().len() > state.max {
            if let Some(source) = state.sources.get_mut(route) {
                source.needed = before;
            }
            return Err(Refusal::LimitExceeded(None));
        }
        drop(state);
        self.changed.send_replace(());
        Ok(())
    }
}

async fn sleep_until_some(next_expiry: Option<Instant>) {
    match next_expiry {
        Some(next_expiry) => sleep_until(next_expiry).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> Filter {
        Filter::new(text.to_owned()).unwrap()
    }

    fn required(demand: &FilterDemand) -> Vec<String> {
        let required = demand.state.lock().required();
        required
            .iter()
            .map(|filter| filter.as_str().to_owned())
            .collect()
    }

    /// At the limit, narrow filters are replaced by their route's. If those do not fit either, the
    /// change is rejected.
    #[test]
    fn filters_never_exceed_the_publishers_limit() {
        let ids = ["all", "some", "other"].map(RouteId::new);
        let [all, some, other] = &ids;
        let demand = FilterDemand::new([
            (all.clone(), vec![filter("log.#")], false),
            (some.clone(), vec![filter("eu.#")], true),
            (other.clone(), vec![filter("us.#")], true),
        ]);
        assert_eq!(required(&demand), ["log.#"]);
        let narrow = |count: usize| -> Vec<Filter> {
            (0..count)
                .map(|index| filter(&format!("eu.{index}.#")))
                .collect()
        };
        demand.set_demand(some, &narrow(255)).unwrap();
        assert_eq!(required(&demand).len(), 256);
        demand.set_demand(some, &narrow(256)).unwrap();
        assert_eq!(required(&demand), ["eu.#", "log.#"]);
        demand.state.lock().max = 2;
        let result = demand.set_demand(other, &[filter("us.ny.#")]);
        assert_eq!(result, Err(Refusal::LimitExceeded(None)));
        assert_eq!(required(&demand), ["eu.#", "log.#"]);
        demand.set_demand(some, &[]).unwrap();
        demand.set_demand(other, &[filter("us.ny.#")]).unwrap();
        assert_eq!(required(&demand), ["log.#", "us.ny.#"]);
    }

    /// An unused filter is removed after a delay, and the publisher's limit causes a fallback to
    /// the route's filter.
    #[tokio::test]
    async fn subscriptions_follow_the_demand() {
        let mut config = weida::RuntimeConfig::default();
        config.limits.max_subscriptions = 1;
        let remote = weida::Runtime::new(config).unwrap();
        let listener = remote.listener();
        let publisher = listener.publisher("/md").unwrap();
        let identity = weida::Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = ([127, 0, 0, 1], 0).into();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let url: std::sync::Arc<str> = format!("weida://{key}@{}/md", binding.local_addr()).into();

        let local = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let subscriber = std::sync::Arc::new(local.subscriber(weida::Trust::by_address()));
        let route = RouteId::new("quotes");
        let demand = FilterDemand::new([(route.clone(), vec![filter("eu.#")], true)]);
        let mut subscribed = demand.subscribe_initial(&subscriber).await;
        assert!(subscribed.is_empty());
        let test = async {
            let count = async |expected: usize, topic: &str| {
                while publisher.filter_count() != expected
                    || (expected > 0 && publisher.publish(topic, "x").unwrap() != 1)
                {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            demand.set_demand(&route, &[filter("eu.de.#")]).unwrap();
            count(1, "eu.de.x").await;
            assert_eq!(publisher.publish("eu.fr.x", "x").unwrap(), 0);
            // The second filter exceeds the limit and closes the connection. The route's filter is
            // used after that.
            let two = [filter("eu.de.#"), filter("eu.fr.#")];
            demand.set_demand(&route, &two).unwrap();
            count(1, "eu.fr.x").await;
            demand.set_demand(&route, &[]).unwrap();
            // Let `maintain` start the linger, and skip it.
            tokio::task::yield_now().await;
            tokio::time::pause();
            tokio::time::advance(UNUSED_FILTER_LINGER).await;
            tokio::time::resume();
            count(0, "").await;
        };
        let connecting = async {
            let mut events = subscriber.events();
            subscriber.connect(&url).await.unwrap();
            while let Some(event) = events.recv().await {
                if let PeerEvent::GaveUp { .. } = event {
                    subscriber.disconnect(&url);
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    subscriber.connect(&url).await.unwrap();
                }
            }
        };
        let maintaining = demand.maintain(&subscriber, &mut subscribed);
        tokio::select! {
            () = test => {}
            () = async { tokio::join!(connecting, maintaining); } => panic!("ended early"),
            () = tokio::time::sleep(Duration::from_secs(60)) => panic!("timed out"),
        }
    }
}
