//! The message that travels along a route.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;
use weida_core::PeerIdentity;

use crate::body::Body;
pub use crate::headers::{Meta, MetaError};
use crate::limits;
use crate::message_id::MessageId;
use crate::outcome::DropCause;
use crate::route::RouteId;
use crate::topic::Topic;

/// A message and its metadata. Cloning does not copy the payload.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// The payload. It is never logged.
    pub payload: Bytes,
    /// A payload that is still being received, in which case `payload` is empty. See
    /// [`SourceHandle::streaming`](crate::SourceHandle::streaming).
    pub body: Option<Body>,
    /// The topic as the source named it.
    pub topic: Topic,
    /// The media type, at most 256 bytes.
    pub content_type: Option<Box<str>>,
    /// The trace context that the source sent.
    pub trace: Option<Box<Trace>>,
    /// When the message expires.
    pub expires_at: Option<Instant>,
    /// Messages with the same key keep their order. Defaults to the topic.
    pub ordering_key: Option<Bytes>,
    /// The headers, and the properties that only one protocol has.
    pub meta: Meta,
    /// The client that sent the message, for display and logs.
    pub session: Option<Arc<SessionRef>>,
    /// The weida peer that sent the message.
    pub peer: Option<PeerIdentity>,
    /// The text form of `peer` for a message read from the store. A file proves nothing, so this is
    /// not an identity.
    pub peer_was: Option<Box<str>>,
    /// The routes that the message has passed.
    pub via: Via,
    /// Why the message was dead-lettered, if it is on its way to a dead-letter destination.
    pub given_up: Option<Box<GivenUp>>,
    /// Whether the sender asked for at-most-once delivery, as with MQTT QoS 0. Such a message is
    /// never resent or dead-lettered, whatever the route guarantees for others.
    pub at_most_once: bool,
    /// Whether the source redelivers the message until it is acknowledged.
    pub redeliverable: bool,
    /// An ID that stays the same across retries, so that a destination can detect duplicates.
    pub id: MessageId,
    /// When the gateway received the message.
    pub received_at: Instant,
}

impl Envelope {
    /// Creates a message without metadata.
    #[must_use]
    pub fn new(topic: Topic, payload: Bytes, received_at: Instant) -> Self {
        Self {
            payload,
            body: None,
            topic,
            content_type: None,
            trace: None,
            expires_at: None,
            ordering_key: None,
            meta: Meta::new(),
            session: None,
            peer: None,
            peer_was: None,
            via: Via::new(),
            given_up: None,
            at_most_once: false,
            redeliverable: false,
            id: MessageId::next(),
            received_at,
        }
    }

    /// The login of whoever brought it, where its adapter asked for one; none from a weida peer.
    #[must_use]
    pub fn login(&self) -> Option<&str> {
        self.session.as_ref()?.principal.as_ref()?.user_name()
    }

    /// How the peer that proved its key is written in headers; [`None`] of one that proved nothing.
    #[must_use]
    pub fn peer_text(&self) -> Option<Cow<'_, str>> {
        let proved = self.peer.map(|peer| Cow::Owned(peer.to_string()));
        proved.or_else(|| self.peer_was.as_deref().map(Cow::Borrowed))
    }

    /// True when its own lifetime ended at `now` or before.
    #[must_use]
    pub fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// Why a route gave a message up [reconciled R10].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenUp {
    /// What ended it.
    pub reason: DropCause,
    /// How often it was tried.
    pub attempts: u32,
    /// The route that it was on.
    pub route: RouteId,
}

impl GivenUp {
    /// Its headers for one protocol: `reason`, `attempts`, `route` behind the `prefix` of names that only a gateway writes there.
    pub fn headers(&self, prefix: &str) -> impl Iterator<Item = (String, String)> {
        let values = [
            ("reason", self.reason.as_str().to_owned()),
            ("attempts", self.attempts.to_string()),
            ("route", self.route.as_str().to_owned()),
        ];
        let named = values.map(|(name, value)| (format!("{prefix}{name}"), value));
        named.into_iter()
    }
}

