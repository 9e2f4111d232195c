//! Converts the dynamic shovels in a RabbitMQ definitions export, for `weida-gateway import
//! shovel`.

mod streams;
mod uri;

use std::collections::HashMap;
use std::path::Path;

use serde_json::{Map, Value};
use weida_engine::adapter::import::{Conversion, ImportError, Importer, Origin, Table, read_text};
use weida_engine::adapter::setup::toml_string;
use weida_engine::config::files::text_file;

use self::streams::Streams;

/// The converter for the output of `rabbitmqctl export_definitions`.
pub const IMPORTER: Importer = Importer {
    name: "shovel",
    about: "a RabbitMQ definitions export (JSON) with dynamic shovels",
    convert,
};

/// The protocol of one end of a shovel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Amqp091,
    Amqp10,
}

/// The reason why a shovel is left out.
#[derive(Debug, thiserror::Error)]
enum ShovelError {
    #[error("`{0}` is missing or invalid")]
    Invalid(String),
    #[error("the gateway has no equivalent of `{0}`")]
    Unsupported(String),
}

/// One shovel during its conversion.
#[derive(Debug)]
struct Shovel {
    /// The keys that have not been converted yet.
    keys: Map<String, Value>,
    notes: Vec<String>,
}

fn convert(path: &Path) -> Result<Conversion, ImportError> {
    let text = read_text(path, text_file::decode)?;
    let origin = |line: usize| Origin {
        file: path.into(),
        line: line.max(1),
    };
    let invalid = |line, message: String| ImportError::Invalid(origin(line).note(message));
    let root: Value = serde_json::from_str(&text)
        .map_err(|error| invalid(error.line(), format!("invalid JSON: {error}")))?;
    let parameters = root["parameters"].as_array().map_or(&[][..], Vec::as_slice);
    if !parameters
        .iter()
        .any(|entry| entry["component"] == "shovel")
    {
        let message = "no dynamic shovel is in `parameters`; static shovels are not exported";
        return Err(invalid(1, message.to_owned()));
    }
    let mut out = Conversion::default();
    let mut brokers = HashMap::new();
    let streams = Streams::new(&root);
    // serde_json keeps no positions, so each entry is found by its `component` key.
    let starts = text
        .match_indices("\"component\"")
        .map(|(offset, _)| offset);
    let mut starts = starts.fuse();
    let mut line = 1;
    let mut counted = 0;
    for entry in parameters {
        if let Some(start) = starts.next() {
            line += text[counted..start].matches('\n').count();
            counted = start;
        }
        let [component, name] = ["component", "name"].map(|key| entry[key].as_str().unwrap_or(""));
        let mut shovel = Shovel {
            keys: entry["value"].as_object().cloned().unwrap_or_default(),
            notes: Vec::new(),
        };
        if component != "shovel" {
            shovel.notes.push("not converted".to_owned());
        } else if let Err(error) = shovel.convert(name, &streams, &mut brokers, &mut out) {
            shovel.notes = vec![format!("left out: {error}")];
        }
        let note = |message| origin(line).note(format!("{component} {name:?}: {message}"));
        out.notes.extend(shovel.notes.into_iter().map(note));
    }
    if out
        .tables
        .iter()
        .any(|(_, table)| table.get("password").is_some())
    {
        let gateway = Table::default().set("allow_inline_secrets", true).clone();
        out.tables.insert(0, ("[gateway]", gateway));
    }
    Ok(out)
}

