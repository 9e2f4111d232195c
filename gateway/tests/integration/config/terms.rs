//! The terms of a message, for every kind of source, destination and key, direct and behind a path.
//!
//! `tests/snapshots/terms.txt` has the table. `BLESS=1` rewrites it, and a changed row is a changed
//! default, which needs its step in the changelog.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use tokio::time::Instant;
use weida_engine::adapter::Acks;
use weida_engine::engine::RouteSettings;
use weida_engine::{Envelope, Keeps, SourceKind, SourceMode, Topic};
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
    } else if origin.flow.tick_period().is_some() {
        message.source_kind = SourceKind::Timer;
    }
    route.settings.enter(&mut message, origin.acks.is_yes());
    message
}

/// Returns the copy of a message that has passed from `writer` into `reader`.
fn pass(message: &Envelope, writer: &RouteConfig, reader: &RouteConfig) -> Envelope {
    let mut copy = Envelope::new(Topic::default(), "x".into(), Instant::now());
    reader.state_facts(writer, message, &mut copy);
    let has_tag = reader.makes_writer_wait(message);
    reader.settings.enter(&mut copy, has_tag);
    copy
}

fn describe(message: &Envelope, settings: &RouteSettings) -> String {
    let terms = message.terms;
    assert_eq!(settings.terms(message), terms, "a reload changes nothing");
    let mut text = format!("{:?}", terms.guarantee);
    if terms.is_tick {
        text += " tick";
    }
    if let Keeps::WhileRoom(backpressure) = terms.kept_as {
        write!(text, " while room ({backpressure:?})").expect("a string");
    }
    format!(
        "{text}, full: {:?}, unroutable: {:?}, rejected: {:?}, order: {:?}, spool: {:?}",
        terms.overflow,
        terms.on_unroutable,
        terms.dead_letter,
        settings.ordering.max(terms.min_ordering),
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