/// Trace context in its W3C text form; adapters hand it on unread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// `traceparent`.
    pub parent: String,
    /// `tracestate`.
    pub state: Option<String>,
}

/// Who brought a message: a claim of the foreign side to display and log. Nothing is decided on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SessionRef {
    /// The adapter that wrote this.
    pub adapter: &'static str,
    /// The configured listener or broker.
    pub listener: Arc<str>,
    /// Who the adapter's authentication accepted.
    pub principal: Option<Principal>,
    /// What the foreign side calls itself; quoted wherever it is printed.
    pub foreign: Arc<str>,
    /// Its network address.
    pub address: Option<String>,
}

impl fmt::Display for SessionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} claims {:?}",
            self.adapter, self.listener, self.foreign
        )
    }
}

/// Who an adapter's own authentication accepted. Not a weida identity, and nothing converts it into one.
///
/// Spelled `user:NAME`, `cert:SHA256`, `anonymous` or `uid:N`, as grants spell it; a protocol that proves keys of its own
/// has a class for them.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Principal(Arc<str>);

impl Principal {
    /// A login that gave the right secret.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self(format!("user:{name}").into())
    }

    /// A client certificate, by the SHA-256 of its key or of itself, as the listener is configured.
    #[must_use]
    pub fn certificate(sha256: &[u8; 32]) -> Self {
        let mut text = String::with_capacity(5 + 64);
        text.push_str("cert:");
        push_hex(&mut text, sha256);
        Self(text.into())
    }

    /// Whoever proved a key by the protocol's own means: the word that grants have for such keys, and the key as text.
    #[must_use]
    pub fn key(class: &'static str, key: &str) -> Self {
        Self(format!("{class}:{key}").into())
    }

    /// Nobody in particular; exists only where the configuration spells anonymous access out.
    #[must_use]
    pub fn anonymous() -> Self {
        Self(Arc::from("anonymous"))
    }

    /// A local user, proved by the kernel.
    #[must_use]
    pub fn uid(uid: u32) -> Self {
        Self(format!("uid:{uid}").into())
    }

    /// The spelling of grants and logs.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The login, for a principal that has one.
    #[must_use]
    pub fn user_name(&self) -> Option<&str> {
        self.0.strip_prefix("user:")
    }

    /// True for [`Principal::anonymous`].
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        &*self.0 == "anonymous"
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Principal({:?})", self.0)
    }
}

// === impl Via ===

/// Id of a gateway in the loop mark: the first 8 bytes of its fingerprint.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GatewayId(pub [u8; 8]);

impl From<[u8; 8]> for GatewayId {
    fn from(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for GatewayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl fmt::Debug for GatewayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GatewayId({self})")
    }
}

/// The gateways a message went through, oldest first [gateway 8.2]; no allocation while empty.
///
/// Its text form is a comma list of 16 lower-case hex digits each.
///
/// # Limits
/// [`limits::MAX_VIA`] ids. Of a list that arrives longer one id more is kept, so that [`Via::push`] refuses it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Via(SmallVec<[GatewayId; 2]>);

impl Via {
    /// Went through nobody yet.
    #[must_use]
    pub fn new() -> Self {
        Self(SmallVec::new())
    }

    /// The list a message brought along, however long: what is past the bound stays out, and [`Via::push`] refuses it.
    #[must_use]
    pub fn claimed(ids: impl IntoIterator<Item = GatewayId>) -> Self {
        Self(ids.into_iter().take(limits::MAX_VIA + 1).collect())
    }

    /// Reads the text form as [`Via::claimed`] does; spaces around commas are allowed, upper-case digits are not.
    ///
    /// # Errors
    /// [`ViaError::Malformed`] for anything that is not such a list.
    pub fn parse(text: &str) -> Result<Self, ViaError> {
        let mut via = Self::new();
        for item in text.split(',').map(|item| item.trim_matches(' ')) {
            let digits =
                item.len() == 16 && item.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            let id = u64::from_str_radix(item, 16).ok().filter(|_| digits);
            let id = id.ok_or(ViaError::Malformed)?;
            if via.len() <= limits::MAX_VIA {
                via.0.push(id.to_be_bytes().into());
            }
        }
        Ok(via)
    }

