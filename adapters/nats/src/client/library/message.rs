//! A message as async-nats received it, converted to the types of the codec.

use async_nats::{HeaderMap, HeaderValue};
use bytes::Bytes;

use crate::codec::{HeaderError, HeaderList};

/// A subject as async-nats received it.
pub(crate) use async_nats::Subject as Name;

/// Payloads smaller than this are copied out of the read buffer, so that a small queued message
/// does not keep the 64 KiB buffer alive.
const DETACH_BELOW: usize = 16 << 10;

/// A message received from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IncomingMessage {
    pub(crate) subject: Name,
    pub(crate) reply: Option<Name>,
    /// Empty if `header_error` is set.
    pub(crate) headers: HeaderList,
    /// Set if the headers are invalid or too large.
    pub(crate) header_error: Option<HeaderError>,
    /// The code and description, if this is a status message.
    pub(crate) status: Option<(u16, String)>,
    pub(crate) payload: Bytes,
    /// The size that counts toward the `max_bytes` of a pull request.
    pub(crate) size: usize,
}

impl IncomingMessage {
    pub(super) fn new(message: async_nats::Message) -> Self {
        let headers = message
            .headers
            .as_ref()
            .map_or(Ok(HeaderList::new()), from_map);
        let payload = match message.payload.len() {
            1..DETACH_BELOW => Bytes::copy_from_slice(&message.payload),
            _ => message.payload,
        };
        // A message with invalid headers is a delivery, whatever its status line claims.
        let status = match message.status {
            Some(status) if headers.is_ok() => Some(status.as_u16()),
            _ => None,
        };
        Self {
            subject: message.subject,
            reply: message.reply,
            header_error: headers.as_ref().err().copied(),
            headers: headers.unwrap_or_default(),
            status: status.map(|code| (code, message.description.unwrap_or_default())),
            payload,
            size: message.length,
        }
    }
}

/// Converts the library's headers. It does not keep their order, so they are sorted by name to be
/// deterministic.
fn from_map(map: &HeaderMap) -> Result<HeaderList, HeaderError> {
    let mut entries: Vec<(&str, &Vec<HeaderValue>)> = map
        .iter()
        .map(|(name, values)| (name.as_ref(), values))
        .collect();
    entries.sort_unstable_by_key(|(name, _)| *name);
    let mut headers = HeaderList::new();
    for (name, values) in entries {
        for value in values {
            headers.push(name, value.as_str())?;
        }
    }
    Ok(headers)
}
