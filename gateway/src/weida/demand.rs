//! The filters that a shared subscriber sends to its publisher.
//!
//! A route subscribes with its own filters, or with the narrower ones that its sink has subscribers
//! for. A publisher closes a connection with too many filters, so the routes' own filters replace
//! the narrow ones when there is no room, and further subscribers are refused.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tracing::{error, warn};
use weida::{PeerEvent, Subscriber};
use weida_bridge::{Refusal, RouteId};
use weida_core::{Filter, LossCause};

use crate::topology::route::Upstream;

/// The most filters that a publisher accepts on one connection by default.
pub(super) const MAX_FILTERS: usize = 256;
/// How long an unused filter stays, in case its subscriber reconnects.
const LINGER: Duration = Duration::from_secs(5);

/// The filters of one subscriber.
#[derive(Debug)]
pub(super) struct Demand {
    state: Mutex<State>,
    changed: Notify,
}

/// The subscribed filters, and since when each is unused.
pub(super) type Held = BTreeMap<Filter, Option<Instant>>;

#[derive(Debug)]
struct State {
    sources: HashMap<RouteId, Source>,
    /// The publisher's filter limit, as far as it is known.
    max: usize,
}

/// One route's own filters, and those that it needs now.
#[derive(Debug)]
struct Source {
    whole: Vec<Filter>,
    wanted: Vec<Filter>,
}

impl State {
    /// Returns the needed filters: the narrow ones if they fit, or else those of the routes.
    fn asked(&self) -> BTreeSet<Filter> {
        let sources = self.sources.values();
        let narrow: BTreeSet<_> = sources
            .flat_map(|source| source.wanted.iter().cloned())
            .collect();
        if narrow.len() <= self.max {
            return narrow;
        }
        let wanting = self
            .sources
            .values()
            .filter(|source| !source.wanted.is_empty());
        wanting
            .flat_map(|source| source.whole.iter().cloned())
            .collect()
    }
}

fn sources(
    routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>,
) -> HashMap<RouteId, Source> {
    let source = |(id, whole, reports_interest): (RouteId, Vec<Filter>, bool)| {
        let wanted = match reports_interest {
            true => Vec::new(),
            false => whole.clone(),
        };
        (id, Source { whole, wanted })
    };
    routes.into_iter().map(source).collect()
}

impl Demand {
    /// Takes each route with its filters, and whether its sink reports what it has subscribers for.
    pub(super) fn new(routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>) -> Self {
        Self {
            state: Mutex::new(State {
                sources: sources(routes),
                max: MAX_FILTERS,
            }),
            changed: Notify::new(),
        }
    }