    /// Appends the newest gateway.
    ///
    /// # Errors
    /// [`ViaError::TooLong`] when the list is full; the message is a loop then.
    pub fn push(&mut self, id: impl Into<GatewayId>) -> Result<(), ViaError> {
        if self.0.len() >= limits::MAX_VIA {
            return Err(ViaError::TooLong {
                max: limits::MAX_VIA,
            });
        }
        self.0.push(id.into());
        Ok(())
    }

    /// True when that gateway saw the message before.
    #[must_use]
    pub fn contains(&self, id: impl Into<GatewayId>) -> bool {
        let id = id.into();
        self.0.contains(&id)
    }

    /// Removes the marks for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(GatewayId) -> bool) {
        self.0.retain(|id| keep(*id));
    }

    /// The ids, oldest first.
    #[must_use]
    pub fn as_slice(&self) -> &[GatewayId] {
        &self.0
    }

    /// How many gateways it went through: the hop count.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True before the first gateway.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, id) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_str(",")?;
            }
            write!(f, "{id}")?;
        }
        Ok(())
    }
}

/// A loop mark that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ViaError {
    /// Not a comma list of 16 lower-case hex digits each.
    #[error("invalid list of gateway IDs")]
    Malformed,
    /// More gateways than any message may pass.
    #[error("the message passed through more than {max} gateways")]
    TooLong {
        /// The bound.
        max: usize,
    },
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        for nibble in [byte >> 4, byte & 15] {
            text.push(char::from_digit(u32::from(nibble), 16).unwrap_or('0'));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_8_2_via_text_maps_both_ways() {
        let text = "00000000000000ff,0123456789abcdef";
        let via = Via::parse(text).unwrap();
        assert_eq!(via.to_string(), text);
        assert!(via.contains([0, 0, 0, 0, 0, 0, 0, 0xff]));
        assert!(!via.contains([1; 8]));
        assert_eq!(
            Via::parse("00000000000000ff, 0123456789abcdef").unwrap(),
            via
        );
        for bad in [
            "",
            ",",
            "ff",
            "00000000000000FF",
            "+0000000000000ff",
            "00000000000000ff,",
            "ééééèèèè",
        ] {
            assert_eq!(Via::parse(bad), Err(ViaError::Malformed), "{bad:?}");
        }
    }

    #[test]
    fn overlong_via_list_is_cut_to_one_more_than_the_limit() {
        let ids = |n: usize| vec!["0123456789abcdef"; n].join(",");
        for (given, kept) in [(16, 16), (17, 17), (3000, 17)] {
            let mut via = Via::parse(&ids(given)).unwrap();
            assert_eq!(via.len(), kept);
            assert!(via.push([1; 8]).is_err());
        }
        assert_eq!(Via::parse(&(ids(40) + ",x")), Err(ViaError::Malformed));
    }

    #[test]
    fn principals_spell_themselves_as_grants_do() {
        assert_eq!(Principal::user("ann").as_str(), "user:ann");
        assert_eq!(Principal::user("ann").user_name(), Some("ann"));
        assert_eq!(Principal::uid(1000).as_str(), "uid:1000");
        assert_eq!(Principal::anonymous().as_str(), "anonymous");
        assert!(!Principal::user("anonymous").is_anonymous());
        let cert = Principal::certificate(&[0xab; 32]);
        assert_eq!(cert.as_str(), format!("cert:{}", "ab".repeat(32)));
    }

    /// Everything the foreign side chose is printed quoted and escaped.
    #[test]
    fn a_claim_is_printed_quoted() {
        let session = SessionRef {
            adapter: "x",
            listener: "edge".into(),
            principal: None,
            foreign: "a\n\"b".into(),
            address: None,
        };
        assert_eq!(session.to_string(), r#"x/edge claims "a\n\"b""#);
    }
}
