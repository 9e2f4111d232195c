//! Shows what a route's destination gets for a message. Taps and route tests share it.

use weida_engine::adapter::{Preview, SinkCaps};
use weida_engine::conceal;
use weida_engine::message::cloud_events::Binding;
use weida_engine::{Envelope, Headers, NameRejected, Route};

use crate::config::RouteConfig;

/// Stands in for a hidden value while a request is built. Unlike `***`, no encoding changes it.
const STAND_IN: &str = "0hidden0value0";

/// The destination of a route.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(super) route: Route,
    pub(super) sink: SinkCaps,
    pub(super) binding: Option<Binding>,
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
        Self {
            route: config.route.clone(),
            sink: config.sink.clone(),
            binding: Binding::of(config.to.adapter.protocol),
            label: config.destination_label.clone(),
        }
    }

    /// Returns whether the value of an expression in `to` is hidden. A request's path or query may
    /// take each device's token from a lookup table.
    pub(crate) fn hides(&self, expression: &str) -> bool {
        let mut words = expression.split(|symbol: char| !symbol.is_alphanumeric() && symbol != '_');
        self.sink.syntax.is_http_path() && words.any(|word| word == "lookup")
    }

    /// Like [`exact_preview`](Self::exact_preview), with `***` for the [hidden](Self::hides) values
    /// in the name and the request.
    pub(crate) fn preview(&self, envelope: &Envelope) -> Result<Preview, NoOutput> {
        let mut preview = self.exact_preview(envelope)?;
        if envelope
            .name_values
            .iter()
            .any(|(expression, _)| self.hides(expression))
        {
            let masked = self.with_stand_ins(envelope, preview.clone());
            let mask = |text: &str| text.replace(STAND_IN, "***");
            let name = masked.as_ref().map(|masked| masked.name.as_str());
            preview.name = mask(name.unwrap_or(STAND_IN));
            preview.request = masked.and_then(|masked| masked.request.as_deref().map(mask));
        }
        for text in std::iter::once(&mut preview.name).chain(&mut preview.request) {
            *text = conceal::path_variables(text).into_owned();
        }
        Ok(preview)
    }

    /// Builds the name and the request of `preview` again, without the hidden values.
    fn with_stand_ins(&self, envelope: &Envelope, mut preview: Preview) -> Option<Preview> {
        let Self { route, sink, .. } = self;
        let mut masked = envelope.clone();
        masked.name_values = Headers::new();
        for (expression, value) in envelope.name_values.iter() {
            let shown = if self.hides(expression) {
                STAND_IN
            } else {
                value
            };
            masked.name_values.push(expression, shown).ok()?;
        }
        preview.name = route.destination_name(&masked, &sink.reserved).ok()?;
        let changes = sink.preview.as_ref()?;
        changes.apply(route, &masked, &mut preview).ok()?;
        Some(preview)
    }

    /// Returns what the destination gets for a message that has passed the route's rules.
    pub(crate) fn exact_preview(&self, envelope: &Envelope) -> Result<Preview, NoOutput> {
        let Self { route, sink, .. } = self;
        let name = route.destination_name(envelope, &sink.reserved);
        let translated = self.binding.map(|binding| envelope.to_binding(binding));
        let outgoing = translated.as_deref().unwrap_or(envelope);
        let headers = outgoing.headers.iter();
        let mut preview = Preview {
            name: name.map_err(NoOutput::Name)?,
            request: None,
            content_type: outgoing.content_type.as_deref().map(str::to_owned),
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
