//! Splits the routes of a configuration at paths of the same gateway.
//!
//! A path changes only the wiring (`docs/guides/paths.md`), so a test of a direct route is also a
//! test of a writer and a reader. With `WEIDA_SPLIT=source` or `WEIDA_SPLIT=destination`,
//! [`GatewayBuilder`](crate::GatewayBuilder) splits every configuration that it writes.

use toml::{Table, Value};

/// The keys that govern only their own leg, so that both routes need them.
const KEYS_OF_BOTH: [&str; 4] = [
    "enabled",
    "allow_cycle",
    "max_message_bytes",
    "topic_mapping",
];
/// The keys that a writer can apply for its readers.
const SELECTING_KEYS: [&str; 4] = ["when", "timeout", "retain", "dedup"];
/// The same, unless the reader needs the message as it has arrived.
const CHANGING_KEYS: [&str; 4] = ["split", "transform", "headers", "report"];

/// The place of the path in a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// The reader does the route's work. Routes from the same MQTT or HTTP source share one writer.
    AtSource,
    /// The writer filters and transforms the messages, and has the `timeout`.
    AtDestination,
}

impl Cut {
    /// Returns the value of `WEIDA_SPLIT`.
    pub(crate) fn from_env() -> Option<Self> {
        match &*std::env::var("WEIDA_SPLIT").ok()? {
            "source" => Some(Self::AtSource),
            "destination" => Some(Self::AtDestination),
            other => panic!("WEIDA_SPLIT is {other:?}, but must be `source` or `destination`"),
        }
    }

    /// Replaces each one-way route `NAME` with the writer `NAME-in` and the reader `NAME`, which meet
    /// at the path `/NAME-in`. Returns text that has no routes, or is not TOML, unchanged.
    #[must_use]
    pub fn apply(self, text: &str) -> String {
        let mut config: Table = text.parse().unwrap_or_default();
        let Some(Value::Array(mut routes)) = config.remove("route") else {
            return text.to_owned();
        };
        let mut writers = Vec::new();
        for route in routes.iter_mut().filter_map(Value::as_table_mut) {
            if can_split(route, &config) {
                let has_slashes = has_slashes(&route["from"], &config);
                self.split(route, has_slashes, &mut writers);
            }
        }
        routes.extend(writers.into_iter().map(Value::Table));
        config.insert("route".into(), routes.into());
        config.to_string()
    }

    /// Turns `route` into a reader, and adds its source to `writers`.
    fn split(self, route: &mut Table, has_slashes: bool, writers: &mut Vec<Table>) {
        let mut writer = Table::new();
        let mut copied = KEYS_OF_BOTH.to_vec();
        let mut moved = vec!["from"];
        if self == Self::AtDestination {
            copied.extend(["lookup", "protobuf"]);
            moved.extend(SELECTING_KEYS);
            if !reads_message(route) {
                moved.extend(CHANGING_KEYS);
            }
        }
        let entry = |key: &str, value: Option<Value>| Some((key.to_owned(), value?));
        let copy = |key| entry(key, route.get(key).cloned());
        writer.extend(copied.into_iter().filter_map(copy));
        let take = |key| entry(key, route.remove(key));
        writer.extend(moved.into_iter().filter_map(take));

        let filters = filters(&writer["from"]);
        let is_shared = self == Self::AtSource && has_slashes && !filters.is_empty();
        let is_same = |other: &&mut Table| is_shared && source_of(other) == source_of(&writer);
        let path = if let Some(shared) = writers.iter_mut().find(is_same) {
            let mut all = self::filters(&shared["from"]);
            all.extend(filters.iter().cloned());
            all.sort();
            all.dedup();
            shared["from"]["topic"] = all.into();
            shared["to"]["weida"].clone()
        } else {
            let name = format!("{}-in", text(route.get("name")));
            let path = Value::from(format!("/{name}"));
            let to = Table::from_iter([("weida".to_owned(), path.clone())]);
            writer.extend([("name".into(), name.into()), ("to".into(), to.into())]);
            writers.push(writer);
            path
        };

        let mut from = Table::new();
        from.insert("weida".into(), path);
        from.insert("pattern".into(), "subscribe".into());
        // Elsewhere, a name without wildcards can be that of a Kafka topic or a ZeroMQ prefix.
        if is_shared || filters.iter().any(|f| f.contains(['+', '*', '#', '>'])) {
            let filters = filters.iter().map(|filter| at_path(filter, has_slashes));
            from.insert("topic".into(), Vec::from_iter(filters).into());
        }
        route.insert("from".into(), from.into());
    }
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

/// Returns the `[[broker]]` or `[[listener]]` of a route's `from` or `to`.
fn component<'a>(end: &Value, config: &'a Table) -> Option<&'a Value> {
    let keys = ["broker", "listener", "socket"];
    let name = keys.iter().find_map(|key| end.get(key))?;
    let lists = keys.iter().filter_map(|key| config.get(*key)?.as_array());
    lists
        .flatten()
        .find(|table| table.get("name") == Some(name))
}

/// A path carries no requests, and `otherwise` compares the sources of routes.
fn can_split(route: &Table, config: &Table) -> bool {
    let is_one_way = |end: &Value| {
        let socket = component(end, config).and_then(|table| table.get("pattern"));
        let pattern = text(end.get("pattern").or(socket));
        let patterns = ["request", "reply", "req", "rep", "dealer", "router"];
        end.get("reply").is_none() && !patterns.contains(&pattern)
    };
    let ends = ["from", "to"].map(|key| route.get(key));
    ends.iter().all(|end| end.is_some_and(is_one_way)) && !route.contains_key("otherwise")
}

/// Returns whether a source has MQTT's filters.
fn has_slashes(from: &Value, config: &Table) -> bool {
    component(from, config).is_some_and(|table| {
        let kind = table.get("protocol").or_else(|| table.get("url"));
        let kind = kind.map(Value::to_string).unwrap_or_default();
        let kind = kind.trim_start_matches(['[', '"', '\'']);
        kind.starts_with("mqtt") || kind.starts_with("http")
    })
}

fn filters(from: &Value) -> Vec<String> {
    match from.get("topic").or_else(|| from.get("subject")) {
        Some(Value::Array(list)) => list.iter().map(|one| text(Some(one)).into()).collect(),
        Some(one) => vec![text(Some(one)).into()],
        None => Vec::new(),
    }
}

/// Returns a writer without the keys in which those that could be one may differ.
fn source_of(writer: &Table) -> Table {
    let mut source = writer.clone();
    source.retain(|key, _| key != "name" && key != "to");
    if let Some(topic) = source["from"].get_mut("topic") {
        *topic = "".into();
    }
    source
}

/// Returns a filter in weida's spelling.
fn at_path(filter: &str, has_slashes: bool) -> String {
    if !has_slashes {
        return filter.replace('>', "#");
    }
    let levels = filter.split('/').map(|level| match level {
        "+" => "*".to_owned(),
        _ => level.replace('.', "%2E").replace('*', "%2A"),
    });
    Vec::from_iter(levels).join(".")
}

/// Returns whether the names or columns of a route depend on a message's payload or headers.
fn reads_message(route: &Table) -> bool {
    let names = ["to", "ordering_key"].map(|key| route.get(key).map(Value::to_string));
    let names = String::from_iter(names.into_iter().flatten());
    let variables = [
        "json", "cbor", "form", "payload", "protobuf", "meta", "headers",
    ];
    let mut words = names.split(|symbol: char| !symbol.is_alphanumeric());
    words.any(|word| variables.contains(&word))
}