impl Shovel {
    /// Adds the route, and the brokers that are not in `brokers`, which maps settings to names.
    fn convert(
        &mut self,
        name: &str,
        streams: &Streams<'_>,
        brokers: &mut HashMap<String, String>,
        out: &mut Conversion,
    ) -> Result<(), ShovelError> {
        let from_protocol = self.protocol("src")?;
        let to_protocol = self.protocol("dest")?;
        let from_broker = self.broker("src-uri", from_protocol)?;
        let to_broker = self.broker("dest-uri", to_protocol)?;
        let stream = streams.source_of(&self.keys, &from_broker.vhost);
        let mut source = self.source(from_protocol)?;
        if let Some(stream) = stream {
            stream.convert(&mut source, &mut self.notes);
        }
        let sink = self.sink(to_protocol, from_protocol)?;
        let mut route = Table::default();
        route.text("name", out.unique_name(name));
        for (key, mut broker, mut end) in [("from", from_broker, source), ("to", to_broker, sink)] {
            let name = brokers.entry(broker.table.to_string()).or_insert_with(|| {
                let name = out.unique_name(&broker.label);
                broker.table.text("name", &name);
                out.tables.push(("[[broker]]", broker.table));
                name
            });
            route.set(key, end.text("broker", name));
        }
        // A shovel moves whatever the broker accepts.
        route.text("max_message_bytes", "128MiB");
        self.route_settings(&mut route);
        out.tables.push(("[[route]]", route));
        for (key, value) in &self.keys {
            let is_empty = value.as_object().is_some_and(Map::is_empty)
                || value.as_array().is_some_and(Vec::is_empty);
            if !is_empty && *value != false {
                self.notes.push(format!("`{key}` is not converted"));
            }
        }
        Ok(())
    }

    fn text(&mut self, key: &str) -> Result<Option<String>, ShovelError> {
        match self.keys.remove(key) {
            Some(Value::String(text)) => Ok(Some(text)),
            None => Ok(None),
            Some(_) => Err(ShovelError::Invalid(key.to_owned())),
        }
    }

    fn required(&mut self, key: &str) -> Result<String, ShovelError> {
        self.text(key)?
            .ok_or_else(|| ShovelError::Invalid(key.to_owned()))
    }

    /// Removes a key and its name in older versions.
    fn take(&mut self, key: &str, old: &str) -> Option<Value> {
        let old = self.keys.remove(old);
        self.keys.remove(key).or(old)
    }

    /// Removes a table of arguments, and returns it unless it is empty.
    fn arguments(&mut self, key: &str) -> Result<Option<Table>, ShovelError> {
        let mut table = Table::default();
        let value = self.keys.remove(key).unwrap_or_default();
        for (name, value) in value.as_object().into_iter().flatten() {
            let value = toml_value(value).ok_or_else(|| ShovelError::Invalid(key.to_owned()))?;
            table.set(&toml_string(name), value);
        }
        Ok(Some(table).filter(|table| *table != Table::default()))
    }

    fn protocol(&mut self, side: &str) -> Result<Protocol, ShovelError> {
        let key = format!("{side}-protocol");
        match self.text(&key)?.as_deref() {
            None | Some("amqp091" | "local") => Ok(Protocol::Amqp091),
            Some("amqp10") => Ok(Protocol::Amqp10),
            Some(_) => Err(ShovelError::Invalid(key)),
        }
    }

    fn broker(&mut self, key: &str, protocol: Protocol) -> Result<uri::BrokerTable, ShovelError> {
        let value = self.keys.remove(key).unwrap_or_default();
        let list = value
            .as_array()
            .map_or_else(|| std::slice::from_ref(&value), Vec::as_slice);
        let uris: Vec<_> = list.iter().filter_map(Value::as_str).collect();
        uri::convert(key, &uris, protocol, &mut self.notes)
    }

    fn source(&mut self, protocol: Protocol) -> Result<Table, ShovelError> {
        let mut table = starting_with("broker");
        if protocol == Protocol::Amqp10 {
            table.text("address", self.required("src-address")?);
        } else if let Some(exchange) = self.text("src-exchange")? {
            let key = self.text("src-exchange-key")?.unwrap_or_default();
            table.text("exchange", exchange).text("topic", key);
            // The shovel's own queue ends with its connection.
            self.notes.push(
                "the route's queue is durable, so it collects messages while the gateway is down"
                    .to_owned(),
            );
            self.notes.push(
                "start the gateway before you delete this shovel, because nothing keeps the \
                 exchange's messages in between"
                    .to_owned(),
            );
        } else {
            table.text("queue", self.required("src-queue")?);
            self.declaration("src", &mut table)?;
        }
        if protocol == Protocol::Amqp091
            && let Some(arguments) = self.arguments("src-consumer-args")?
        {
            table.set("arguments", arguments);
        }
        let count = self.take("src-prefetch-count", "prefetch-count");
        if let Some(count) = count.as_ref().and_then(Value::as_u64) {
            let key = match protocol {
                Protocol::Amqp091 => "prefetch",
                Protocol::Amqp10 => "credit",
            };
            let max = u64::from(u16::MAX);
            table.set(key, if count == 0 { max } else { count.min(max) });
        }
        Ok(table)
    }

