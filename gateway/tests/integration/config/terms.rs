//! The terms of a message, for every kind of source, destination and key, direct and behind a path.
//!
//! `tests/snapshots/terms.txt` has the table. `BLESS=1` rewrites it, and a changed row is a changed
//! default, which needs its step in the changelog.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use tokio::time::Instant;
use weida_engine::adapter::{Acks, Flow};
use weida_engine::engine::{DeadLetterTarget, Overflow, RouteSettings};
use weida_engine::{Envelope, Guarantee, Keeps, SourceKind, SourceMode, Topic};
use weida_gateway::config::RouteConfig;

use super::equivalence::{DESTINATIONS, End, GUARANTEE_KEYS, SOURCES, direct_and_split};
use crate::common::config::{load_with, repository_path};

/// A destination at which a message without a subscriber is a mistake.
const EXCHANGE: End = (
    "RabbitMQ exchange",
    "[[broker]]\nname = 'out'\nurl = 'amqp://localhost:1'",
    "broker = 'out', exchange = 'out'",
);

const FURTHER_KEYS: &[&str] = &[
    "on_unroutable = 'drop'",
    "on_unroutable = 'retry'",
    "ordering = 'total'",
];

/// Returns the names and the modes of the messages that the source of `route` has.
fn modes(source: &str, route: &RouteConfig) -> Vec<(String, SourceMode)> {
    let mode = match route.source.origin.acks {
        Acks::Redelivers => SourceMode::Redelivers,
        Acks::Once(_) => SourceMode::Waits,
        Acks::None(_) if source.starts_with("MQTT") || source.starts_with("NATS") => {
            SourceMode::Unacknowledged
        }
        Acks::None(_) => SourceMode::Waits,
    };
    let mut modes = vec![(source.to_owned(), mode)];
    if ["MQTT broker", "MQTT listener"].contains(&source) {
        modes.push((format!("{source} at QoS 0"), SourceMode::Unacknowledged));
    }
    modes
}

/// Returns a message of the source of `route`, once it has entered that route.
fn enter(route: &RouteConfig, mode: SourceMode) -> Envelope {
    let mut message = Envelope::new(Topic::default(), "x".into(), Instant::now());
    message.source_mode = mode;
    let origin = &route.source.origin;
    if origin.has_storage_times {
        message.source_kind = SourceKind::Log;
    }
    let keeps = route.settings.plan.keeps().unwrap_or(Keeps::Acknowledged);
    message.adopt(keeps, origin.acks.is_yes());
    message
}

/// Returns the copy of a message that has passed from `writer` into `reader`.
fn pass(message: &Envelope, writer: &RouteConfig, reader: &RouteConfig) -> Envelope {
    let settings = &reader.settings;
    let mut copy = Envelope::new(Topic::default(), "x".into(), Instant::now());
    copy.source_kind = match message.source_kind {
        SourceKind::AsPlanned if writer.source.origin.flow == Flow::Queue => SourceKind::Queue,
        kind => kind,
    };
    let prior = writer.settings.guarantee_for_readers(message);
    let drops = matches!(
        settings.overflow,
        Overflow::DropNewest | Overflow::DropOldest
    );
    let is_lossy = reader.accepts_loss() || drops;
    let is_kept = writer.settings.guarantee(message).is_kept();
    if is_kept && (!is_lossy || settings.honour(prior).is_some()) {
        copy.prior_guarantee = settings.honour(prior);
        copy.source_mode = SourceMode::Redelivers;
        return copy;
    }
    copy.source_mode = message.mode_of_unkept_copy(!is_lossy && settings.plan.best().is_kept());
    let keeps = match settings.plan.keeps() {
        Some(Keeps::WhileRoom(_)) => writer.patience_at_readers.map(Keeps::WhileRoom),
        Some(Keeps::All) => Some(Keeps::All),
        Some(Keeps::Acknowledged) | None => None,
    };
    if let Some(keeps) = keeps {
        copy.adopt(keeps, false);
        copy.prior_guarantee = settings.guarantee_for_readers(&copy);
    }
    copy
}

