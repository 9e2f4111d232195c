//! Shows what a route's destination gets for a message. Taps and route tests share it.

use weida_engine::adapter::{Preview, SinkCaps};
use weida_engine::{Envelope, NameRejected, Route};

use crate::config::RouteConfig;

/// The keys of a `to` table that name an object at a broker, apart from the topic.
const OBJECT_KEYS: [&str; 6] = ["exchange", "queue", "address", "stream", "bucket", "table"];

/// The destination of a route.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(super) route: Route,
    pub(super) sink: SinkCaps,
    /// The text for operators, such as `broker plant, queue readings`.
    pub(super) label: String,
}

/// The reason why a destination gets nothing for a message.
#[derive(Debug)]
pub(crate) enum NoOutput {
    /// The message has no valid name at the destination.
    Name(NameRejected),
    /// The sink cannot convert the message.
    Rejected(NameRejected),
    /// The message has nothing that the destination's format holds.
    Empty,
}

impl Destination {
    pub(crate) fn new(config: &RouteConfig) -> Self {
        let to = &config.to;
        let mut parts = vec![match (to.adapter.end_key, &config.sink.address) {
            (Some(key), Some(address)) => format!("{key} {address}"),
            _ => format!("{} {}", to.adapter.role.as_str(), to.instance),
        }];
        let table = to.section.to_json();
        for key in OBJECT_KEYS {
            let name = table[key].as_str().filter(|name| !name.is_empty());
            parts.extend(name.map(|name| format!("{key} {name}")));
        }
        Self {
            route: config.route.clone(),
            sink: config.sink.clone(),
            label: parts.join(", "),
        }
    }

    /// Returns what the destination gets for a message that has passed the route's rules.
    pub(crate) fn preview(&self, envelope: &Envelope) -> Result<Preview, NoOutput> {
        let Self { route, sink, .. } = self;
        let name = route.destination_name(envelope, &sink.reserved);
        let headers = envelope.headers.iter();
        let mut preview = Preview {
            name: name.map_err(NoOutput::Name)?,
            request: None,
            content_type: envelope.content_type.as_deref().map(str::to_owned),
            headers: headers
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            payload: envelope.payload.clone(),
        };
        if let Some(encoder) = &sink.payload_encoder {
            let payload = encoder
                .encode(route, envelope)
                .map_err(NoOutput::Rejected)?;
            preview.payload = payload.ok_or(NoOutput::Empty)?;
        }
        if let Some(changes) = &sink.preview {
            changes
                .apply(route, envelope, &mut preview)
                .map_err(NoOutput::Rejected)?;
        }
        Ok(preview)
    }
}