    /// Converts the way in which one side's queue is declared.
    fn declaration(&mut self, side: &str, table: &mut Table) -> Result<(), ShovelError> {
        let key = format!("{side}-queue-args");
        let named = [
            ("x-queue-type", "type"),
            ("x-dead-letter-exchange", "dead_letter_exchange"),
            ("x-dead-letter-routing-key", "dead_letter_routing_key"),
        ];
        let mut declare = Table::default();
        // Of these, a destination has a key only for the type.
        for (old, new) in named.into_iter().take(if side == "src" { 3 } else { 1 }) {
            let arguments = self.keys.get_mut(&key).and_then(Value::as_object_mut);
            if let Some(Value::String(text)) = arguments.and_then(|all| all.remove(old)) {
                declare.text(new, text);
            }
        }
        if let Some(arguments) = self.arguments(&key)? {
            declare.set("arguments", arguments);
        }
        if self.keys.remove(&format!("{side}-predeclared")) == Some(Value::Bool(true)) {
            table.text("topology", "passive");
        } else if declare != Table::default() {
            table.set("declare", declare).text("topology", "if-missing");
        }
        Ok(())
    }

    fn sink(&mut self, protocol: Protocol, source: Protocol) -> Result<Table, ShovelError> {
        let mut table = starting_with("broker");
        if protocol == Protocol::Amqp10 {
            table.text("address", self.required("dest-address")?);
            return Ok(table);
        }
        if let Some(queue) = self.text("dest-queue")? {
            table.text("queue", queue);
            self.declaration("dest", &mut table)?;
            return Ok(table);
        }
        self.keys.remove("dest-predeclared");
        let exchange = match source {
            Protocol::Amqp091 => self.text("dest-exchange")?,
            Protocol::Amqp10 => Some(self.required("dest-exchange")?),
        };
        table.text("exchange", exchange.as_deref().unwrap_or("{exchange}"));
        match self.text("dest-exchange-key")?.as_deref() {
            Some("") => {
                let note = "a route cannot set an empty routing key, so messages keep their own";
                self.notes.push(note.to_owned());
                // Their own key may match no binding, and the broker must not discard them then.
                return Ok(table);
            }
            Some(key) => {
                table.text("topic", key.replace('{', "{{").replace('}', "}}"));
            }
            None => {}
        }
        // A shovel lets the broker discard a message that matches no binding.
        table.set("mandatory", false);
        Ok(table)
    }

    fn route_settings(&mut self, route: &mut Table) {
        // Every route acknowledges after the confirm, and reconnects with a backoff.
        self.take("ack-mode", "reconnect-delay");
        if self
            .take("src-delete-after", "delete-after")
            .is_some_and(|value| value != "never")
        {
            route.set("enabled", false);
            let note =
                "the route is disabled, because it would not stop as `src-delete-after` asks";
            self.notes.push(note.to_owned());
        }
        let headers = self.keys.get("dest-application-properties");
        let is_text = |headers: &&Map<_, Value>| headers.values().all(Value::is_string);
        if headers.and_then(Value::as_object).filter(is_text).is_some()
            && let Ok(Some(headers)) = self.arguments("dest-application-properties")
        {
            route.set("headers.set", headers);
        }
    }
}

/// Returns a table whose first key is `key`, which the caller sets later.
fn starting_with(key: &str) -> Table {
    Table::default().text(key, "").clone()
}

fn toml_value(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(toml_string(text)),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => number.as_i64().map(|number| number.to_string()),
        Value::Array(items) => {
            let items: Option<Vec<_>> = items.iter().map(toml_value).collect();
            Some(format!("[{}]", items?.join(", ")))
        }
        Value::Null | Value::Object(_) => None,
    }
}
