//! Finds the durable consumer of a route that has no `consumer` key.
//!
//! A route's name, filters and destination can all be edited, so the consumer name cannot be
//! derived from them. Instead, each consumer's description records the route that last read it, and
//! a route takes the consumer whose recorded route is most similar to itself.
//!
//! All routes that read a stream compute the same assignment of consumers to routes. It does not
//! change when one of them updates or creates its consumer, so they need no coordination.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::api::{ApiError, JetStreamApi, code};
use super::consumer::filter_subjects;
use crate::client::library::RequestError;
use crate::codec::{Subject, overlap};
use crate::config::StreamReader;

/// Maximum number of a stream's consumers to examine.
const MAX_LISTED: usize = 1 << 20;

/// The data that identifies a route's default consumer among the consumers of its stream.
#[derive(Debug, Clone)]
pub(super) struct DefaultConsumer {
    /// The name prefix of this gateway's consumers.
    pub(super) prefix: String,
    /// The route whose consumer is looked up.
    pub(super) reader: StreamReader,
    /// The gateway's other routes that read the stream through a default consumer.
    pub(super) others: Vec<StreamReader>,
}

/// Returns the description that a route gives its consumer.
pub(super) fn description(reader: &StreamReader) -> String {
    format!("route {} to {}", reader.route, reader.destination)
}

/// Returns the name of the route's consumer, which may have yet to be created.
pub(super) async fn resolve(
    api: &JetStreamApi,
    stream: &str,
    consumer: &DefaultConsumer,
) -> Result<String, ApiError> {
    let preferred = unused_name(consumer, &HashMap::new());
    match api
        .request(&format!("CONSUMER.INFO.{stream}.{preferred}"), &json!({}))
        .await
    {
        Ok(info) if last_reader(&info).as_ref() == Some(&consumer.reader) => return Ok(preferred),
        Err(error) if !error.is(code::NO_CONSUMER) => return Err(error),
        Ok(_) | Err(_) => {}
    }
    let existing = list(api, stream, &consumer.prefix).await?;
    let assigned = assign(consumer, &existing);
    Ok(assigned.map_or_else(|| unused_name(consumer, &existing), str::to_owned))
}

/// Fetches the consumers whose names start with `prefix`, each with the route that read it last.
async fn list(
    api: &JetStreamApi,
    stream: &str,
    prefix: &str,
) -> Result<HashMap<String, StreamReader>, ApiError> {
    let (mut existing, mut offset) = (HashMap::new(), 0);
    while offset < MAX_LISTED {
        let request = json!({ "offset": offset });
        let page = api
            .request(&format!("CONSUMER.LIST.{stream}"), &request)
            .await?;
        // A cluster lists a consumer as missing while it has no leader.
        let mut missing = page["missing"].as_array().into_iter().flatten();
        if missing.any(|name| name.as_str().is_some_and(|name| name.starts_with(prefix))) {
            return Err(RequestError::TimedOut.into());
        }
        let infos = page["consumers"].as_array().map_or(&[][..], Vec::as_slice);
        for info in infos {
            if let Some(name) = info["name"]
                .as_str()
                .filter(|name| name.starts_with(prefix))
            {
                existing.insert(name.to_owned(), last_reader(info).unwrap_or_default());
            }
        }
        offset += infos.len();
        if infos.is_empty() || page["total"].as_u64() <= Some(offset as u64) {
            break;
        }
    }
    Ok(existing)
}

fn last_reader(info: &Value) -> Option<StreamReader> {
    let config = &info["config"];
    let description = config["description"].as_str().unwrap_or_default();
    let names = description.strip_prefix("route ").unwrap_or_default();
    let (route, destination) = names.rsplit_once(" to ").unwrap_or_default();
    let filters = filter_subjects(config);
    let filters = filters.iter().map(|filter| Subject::parse(filter).ok());
    Some(StreamReader {
        route: route.into(),
        destination: destination.into(),
        filters: filters.collect::<Option<_>>()?,
    })
}

