//! The ways in which a sink changes a message for its destination.

use std::fmt;

use bytes::Bytes;

use crate::dyn_eq::{DynEq, compare_by_value};
use crate::{Envelope, NameRejected, Route};

/// A template of a sink for text that is not a name, in the syntax
/// [`TEXT`](crate::message::names::TEXT).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextTemplate {
    /// The key of the `to` table that holds the template.
    pub key: &'static str,
    /// The template.
    pub text: String,
    /// Whether the result tells which series a message belongs to, as a tag does. `report` tracks
    /// each series separately.
    pub names_series: bool,
}

/// Converts payloads to the format of a destination.
pub trait PayloadEncoder: DynEq + Send + Sync + fmt::Debug {
    /// Returns what the sink sends for a message, or `None` if the message has nothing to send.
    ///
    /// # Errors
    /// Fails if the format cannot hold the message.
    fn encode(&self, route: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected>;
}

compare_by_value!(PayloadEncoder);

/// What a destination gets for one message, as `tap` and `routes test` show it. It has neither the
/// login nor the headers that the gateway adds for itself.
#[derive(Debug, Clone)]
pub struct Preview {
    /// The topic, subject, routing key or path.
    pub name: String,
    /// The request that carries the message, such as a method and a URL. It is shown instead of the
    /// name, and has `***` for what may be a secret.
    pub request: Option<String>,
    /// The content type.
    pub content_type: Option<String>,
    /// The names and values of the headers.
    pub headers: Vec<(String, String)>,
    /// The payload, after the sink's [`PayloadEncoder`].
    pub payload: Bytes,
}

/// Describes how a sink changes messages, apart from its [`PayloadEncoder`].
pub trait SinkPreview: DynEq + Send + Sync + fmt::Debug {
    /// Changes `preview`, which holds the message as the route passes it to the sink.
    ///
    /// # Errors
    /// Fails if the sink would reject the message.
    fn apply(
        &self,
        route: &Route,
        envelope: &Envelope,
        preview: &mut Preview,
    ) -> Result<(), NameRejected>;
}

compare_by_value!(SinkPreview);

/// Identifies the value that a message replaces at a destination that keeps one value for each key,
/// such as a table's row or a retained message. A replay does not overwrite a newer value.
pub trait ValueKeys: DynEq + Send + Sync + fmt::Debug {
    /// Returns whether the message replaces a value. This is called for every message, so it must be
    /// cheap.
    fn has_key(&self, _route: &Route, _envelope: &Envelope) -> bool {
        true
    }

    /// Returns the parts of the key besides the message's [name](Route::destination_name), or `None`
    /// if they cannot be computed.
    fn key(&self, route: &Route, envelope: &Envelope) -> Option<Vec<String>>;
}

compare_by_value!(ValueKeys);
