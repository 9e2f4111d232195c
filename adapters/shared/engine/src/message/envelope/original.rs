//! The form in which a message arrived, which is what its dead letter holds.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Envelope;
use crate::message::headers::{Headers, HeadersError};

/// The entry of [`Envelope::name_values`] that marks them as a part of the original.
const INHERITED_ENTRY: &str = "@inherited";

/// The form of a message before its route changed it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Original {
    /// The message is as it arrived.
    #[default]
    Unchanged,
    /// The route has replaced these parts.
    Saved(Arc<OriginalParts>),
    /// The message has its final form, and no route changes it again. This applies to the messages
    /// of a queue.
    Unavailable,
}

/// The parts of a message that a route can replace. Stores write the fields in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalParts {
    /// `None` if the payload is unchanged.
    payload: Option<Bytes>,
    /// `None` if the headers are unchanged.
    headers: Option<Headers>,
    content_type: Option<Box<str>>,
    ordering_key: Option<Bytes>,
}

impl Original {
    /// Returns the parts that the route has replaced, if they were saved.
    #[must_use]
    pub const fn parts(&self) -> Option<&Arc<OriginalParts>> {
        match self {
            Self::Saved(parts) => Some(parts),
            Self::Unchanged | Self::Unavailable => None,
        }
    }
}

impl OriginalParts {
    /// Returns the size of the replaced payload, which is 0 if the payload is unchanged.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the size of the replaced payload and headers.
    pub(crate) fn bytes(&self) -> usize {
        self.payload_bytes() + self.headers.as_ref().map_or(0, Headers::bytes)
    }
}

impl Envelope {
    /// Lets `change` replace the payload, headers, content type and ordering key of an unchanged
    /// message, and saves what it has replaced.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        let payload = self.payload.clone();
        let headers = self.headers.clone();
        let content_type = self.content_type.clone();
        let ordering_key = self.ordering_key.clone();
        let result = change(self);
        self.original = Original::Saved(Arc::new(OriginalParts {
            payload: (!std::ptr::eq(&*payload, &*self.payload)).then_some(payload),
            headers: (headers != self.headers).then_some(headers),
            content_type,
            ordering_key,
        }));
        result
    }

    /// Returns the message as it arrived at its route, unless that form is
    /// [unavailable](Original::Unavailable).
    #[must_use]
    pub fn into_original(mut self) -> Self {
        match &self.original {
            Original::Unavailable => return self,
            Original::Unchanged => {}
            Original::Saved(parts) => {
                let parts = OriginalParts::clone(parts);
                self.payload = parts.payload.unwrap_or(self.payload);
                self.headers = parts.headers.unwrap_or(self.headers);
                self.content_type = parts.content_type;
                self.ordering_key = parts.ordering_key;
            }
        }
        self.original = Original::Unchanged;
        if self.name_values.get(INHERITED_ENTRY).is_none() {
            self.name_values = Headers::new();
        }
        self
    }

    /// Takes the name values of the message that this one is derived from. Its dead letter keeps
    /// them, because they cannot be computed again.
    pub fn inherit_name_values(&mut self, origin: &Self) {
        self.name_values = origin.name_values.clone();
        if !self.name_values.is_empty() {
            // At the size limit, a replay has to compute the values from this message.
            let _: Result<(), HeadersError> = self.name_values.push(INHERITED_ENTRY, "");
        }
    }

    /// Returns the headers with which the message arrived at its route.
    pub(crate) fn original_headers(&self) -> &Headers {
        let saved = self
            .original
            .parts()
            .and_then(|parts| parts.headers.as_ref());
        saved.unwrap_or(&self.headers)
    }

    /// Returns the payload bytes that the message occupies in a spool, including its original.
    #[must_use]
    pub fn spooled_bytes(&self) -> u64 {
        let original = self.original.parts();
        (self.payload.len() + original.map_or(0, |parts| parts.payload_bytes())) as u64
    }
}
