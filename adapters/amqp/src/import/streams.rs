//! Recognizes a shovel that reads a stream. Unlike a queue, a stream gives each reader every
//! message, and a new reader starts at its end.

use std::collections::HashSet;

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use weida_engine::adapter::import::Table;

use crate::stream::STREAM_OFFSET;

const QUEUE_TYPE: &str = "x-queue-type";

/// The virtual hosts and names of the streams that an export declares.
#[derive(Debug)]
pub(super) struct Streams<'a>(HashSet<(Option<&'a str>, &'a str)>);

/// A shovel's source that is a stream.
#[derive(Debug)]
pub(super) struct StreamSource {
    /// Whether the shovel says where to start.
    has_offset: bool,
}

impl<'a> Streams<'a> {
    pub(super) fn new(export: &'a Value) -> Self {
        let queues = export["queues"].as_array().into_iter().flatten();
        let is_stream = |queue: &&Value| {
            queue["type"] == "stream" || queue["arguments"][QUEUE_TYPE] == "stream"
        };
        // The export of a single virtual host does not name it.
        let key = |queue: &'a Value| Some((queue["vhost"].as_str(), queue["name"].as_str()?));
        Self(queues.filter(is_stream).filter_map(key).collect())
    }

    /// Returns the source of the shovel with these keys, if it is a stream in `vhost`.
    pub(super) fn source_of(&self, keys: &Map<String, Value>, vhost: &str) -> Option<StreamSource> {
        let argument = |key: &str, name: &str| keys.get(key)?.get(name);
        let has_offset = argument("src-consumer-args", STREAM_OFFSET).is_some();
        let declares_stream =
            argument("src-queue-args", QUEUE_TYPE).is_some_and(|kind| kind == "stream");
        let is_exported = queue_name(keys).is_some_and(|name| {
            self.0.contains(&(Some(vhost), &*name)) || self.0.contains(&(None, &*name))
        });
        (has_offset || declares_stream || is_exported).then_some(StreamSource { has_offset })
    }
}

/// Returns the queue in `src-queue`, or in one of RabbitMQ's forms of `src-address`.
fn queue_name(keys: &Map<String, Value>) -> Option<String> {
    if let Some(queue) = keys.get("src-queue") {
        return queue.as_str().map(str::to_owned);
    }
    let address = keys.get("src-address")?.as_str()?;
    let mut prefixes = ["/queues/", "/queue/", "/amq/queue/"].into_iter();
    let name = prefixes.find_map(|prefix| address.strip_prefix(prefix));
    let name = percent_decode_str(name.unwrap_or(address)).decode_utf8();
    name.ok().map(String::from)
}

impl StreamSource {
    /// Completes the route's `from`, and says how to switch over.
    pub(super) fn convert(&self, from: &mut Table, notes: &mut Vec<String>) {
        if self.has_offset {
            notes.push(format!(
                "the route starts at the shovel's `{STREAM_OFFSET}`, so it may copy old messages \
                 again; to copy only new ones, replace that argument with `start = \"next\"`"
            ));
        } else {
            from.text("start", "next");
        }
        notes.push(
            "the source is a stream, and a route that starts at its end skips what came before: \
             start the gateway first, and delete the shovel when it has caught up; both copy each \
             message until then"
                .to_owned(),
        );
    }
}