    /// Replaces the routes. One that keeps its filters also keeps what its sink has reported.
    pub(super) fn renew(&self, routes: impl IntoIterator<Item = (RouteId, Vec<Filter>, bool)>) {
        let mut state = self.lock();
        let mut before = std::mem::take(&mut state.sources);
        state.sources = sources(routes);
        for (id, source) in &mut state.sources {
            let reports_interest = source.wanted.is_empty();
            if let Some(old) = before
                .remove(id)
                .filter(|old| reports_interest && old.whole == source.whole)
            {
                source.wanted = old.wanted;
            }
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Subscribes to the filters that are needed at first.
    pub(super) async fn begin(&self, subscriber: &Subscriber) -> Held {
        let mut held = Held::new();
        self.settle(subscriber, &mut held).await;
        held
    }

    /// Keeps the subscriptions up to date until the runtime closes.
    pub(super) async fn follow(&self, subscriber: &Subscriber, held: &mut Held) {
        let mut events = subscriber.events();
        loop {
            let look = self.settle(subscriber, held).await;
            tokio::select! {
                () = self.changed.notified() => {}
                () = at(look), if look.is_some() => {}
                event = events.recv() => match event {
                    Some(PeerEvent::Lost { url, cause: LossCause::PeerClosed(Some(reason)) })
                        if reason.code() == weida::codes::LIMIT_EXCEEDED =>
                    {
                        warn!(code = "WEI007", %url, filters = held.len(), "publisher's filter limit reached, subscribing with wider filters");
                        self.lock().max = held.len().saturating_sub(1);
                    }
                    Some(_) => {}
                    None => return,
                },
            }
        }
    }

    /// Subscribes and unsubscribes as needed, and returns when the next unused filter expires.
    async fn settle(&self, subscriber: &Subscriber, held: &mut Held) -> Option<Instant> {
        let (asked, max) = {
            let state = self.lock();
            (state.asked(), state.max)
        };
        let now = Instant::now();
        for (filter, needless) in held.iter_mut() {
            match asked.contains(filter) {
                true => *needless = None,
                false => *needless = needless.or(Some(now)),
            }
        }
        let missing: Vec<_> = asked
            .into_iter()
            .filter(|filter| !held.contains_key(filter))
            .collect();
        // Unused filters go at once if the publisher would otherwise close the connection.
        let is_tight = held.len() + missing.len() > max;
        let is_over =
            |since: &Option<Instant>| since.is_some_and(|since| is_tight || now >= since + LINGER);
        let over: Vec<_> = held.iter().filter(|(_, since)| is_over(since)).collect();
        let over: Vec<Filter> = over.into_iter().map(|(filter, _)| filter.clone()).collect();
        for filter in over {
            if let Err(error) = subscriber.unsubscribe(filter.as_str()).await {
                error!(code = "WEI004", err = %error, "failed to unsubscribe from weida publisher");
            }
            held.remove(&filter);
        }
        for filter in missing {
            match subscriber.subscribe(filter.as_str()).await {
                Ok(()) => {
                    held.insert(filter, None);
                }
                // Tried again with the next connection.
                Err(error) => {
                    error!(code = "WEI004", err = %error, "failed to subscribe to weida publisher")
                }
            }
        }
        let needless = held.values().flatten().min();
        needless.map(|since| *since + LINGER)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Upstream for Demand {
    fn want(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let mut state = self.lock();
        let Some(source) = state.sources.get_mut(route) else {
            return Ok(());
        };
        let before = std::mem::replace(&mut source.wanted, filters.to_vec());
        if state.asked().len() > state.max {
            if let Some(source) = state.sources.get_mut(route) {
                source.wanted = before;
            }
            return Err(Refusal::LimitExceeded(None));
        }
        drop(state);
        self.changed.notify_one();
        Ok(())
    }
}

async fn at(look: Option<Instant>) {
    match look {
        Some(look) => sleep_until(look).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> Filter {
        Filter::new(text.to_owned()).unwrap()
    }

    fn asked(demand: &Demand) -> Vec<String> {
        let asked = demand.lock().asked();
        asked
            .iter()
            .map(|filter| filter.as_str().to_owned())
            .collect()
    }

    /// Many narrow filters become the whole one of their route, and what is too much even then is refused and changes nothing.
    #[test]
    fn zmq_s17_35_a_publisher_is_never_asked_for_more_than_it_takes() {
        let ids = ["all", "some", "other"].map(RouteId::new);
        let [all, some, other] = &ids;
        let demand = Demand::new([
            (all.clone(), vec![filter("log.#")], false),
            (some.clone(), vec![filter("eu.#")], true),
            (other.clone(), vec![filter("us.#")], true),
        ]);
        assert_eq!(asked(&demand), ["log.#"]);
        let wanted = |count: usize| -> Vec<Filter> {
            (0..count).map(|at| filter(&format!("eu.{at}.#"))).collect()
        };
        demand.want(some, &wanted(255)).unwrap();
        assert_eq!(asked(&demand).len(), 256);
        demand.want(some, &wanted(256)).unwrap();
        assert_eq!(asked(&demand), ["eu.#", "log.#"]);
        demand.lock().max = 2;
        let refused = demand.want(other, &[filter("us.ny.#")]);
        assert_eq!(refused, Err(Refusal::LimitExceeded(None)));
        assert_eq!(asked(&demand), ["eu.#", "log.#"]);
        demand.want(some, &[]).unwrap();
        demand.want(other, &[filter("us.ny.#")]).unwrap();
        assert_eq!(asked(&demand), ["log.#", "us.ny.#"]);
    }

    /// A filter that nobody needs stays for a while, and one that a publisher refuses makes room for a wider one.
    #[tokio::test]
    async fn zmq_17_4_filters_come_and_go_with_those_who_want_them() {
        let mut config = weida::RuntimeConfig::default();
        config.limits.max_subscriptions = 1;
        let there = weida::Runtime::new(config).unwrap();
        let listener = there.listener();
        let publisher = listener.publisher("/md").unwrap();
        let identity = weida::Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = ([127, 0, 0, 1], 0).into();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let url: std::sync::Arc<str> = format!("weida://{key}@{}/md", binding.local_addr()).into();

        let here = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let subscriber = std::sync::Arc::new(here.subscriber(weida::Trust::by_address()));
        let route = RouteId::new("quotes");
        let demand = Demand::new([(route.clone(), vec![filter("eu.#")], true)]);
        let mut held = demand.begin(&subscriber).await;
        assert!(held.is_empty());
        let test = async {
            let count = async |wanted: usize, of: &str| {
                while publisher.filter_count() != wanted
                    || (wanted > 0 && publisher.publish(of, "x").unwrap() != 1)
                {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            demand.want(&route, &[filter("eu.de.#")]).unwrap();
            count(1, "eu.de.x").await;
            assert_eq!(publisher.publish("eu.fr.x", "x").unwrap(), 0);
            // The second one costs the connection, and then the whole of the route is asked for.
            let two = [filter("eu.de.#"), filter("eu.fr.#")];
            demand.want(&route, &two).unwrap();
            count(1, "eu.fr.x").await;
            demand.want(&route, &[]).unwrap();
            count(0, "").await;
        };
        let stop = tokio_util::sync::CancellationToken::new();
        let dialled = super::super::dial::keep_dialled(
            std::sync::Arc::clone(&subscriber),
            url,
            super::super::dial::Link::new(),
            || {},
            stop,
        );
        let followed = demand.follow(&subscriber, &mut held);
        tokio::select! {
            () = test => {}
            () = async { tokio::join!(dialled, followed); } => panic!("the connection tasks ended early"),
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("timed out waiting for the filters"),
        }
    }
}
