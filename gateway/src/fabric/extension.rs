//! What the gateway writes into and reads from a weida header: topic, content type, trace, and its own keys 64–68
//! (`gateway.md` 8.3, DESIGN D15). Peers that do not know the keys skip them.
//!
//! | Key | Meaning |
//! | --- | --- |
//! | 64 | hops: length of 65 |
//! | 65 | via: ids of the gateways passed, 8 bytes each |
//! | 66 | headers: name, value, name, value, … |
//! | 67 | source label `protocol/listener`, informative, unproved |
//! | 68 | remaining lifetime in ms |

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    ExtensionItem, ExtensionValue, ExtensionsBuf, IncomingMeta, TraceContext, TransferMeta,
};
use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{
    DropCause, Envelope, GatewayId, Meta, MetaError, Reply, SessionRef, Trace, Via,
};
use weida_core::Topic;
use weida_core::trace::MAX_TRACESTATE_BYTES;

const HOPS: u64 = 64;
const VIA: u64 = 65;
const META: u64 = 66;
const LABEL: u64 = 67;
const LIFETIME: u64 = 68;

/// Longest source label, in bytes.
const MAX_LABEL_BYTES: usize = 128;

/// Writes headers for one route; what is the same for all of its messages is encoded once.
#[derive(Debug, Default)]
pub(super) struct Stamp {
    base: OnceLock<Base>,
}

/// Keys 64, 65 and 67 of a message that came straight from a foreign session.
#[derive(Debug)]
struct Base {
    source: Option<(&'static str, Box<str>)>,
    via: Via,
    extensions: ExtensionsBuf,
    /// Its headers, and the same keys with 66 among them: many sources say the same each time.
    headers: (Meta, ExtensionsBuf),
}

impl Stamp {
    /// The header of a message on its way to weida, without its topic.
    ///
    /// # Errors
    /// What cannot be written into a header: more or longer entries than it takes.
    pub(super) fn meta(&self, envelope: &Envelope) -> Result<TransferMeta, DropCause> {
        let trace = envelope.trace.as_deref();
        let mut meta = TransferMeta {
            content_type: envelope.content_type.as_deref().map(str::to_owned),
            trace: trace.and_then(|it| TraceContext::parse_traceparent(&it.parent).ok()),
            // One that is longer than the wire takes goes missing alone.
            tracestate: trace
                .and_then(|it| it.state.clone())
                .filter(|state| state.len() <= MAX_TRACESTATE_BYTES),
            extensions: match &envelope.given_up {
                None => self.keys(envelope, &envelope.meta)?,
                Some(given_up) => {
                    let mut headers = envelope.meta.clone();
                    for (name, value) in given_up.headers("gateway.") {
                        // Where the message's own headers take all the room they count more.
                        let _: Result<(), MetaError> = headers.push(name, value);
                    }
                    self.keys(envelope, &headers)?
                }
            },
            ..TransferMeta::default()
        };
        if let Some(at) = envelope.expires_at {
            let left = at.saturating_duration_since(Instant::now());
            // Rounded up: a message that still lives must not leave with a lifetime of 0.
            let millis = u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            insert(&mut meta.extensions, LIFETIME, &uint(millis))?;
        }
        Ok(meta)
    }

    /// The header of an answer on its way back to weida. Headers that do not fit are left out: the answer itself counts.
    pub(super) fn reply(&self, reply: &Reply) -> TransferMeta {
        let mut meta = TransferMeta {
            content_type: reply.content_type.as_deref().map(str::to_owned),
            ..TransferMeta::default()
        };
        if !reply.meta.is_empty() {
            let mut extensions = ExtensionsBuf::new();
            if insert(&mut extensions, META, &list(&reply.meta)).is_ok() {
                meta.extensions = extensions;
            }
        }
        meta
    }