fn describe(message: &Envelope, settings: &RouteSettings) -> String {
    let guarantee = settings.guarantee(message);
    let is_protected = settings.honour(message.prior_guarantee).is_some();
    let mut text = format!("{guarantee:?}");
    if settings.tick_period.is_some() && !is_protected && !message.is_best_effort() {
        text += " tick";
    }
    if let Some(backpressure) = message.kept_while_room {
        write!(text, " while room ({backpressure:?})").expect("a string");
    }
    let overflow = match settings.overflow {
        Overflow::DropNewest | Overflow::DropOldest if is_protected => Overflow::Block,
        overflow => overflow,
    };
    let dead_letter = match settings.policy_for(message).dead_letter {
        _ if guarantee == Guarantee::BestEffort => DeadLetterTarget::Discard,
        DeadLetterTarget::Stop if message.is_kept_while_room() => DeadLetterTarget::Store,
        target => target,
    };
    let prior = settings.honour(message.prior_guarantee).unwrap_or_default();
    let ordering = settings.ordering.max(prior.ordering);
    let on_unroutable = settings.unroutable(message);
    format!(
        "{text}, full: {overflow:?}, unroutable: {on_unroutable:?}, rejected: {dead_letter:?}, \
         order: {ordering:?}, spool: {:?}",
        settings.spool.when
    )
}

/// Returns the outcome of each kind of message in the route `r` of a configuration.
fn outcomes(source: &str, text: &str) -> BTreeMap<String, String> {
    let Ok((config, _)) = load_with(text, &[]) else {
        return BTreeMap::new();
    };
    let route = &config.routes[0];
    let writer = config.routes.get(1);
    let first = writer.unwrap_or(route);
    let outcome = |(name, mode)| {
        let mut message = enter(first, mode);
        if let Some(writer) = writer {
            message = pass(&message, writer, route);
        }
        (name, describe(&message, &route.settings))
    };
    modes(source, first).into_iter().map(outcome).collect()
}

/// Returns the sources by the outcome of their messages: direct, and behind a path if that differs.
fn sources_by_outcome(destination: End, keys: &str) -> BTreeMap<String, Vec<String>> {
    let mut sources = BTreeMap::<_, Vec<_>>::new();
    for source in SOURCES {
        let [direct, at_reader] = direct_and_split(source, destination, keys);
        let [_, without_keys] = direct_and_split(source, destination, "");
        let mut split = vec![("reader", outcomes(source.0, &at_reader))];
        if !keys.is_empty() {
            let at_writer = format!("{without_keys}\n{keys}");
            split.push(("writer", outcomes(source.0, &at_writer)));
        }
        for (name, direct) in outcomes(source.0, &direct) {
            let mut rows = format!("    {direct}\n");
            for (place, outcomes) in &split {
                let outcome = outcomes.get(&name).map_or("refused", String::as_str);
                if outcome != direct {
                    writeln!(rows, "    behind a path, key at {place}: {outcome}")
                        .expect("a string");
                }
            }
            sources.entry(rows).or_default().push(name);
        }
    }
    sources
}

#[test]
fn every_source_destination_and_key_gives_the_recorded_terms() {
    let mut table = String::new();
    for destination in DESTINATIONS.into_iter().chain([EXCHANGE]) {
        for keys in GUARANTEE_KEYS.iter().chain(FURTHER_KEYS) {
            writeln!(table, "to {} [{keys}]", destination.0).expect("a string");
            let outcomes = sources_by_outcome(destination, keys).into_iter();
            let by_source = BTreeMap::from_iter(outcomes.map(|(rows, names)| (names, rows)));
            for (names, rows) in by_source {
                write!(table, "  from {}\n{rows}", names.join(", ")).expect("a string");
            }
        }
    }
    let path = repository_path("gateway/tests/snapshots/terms.txt");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, &table).expect("the snapshot is written");
    }
    let recorded = std::fs::read_to_string(&path).expect("the snapshot");
    let mut lines = table.lines().zip(recorded.lines()).enumerate();
    let difference = lines.find(|(_, (now, then))| now != then);
    assert_eq!(difference, None, "run with BLESS=1, and read the diff");
    assert_eq!(table.len(), recorded.len());
}
