//! Finds the routes that have matched no message, although messages seem to be meant for them.
//!
//! A route that is only quiet gets no hint. The evidence is that `when` has filtered every message,
//! or that its listener has seen a topic that no route takes and that resembles its filters.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strsim::osa_distance;
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::adapter::{AnyEnd, RoleKind};
use weida_engine::engine::Unroutable;
use weida_engine::metrics::RouteState;
use weida_engine::{RouteId, TopicSyntax};

use super::GatewayState;
use crate::config::RouteConfig;
use crate::route::RouteHandle;

/// The number of similar topics that a route keeps.
const MAX_SIMILAR: usize = 3;
/// The most topics that one sampler collects per second.
const MAX_SAMPLES: usize = 256;
/// About how often a topic is compared with a filter per second and source.
const MAX_COMPARISONS: usize = 512;
/// The number of recent rejections whose names are compared.
const RECENT_REJECTIONS: usize = 32;
/// How long `when` must filter every message before that is logged.
const LOG_DELAY: Duration = Duration::from_secs(30);

/// A hint for a route that has matched no message since it started, or since a reload changed its
/// source or filters.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Unmatched {
    /// The hint as a sentence, without the topics.
    pub(crate) message: String,
    /// Up to three topics seen at the route's listener that resemble its filters, the closest first.
    pub(crate) similar_topics: Vec<String>,
}

/// The watch of each route that has a source.
pub(super) type MatchWatches = HashMap<RouteId, MatchWatch>;

/// What is known about a route since its source or filters last changed.
#[derive(Debug)]
pub(super) struct MatchWatch {
    selection: Vec<String>,
    since: Instant,
    /// The route's counts of received and filtered messages at that time.
    baseline: (u64, u64),
    /// The edit distances and names of the similar topics.
    similar: BTreeSet<(usize, String)>,
    is_logged: bool,
}

impl MatchWatch {
    /// Returns the number of messages that arrived, unless the route has passed one of them on.
    fn unmatched_messages(&self, route: &RouteHandle) -> Option<u64> {
        let counters = route.engine().counters();
        let received = counters.received.saturating_sub(self.baseline.0);
        let filtered = counters.filtered.saturating_sub(self.baseline.1);
        let is_unmatched = match received {
            0 => true,
            // They may have passed `when`, and be meant for the clients of another gateway.
            1.. if route.config().settings.on_unroutable == Unroutable::Drop => false,
            1.. => received == filtered && route.config().filters(),
        };
        is_unmatched.then_some(received)
    }

    /// Returns the hint, unless the route is only quiet, or has a problem that explains the silence.
    fn hint(&self, route: &RouteHandle, now: Instant) -> Option<Unmatched> {
        let received = self.unmatched_messages(route)?;
        if received == 0 && self.similar.is_empty() {
            return None;
        }
        if !matches!(route.state(now).0, RouteState::Idle | RouteState::Flowing) {
            return None;
        }
        let detail = if received > 0 {
            format!("all {received} messages were filtered; check `when`")
        } else {
            let patterns = patterns(route.config()).join("`, `");
            format!("no message has arrived for `{patterns}`")
        };
        let period = match self.baseline.0 {
            0 => "yet",
            1.. => "since its source changed",
        };
        Some(Unmatched {
            message: format!("has matched nothing {period}: {detail}"),
            similar_topics: self.similar.iter().map(|(_, name)| name.clone()).collect(),
        })
    }

    fn compare(&mut self, config: &RouteConfig, topics: &[&str]) {
        let source = &config.source;
        let patterns = patterns(config);
        let has_filters = !(source.topics.filters.is_empty() && source.topics.prefixes.is_empty());
        for &topic in topics {
            let distance = |pattern: &&str| {
                if source.topics.prefixes.is_empty() {
                    edit_distance(source.topics.syntax, pattern, topic)
                } else {
                    let start = &topic[..topic.floor_char_boundary(pattern.len())];
                    edit_distance(source.topics.syntax, pattern, start)
                }
            };
            // A rejected message can have a matching topic.
            if !(has_filters && config.subscribes_to(topic) || patterns.contains(&topic))
                && let Some(edits) = patterns.iter().filter_map(distance).min()
            {
                self.similar.insert((edits, topic.to_owned()));
            }
            if self.similar.len() > MAX_SIMILAR {
                self.similar.pop_last();
            }
        }
    }
}

/// Returns the parts of `from` that decide which messages arrive.
fn selection(config: &RouteConfig, from: &AnyEnd) -> Vec<String> {
    let names = config.source_names.iter().map(String::as_str);
    let parts = [from.adapter.role.as_str(), &*from.instance].into_iter();
    let parts = parts.chain(names).chain(patterns(config));
    parts.map(str::to_owned).collect()
}

/// Returns the filters or prefixes with which a route selects messages, or else its source's name.
fn patterns(config: &RouteConfig) -> Vec<&str> {
    let source = &config.source;
    let filters = source.topics.filters.iter().chain(&source.topics.prefixes);
    let mut patterns = Vec::from_iter(filters.map(String::as_str));
    patterns.retain(|filter| {
        !filter.is_empty() && Some(*filter) != source.topics.syntax.wildcards()[1]
    });
    if patterns.is_empty() {
        patterns.extend(config.source_names.first().map(String::as_str));
    }
    patterns
}