    /// Keys 64 to 67.
    fn keys(&self, envelope: &Envelope, headers: &Meta) -> Result<ExtensionsBuf, DropCause> {
        let session = envelope.session.as_deref();
        if let Some(base) = self.base.get()
            && base.via == envelope.via
            && is_from(base.source.as_ref(), session)
        {
            return match &base.headers {
                (same, all) if same == headers => Ok(all.clone()),
                _ => with_headers(&base.extensions, headers),
            };
        }
        let extensions = encode_base(&envelope.via, session)?;
        let all = with_headers(&extensions, headers)?;
        // Only the first shape is kept; it is the common one.
        let _first = self.base.get_or_init(|| Base {
            source: session.map(|it| (it.adapter, it.listener.as_ref().into())),
            via: envelope.via.clone(),
            extensions,
            headers: (headers.clone(), all.clone()),
        });
        Ok(all)
    }
}

fn with_headers(base: &ExtensionsBuf, headers: &Meta) -> Result<ExtensionsBuf, DropCause> {
    let mut all = base.clone();
    if !headers.is_empty() {
        insert(&mut all, META, &list(headers))?;
    }
    Ok(all)
}

fn is_from(source: Option<&(&'static str, Box<str>)>, session: Option<&SessionRef>) -> bool {
    match (source, session) {
        (None, None) => true,
        (Some((adapter, listener)), Some(session)) => {
            *adapter == session.adapter && **listener == *session.listener
        }
        _ => false,
    }
}

fn encode_base(via: &Via, session: Option<&SessionRef>) -> Result<ExtensionsBuf, DropCause> {
    let mut extensions = ExtensionsBuf::new();
    if !via.is_empty() {
        insert(&mut extensions, HOPS, &uint(via.len() as u64))?;
        let ids = via
            .as_slice()
            .iter()
            .map(|id| ExtensionItem::Bytes(&id.0))
            .collect();
        insert(&mut extensions, VIA, &ExtensionValue::List(ids))?;
    }
    if let Some(session) = session {
        let mut label = format!("{}/{}", session.adapter, session.listener);
        if label.len() > MAX_LABEL_BYTES {
            let cut = (0..=MAX_LABEL_BYTES)
                .rev()
                .find(|at| label.is_char_boundary(*at));
            label.truncate(cut.unwrap_or(0));
        }
        insert(
            &mut extensions,
            LABEL,
            &ExtensionValue::Item(ExtensionItem::Text(&label)),
        )?;
    }
    Ok(extensions)
}

fn insert(
    extensions: &mut ExtensionsBuf,
    key: u64,
    value: &ExtensionValue<'_>,
) -> Result<(), DropCause> {
    extensions
        .insert(key, value)
        .map_err(|_over| DropCause::MetaTooLarge)
}

fn list(meta: &Meta) -> ExtensionValue<'_> {
    let texts = |(name, value)| [ExtensionItem::Text(name), ExtensionItem::Text(value)];
    ExtensionValue::List(meta.iter().flat_map(texts).collect())
}

const fn uint(value: u64) -> ExtensionValue<'static> {
    ExtensionValue::Item(ExtensionItem::Uint(value))
}

/// What a weida header says about a message that comes in.
#[derive(Debug, Default)]
pub(super) struct Described {
    /// `None` when the sender gave none.
    pub(super) topic: Option<Topic>,
    pub(super) content_type: Option<Box<str>>,
    pub(super) trace: Option<Box<Trace>>,
    pub(super) expires_at: Option<Instant>,
    pub(super) meta: Meta,
    pub(super) via: Via,
    /// Reserved names that were removed.
    pub(super) removed: usize,
}

/// Reads a header. Everything in it is the sender's claim; nothing here decides who it is [weida S8-2].
///
/// # Errors
/// The cause under which the message is refused. A key of ours in a shape we never write counts as absent.
pub(super) fn describe(meta: &IncomingMeta, now: Instant) -> Result<Described, DropCause> {
    let mut described = Described {
        topic: match meta.topic.as_deref() {
            Some(topic) => Some(Topic::try_from(topic).map_err(|_long| DropCause::NameTooLong)?),
            None => None,
        },
        content_type: meta.content_type.as_deref().map(Into::into),
        trace: meta.trace.map(|trace| {
            Box::new(Trace {
                parent: trace.to_traceparent(),
                state: meta.tracestate.clone(),
            })
        }),
        ..Described::default()
    };
    if let Some(ExtensionValue::List(ids)) = meta.extension(VIA) {
        let id = |item| match item {
            ExtensionItem::Bytes(bytes) => <[u8; 8]>::try_from(bytes).ok().map(GatewayId),
            _ => None,
        };
        // Whether it passes is decided in the route, where it is counted.
        described.via = Via::claimed(ids.into_iter().filter_map(id));
    }
    if let Some(ExtensionValue::List(items)) = meta.extension(META) {
        for pair in items.chunks_exact(2) {
            let [ExtensionItem::Text(name), ExtensionItem::Text(value)] = pair else {
                continue;
            };
            if is_reserved(name, Toward::Foreign) {
                described.removed += 1;
                continue;
            }
            described
                .meta
                .push(*name, *value)
                .map_err(|_over| DropCause::MetaTooLarge)?;
        }
    }
    if let Some(ExtensionValue::Item(ExtensionItem::Uint(millis))) = meta.extension(LIFETIME) {
        described.expires_at = now.checked_add(Duration::from_millis(millis));
    }
    Ok(described)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_bridge::RouteId;

    use super::*;

    #[test]
    fn no_message_gets_the_headers_of_the_first_one() {
        let used = Stamp::default();
        for value in [Some("1"), Some("1"), Some("2"), None, Some("1")] {
            let route = RouteId::new("r");
            let mut envelope = Envelope::new(route, Topic::default(), Bytes::new(), Instant::now());
            if let Some(value) = value {
                envelope.meta.push("name", value).unwrap();
            }
            let keys = |stamp: &Stamp| stamp.meta(&envelope).unwrap().extensions;
            assert_eq!(keys(&used), keys(&Stamp::default()), "{value:?}");
        }
    }
}
