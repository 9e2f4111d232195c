//! Reduces a response to states and counters for a caller without credentials.
//!
//! Any text can hold a secret: a key in an expression, or a payload that a server has quoted. So a
//! text is left out unless a [`Summary`] names its field, which also holds for fields that are
//! added later.

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde_json::Value;

use super::access::Caller;

/// The fields of an object, or of each object in a list, that remain besides numbers and booleans.
#[derive(Debug)]
pub(super) struct Summary {
    /// The fields that remain whole: the gateway's own words, and names of routes, brokers,
    /// listeners and queues.
    whole: &'static [&'static str],
    /// The fields that are reduced in turn.
    nested: &'static [(&'static str, &'static Self)],
}

pub(super) static STATUS: Summary = Summary {
    whole: &["state", "version"],
    nested: &[
        ("alarms", &Summary::of(&["code", "severity", "subject"])),
        ("store_usage", &Summary::of(&["kind", "name", "limit"])),
        ("cluster", &Summary::of(&["role"])),
        ("listeners", &LISTENER),
        ("brokers", &BROKER),
        ("routes", &ROUTE),
    ],
};

pub(super) static LISTENER: Summary = Summary::of(&["name", "protocol", "refused"]);
pub(super) static BROKER: Summary = Summary::of(&["name", "protocol", "state"]);
pub(super) static ROUTE: Summary = Summary::of(&["name", "state", "dropped", "lost"]);

pub(super) static LISTENERS: Summary = Summary {
    whole: &["cursor"],
    nested: &[("items", &LISTENER)],
};

pub(super) static BROKERS: Summary = Summary {
    whole: &["cursor"],
    nested: &[("items", &BROKER)],
};

pub(super) static ROUTES: Summary = Summary {
    whole: &["cursor"],
    nested: &[("items", &ROUTE)],
};

pub(super) static QUEUES: Summary = Summary {
    whole: &["cursor"],
    nested: &[("items", &Summary::of(&["path", "kind", "routes"]))],
};

impl Summary {
    const fn of(whole: &'static [&'static str]) -> Self {
        Self { whole, nested: &[] }
    }

    fn reduce(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.reduce(item)),
            Value::Object(fields) => fields.retain(|name, field| {
                if let Some((_, summary)) = self.nested.iter().find(|(key, _)| key == name) {
                    summary.reduce(field);
                    return true;
                }
                field.is_number() || field.is_boolean() || self.whole.contains(&name.as_str())
            }),
            Value::String(_) => *value = Value::Null,
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Reduces a successful JSON response to `summary` if the caller is anonymous.
pub(super) async fn apply(
    State(summary): State<&'static Summary>,
    request: Request,
    next: Next,
) -> Response {
    let caller = request.extensions().get::<Caller>();
    let is_anonymous = caller.is_none_or(Caller::is_anonymous);
    let response = next.run(request).await;
    if !is_anonymous || response.status() != StatusCode::OK {
        return response;
    }
    let body = to_bytes(response.into_body(), usize::MAX).await;
    let Ok(mut value) = serde_json::from_slice(&body.unwrap_or_default()) else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    summary.reduce(&mut value);
    axum::Json(value).into_response()
}