/// Returns the number of edits after which the first levels of `topic` would match `filter`, if that
/// is few for the filter's length. Case and leading separators are ignored.
fn edit_distance(syntax: &TopicSyntax, filter: &str, topic: &str) -> Option<usize> {
    let [one, rest] = syntax.wildcards();
    let separator = syntax.separator().to_string();
    let [filter, topic] = [filter, topic].map(|name| name.trim_start_matches(&*separator));
    let expected = Vec::from_iter(syntax.split(filter).filter(|level| Some(*level) != rest));
    let mut levels = Vec::from_iter(syntax.split(topic).take(expected.len() + 2));
    let mut length = 0;
    for (index, &level) in expected.iter().enumerate() {
        match levels.get_mut(index) {
            Some(captured) if Some(level) == one => *captured = level,
            Some(_) | None => length += level.len() + 1,
        }
    }
    let join = |levels: &[&str]| levels.join(&*separator).to_lowercase();
    let expected = join(&expected);
    let characters = expected.chars().count();
    let starts = (1..=levels.len()).map(|count| join(&levels[..count]));
    // The difference in length is a lower bound, which keeps long topics from costing time.
    let starts = starts.filter(|start| start.chars().count().abs_diff(characters) * 2 < length);
    let edits = starts.map(|start| osa_distance(&expected, &start)).min();
    edits.filter(|edits| *edits * 2 < length)
}

impl GatewayState {
    /// Returns the hint for a route that has matched nothing.
    pub(crate) fn unmatched(&self, route: &RouteHandle, now: Instant) -> Option<Unmatched> {
        let watches = self.monitor.watches.lock();
        watches.get(route.id())?.hint(route, now)
    }

    /// Compares the sampled topics with the routes that have matched nothing, logs each such route
    /// once, and samples the next topics.
    pub(super) fn sample_topics(&self, now: Instant) {
        let routes = self.routes();
        let mut watches = self.monitor.watches.lock();
        let mut previous = std::mem::take(&mut *watches);
        let mut by_source = HashMap::<_, Vec<&Arc<RouteHandle>>>::new();
        for route in routes.iter() {
            let config = route.config();
            let Some(from) = &config.from else { continue };
            let selection = selection(config, from);
            let watch = match previous.remove(route.id()) {
                Some(watch) if watch.selection == selection => watch,
                known => {
                    let counters = known.map(|_| route.engine().counters());
                    MatchWatch {
                        selection,
                        since: now,
                        baseline: counters.map_or((0, 0), |at| (at.received, at.filtered)),
                        similar: BTreeSet::new(),
                        is_logged: false,
                    }
                }
            };
            watches.insert(route.id().clone(), watch);
            // A broker sends only the topics that some route takes.
            if from.adapter.role == RoleKind::Listener {
                let source = (&*from.instance, &config.source.address);
                by_source.entry(source).or_default().push(route);
            }
        }
        for ((name, _), routes) in by_source {
            let is_silent = |route: &&&Arc<RouteHandle>| {
                watches[route.id()].unmatched_messages(route) == Some(0)
            };
            let silent = Vec::from_iter(routes.iter().filter(is_silent));
            let budget = if silent.is_empty() { 0 } else { MAX_SAMPLES };
            let mut topics = Vec::<Box<str>>::new();
            for stats in routes.iter().map(|route| route.stats()) {
                topics.extend(stats.unrouted_topics.take(budget));
            }
            if !silent.is_empty() {
                let mut entries = self.rejection_log().before(u64::MAX, RECENT_REJECTIONS);
                // The routes of weida listeners name no listener.
                entries.retain(|entry| entry.listener == name || name.is_empty());
                entries.retain(|entry| entry.op == "publish");
                topics.extend(
                    entries
                        .into_iter()
                        .filter_map(|entry| Some(entry.name?.into())),
                );
            }
            // The order of a hash set differs each time, so all topics get their turn.
            let topics = HashSet::<_>::from_iter(topics.iter().map(|topic| &**topic));
            let filters = silent.iter().map(|route| patterns(route.config()).len());
            let limit = MAX_COMPARISONS.div_ceil(filters.sum::<usize>().max(1));
            let topics = Vec::from_iter(topics.into_iter().take(limit));
            for route in silent {
                if let Some(watch) = watches.get_mut(route.id()) {
                    watch.compare(route.config(), &topics);
                }
            }
        }
        for route in routes.iter() {
            if let Some(watch) = watches.get_mut(route.id())
                && !watch.is_logged
                && (now >= watch.since + LOG_DELAY || !watch.similar.is_empty())
                && let Some(hint) = watch.hint(route, now)
            {
                watch.is_logged = true;
                info!(
                    code = "RTE021", route = %route.name(),
                    similar_topics = hint.similar_topics.len(), "route {}", hint.message
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typical_mistakes_are_similar_and_other_topics_are_not() {
        let syntax = TopicSyntax::new('/').single_level("+").multi_level("#");
        for (filter, topic, expected) in [
            ("plnat/#", "plant/7/temp", Some(1)),
            ("cdm/#", "cmd/7", Some(1)),
            ("Plant/+/temp", "plant/7/temp", Some(0)),
            ("/plant/#", "plant/7", Some(0)),
            ("plant", "plant/7/temp", Some(0)),
            ("plant/+/temp", "plant/7/line/temp", Some(4)),
            ("plant/temp", "plant/7/temp", Some(2)),
            ("plant.7.temp", "plant/7/temp", Some(2)),
            ("sensors/+/temperature", "sensors/1/temp", Some(7)),
            ("größe/#", "grösse/1", Some(2)),
            ("plant/#", "orders/7", None),
            ("plant/+/temp", "office/7/door", None),
            ("a/#", "b/c", None),
            ("plant/#", "", None),
        ] {
            assert_eq!(
                edit_distance(&syntax, filter, topic),
                expected,
                "{filter} {topic}"
            );
        }
    }
}