/// Pairs routes with consumers, the most similar first, and returns this route's consumer.
fn assign<'a>(
    consumer: &DefaultConsumer,
    existing: &'a HashMap<String, StreamReader>,
) -> Option<&'a str> {
    let mut pairs = Vec::new();
    for reader in consumer.others.iter().chain([&consumer.reader]) {
        for (name, last) in existing {
            let similarity = similarity(reader, last);
            pairs.extend(similarity.map(|rank| (Reverse(rank), &reader.route, name.as_str())));
        }
    }
    pairs.sort_unstable();
    let (mut routes, mut names) = (HashSet::new(), HashSet::new());
    for (_, route, name) in pairs {
        if routes.contains(route) || !names.insert(name) {
            continue;
        }
        if *route == consumer.reader.route {
            return Some(name);
        }
        routes.insert(route);
    }
    None
}

/// Ranks how likely it is that `reader` is an edited version of the route `last`. Returns `None` if
/// they are unrelated.
fn similarity(reader: &StreamReader, last: &StreamReader) -> Option<[bool; 4]> {
    let (reader_filters, last_filters) = (&reader.filters, &last.filters);
    let same_name = reader.route == last.route;
    let same_destination = reader.destination == last.destination;
    let same_filters = reader_filters
        .iter()
        .all(|filter| last_filters.contains(filter))
        && last_filters
            .iter()
            .all(|filter| reader_filters.contains(filter));
    let overlaps = |one: &Subject| {
        last_filters
            .iter()
            .any(|two| overlap(one.as_str(), two.as_str()))
    };
    let shares_messages =
        reader_filters.is_empty() || last_filters.is_empty() || reader_filters.iter().any(overlaps);
    let is_same_flow = same_destination && same_filters;
    (same_name || shares_messages).then_some([
        is_same_flow,
        same_name,
        same_destination,
        same_filters,
    ])
}

/// Derives an unused consumer name from the route's name. The first candidate may be taken by a
/// route that was renamed, in which case the name is hashed again.
fn unused_name(consumer: &DefaultConsumer, existing: &HashMap<String, StreamReader>) -> String {
    let mut digest = Sha256::digest(consumer.reader.route.as_bytes());
    loop {
        let suffix = u32::from_be_bytes(digest.first_chunk().copied().unwrap_or_default());
        let name = format!("{}{suffix:08x}", consumer.prefix);
        if !existing.contains_key(&name) {
            return name;
        }
        digest = Sha256::digest(digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `ROUTE DESTINATION FILTER`.
    fn reader(text: &str) -> StreamReader {
        let mut words = text.split(' ');
        StreamReader {
            route: words.next().unwrap().into(),
            destination: words.next().unwrap().into(),
            filters: words.map(|word| Subject::parse(word).unwrap()).collect(),
        }
    }

    #[test]
    fn consumer_follows_its_route_through_edits() {
        // The consumers are named after their position in `before`, and `-` is a new one.
        let cases: &[(&str, &[&str], &[&str], &str)] = &[
            ("reordered", &["a x", "b y"], &["b y", "a x"], "10"),
            ("both renamed", &["a x", "b y"], &["d y", "c x"], "10"),
            ("names swapped", &["a x", "b y"], &["b x", "a y"], "01"),
            (
                "destination digests changed by an upgrade",
                &["a p", "b q"],
                &["b y", "a x"],
                "10",
            ),
            (
                "both had the same destination digest",
                &["a p", "b p"],
                &["b x", "a x"],
                "10",
            ),
            ("one removed", &["a x", "b x"], &["b x"], "1"),
            ("copy added", &["b x"], &["a x", "b x"], "-0"),
            ("old name reused", &["a x"], &["a y", "b x"], "-0"),
            ("filter replaced", &["a x s.1"], &["a x s.2"], "0"),
            (
                "all edited",
                &["a x s.1", "b x t"],
                &["c y s.>", "d y t"],
                "01",
            ),
            ("unrelated", &["a x s.1"], &["b x s.2"], "-"),
        ];
        for (case, before, after, expected) in cases {
            let named = before.iter().enumerate();
            let mut existing: HashMap<_, _> = named
                .map(|(index, text)| (index.to_string(), reader(text)))
                .collect();
            let mut assigned = String::new();
            for text in *after {
                let others = after.iter().filter(|other| *other != text);
                let consumer = DefaultConsumer {
                    prefix: "new-".into(),
                    reader: reader(text),
                    others: others.copied().map(reader).collect(),
                };
                let name = assign(&consumer, &existing).map(str::to_owned);
                assigned += name.as_deref().unwrap_or("-");
                let name = name.unwrap_or_else(|| unused_name(&consumer, &existing));
                existing.insert(name, consumer.reader);
            }
            assert_eq!(assigned, *expected, "{case}");
        }
    }
}
