//! The one message type between every adapter and the fabric [gateway 1].
//!
//! The payload is never copied: cloning an [`Envelope`] (a retry does) is a few reference counts.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::{PeerIdentity, Topic};

use crate::body::Body;
use crate::limits;
use crate::message_id::MessageId;
use crate::outcome::DropCause;
use crate::route::RouteId;

/// One message on its way through one route.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// The route it travels.
    pub route: RouteId,
    /// Opaque bytes; never logged.
    pub payload: Bytes,
    /// The payload where that is still coming, and `payload` empty; only on a route that is [streaming](crate::Fabric::streaming).
    pub body: Option<Body>,
    /// The topic in weida spelling.
    pub topic: Topic,
    /// Media type, at most 256 bytes.
    pub content_type: Option<Box<str>>,
    /// Trace context, as the source sent it.
    pub trace: Option<Box<Trace>>,
    /// When its own lifetime ends.
    pub expires_at: Option<Instant>,
    /// Cancelled when its source is gone and nobody would hear the outcome: a request ends its lifetime with that, and so does a
    /// message that its source will bring again. It means nothing once the source has heard an outcome.
    pub abandoned: Option<CancellationToken>,
    /// What must stay in order with each other on an ordered route.
    pub ordering_key: Option<Bytes>,
    /// Headers that cross the route.
    pub meta: Meta,
    /// Who brought it: a claim to display and log, nothing else.
    pub session: Option<Arc<SessionRef>>,
    /// Egress only: the peer that proved its key.
    pub peer: Option<PeerIdentity>,
    /// Egress only: how that peer is written, of a message that was read back from the disk. Text to hand on: nothing is proved
    /// by a file, so it is no identity.
    pub peer_was: Option<Box<str>>,
    /// The gateways it went through.
    pub via: Via,
    /// Why another route gave it up; of a dead letter on its way to whoever looks after those.
    pub given_up: Option<Box<GivenUp>>,
    /// Its source promised nothing and will not send it again: a route tries it once, whatever it does for others.
    pub at_most_once: bool,
    /// Its source keeps it until it hears how it ended, and would send it again. Who takes the message need not write it down
    /// for that source's sake.
    pub source_repeats: bool,
    /// How many attempts were made before this one; 0 at first.
    pub attempt: u32,
    /// By this a destination can tell that it had the message before.
    pub id: MessageId,
    /// When it entered this process.
    pub received_at: Instant,
}

impl Envelope {
    /// A message with nothing but its payload and name; the fields are public for the rest.
    #[must_use]
    pub fn new(route: RouteId, topic: Topic, payload: Bytes, received_at: Instant) -> Self {
        Self {
            route,
            payload,
            body: None,
            topic,
            content_type: None,
            trace: None,
            expires_at: None,
            abandoned: None,
            ordering_key: None,
            meta: Meta::new(),
            session: None,
            peer: None,
            peer_was: None,
            via: Via::new(),
            given_up: None,
            at_most_once: false,
            source_repeats: false,
            attempt: 0,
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

// === impl Meta ===

/// Headers that cross a route: ordered, repeats kept, bounded; no allocation while empty.
///
/// # Limits
/// [`limits::MAX_META_ENTRIES`] entries and [`limits::MAX_META_BYTES`] bytes of names and values together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Meta {
    /// Names and values, one behind the other: two allocations however many there are.
    text: String,
    /// Where each name ends, and its value.
    ends: Vec<(usize, usize)>,
}

impl Meta {
    /// Room that is made with the first header.
    const USUAL_BYTES: usize = 192;
    const USUAL_ENTRIES: usize = 8;

    /// No headers.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            text: String::new(),
            ends: Vec::new(),
        }
    }

    /// Appends a header; an equal name before it stays.
    ///
    /// # Errors
    /// [`MetaError`] when it would pass a bound; the headers are unchanged then.
    pub fn push(&mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Result<(), MetaError> {
        let (name, value) = (name.as_ref(), value.as_ref());
        let got_bytes = self.bytes() + name.len() + value.len();
        if self.ends.len() >= limits::MAX_META_ENTRIES {
            return Err(MetaError::TooMany {
                max_entries: limits::MAX_META_ENTRIES,
            });
        }
        if got_bytes > limits::MAX_META_BYTES {
            return Err(MetaError::TooLarge {
                got_bytes,
                max_bytes: limits::MAX_META_BYTES,
            });
        }
        self.append(name, value);
        Ok(())
    }

    fn append(&mut self, name: &str, value: &str) {
        if self.is_empty() {
            self.text.reserve(Self::USUAL_BYTES);
            self.ends.reserve(Self::USUAL_ENTRIES);
        }
        self.text.push_str(name);
        let name_end = self.text.len();
        self.text.push_str(value);
        self.ends.push((name_end, self.text.len()));
    }

    /// Removes the headers for which `keep` is false and says how many went.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &str) -> bool) -> usize {
        let before = std::mem::take(self);
        for (name, value) in before.iter().filter(|(name, value)| keep(name, value)) {
            self.append(name, value);
        }
        before.len() - self.len()
    }

    /// Value of the first header of exactly this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter()
            .find(|(have, _)| *have == name)
            .map(|(_, value)| value)
    }

    /// Every header in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut next = 0;
        self.ends.iter().map(move |&(name_end, end)| {
            let start = std::mem::replace(&mut next, end);
            (&self.text[start..name_end], &self.text[name_end..end])
        })
    }

    /// How many headers there are.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.ends.len()
    }

    /// True without headers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Bytes of all names and values.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.text.len()
    }
}

/// More headers than cross a route; counted as `meta_too_large`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetaError {
    /// One entry too many.
    #[error("the message has more than {max_entries} headers")]
    TooMany {
        /// The bound.
        max_entries: usize,
    },
    /// Too many bytes in names and values.
    #[error("the message has {got_bytes} bytes of headers; the limit is {max_bytes}")]
    TooLarge {
        /// What it would be with the new entry.
        got_bytes: usize,
        /// The bound.
        max_bytes: usize,
    },
}

// === impl Via ===

/// Id of a gateway in the loop mark: the first 8 bytes of its fingerprint.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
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
/// [`limits::MAX_VIA`] ids. Of a list that arrives longer one id more is kept, so that [`Via::pass`] refuses it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Via(Vec<GatewayId>);

impl Via {
    /// Went through nobody yet.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// The list a message brought along, however long: what is past the bound stays out, and [`Via::pass`] refuses it.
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

    /// The loop rule: a message passes gateway `own` when it was not there before and went through at most `max_hops`
    /// gateways; it is marked then [gateway 8.2].
    ///
    /// The one place that judges and marks is the filter layer of a route's stack; adapters only carry the list.
    ///
    /// # Errors
    /// [`Looped`] with the half of the rule that was broken; the list is unchanged then.
    pub fn pass(&mut self, own: GatewayId, max_hops: usize) -> Result<(), Looped> {
        if self.contains(own) {
            return Err(Looped::Here);
        }
        if self.len() > max_hops {
            return Err(Looped::TooFar);
        }
        self.push(own).map_err(|_full| Looped::TooFar)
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

    /// The ids, oldest first.
    #[must_use]
    pub fn as_slice(&self) -> &[GatewayId] {
        &self.0
    }

    /// How many gateways it went through: the hop count.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// True before the first gateway.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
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

/// Why a message is taken for a loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Looped {
    /// It passed this very gateway before.
    Here,
    /// It passed more gateways than the route allows.
    TooFar,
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
    fn gateway_10_meta_is_bounded_by_entries_and_bytes() {
        let mut meta = Meta::new();
        for _ in 0..limits::MAX_META_ENTRIES {
            meta.push("k", "v").unwrap();
        }
        let before = meta.clone();
        assert!(matches!(
            meta.push("k", "v"),
            Err(MetaError::TooMany { max_entries: 32 })
        ));
        assert_eq!(meta, before);

        let mut meta = Meta::new();
        meta.push("k", "v".repeat(limits::MAX_META_BYTES - 1))
            .unwrap();
        assert_eq!(meta.bytes(), limits::MAX_META_BYTES);
        let refused = meta.push("k", "").unwrap_err();
        assert_eq!(
            refused,
            MetaError::TooLarge {
                got_bytes: 8193,
                max_bytes: 8192
            }
        );
        assert_eq!(meta.len(), 1);
    }

    #[test]
    fn meta_keeps_order_and_repeats() {
        let mut meta = Meta::new();
        for (name, value) in [("site", "1"), ("x", "2"), ("site", "3")] {
            meta.push(name, value).unwrap();
        }
        assert_eq!(
            meta.iter().collect::<Vec<_>>(),
            [("site", "1"), ("x", "2"), ("site", "3")]
        );
        assert_eq!(meta.get("site"), Some("1"));
        assert_eq!(meta.retain(|name, _| name != "site"), 2);
        assert_eq!((meta.len(), meta.bytes()), (1, 2));
    }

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
    fn gateway_8_2_via_longer_than_16_is_kept_short_and_does_not_pass() {
        let ids = |n: usize| vec!["0123456789abcdef"; n].join(",");
        let own = GatewayId([1; 8]);
        let mut full = Via::parse(&ids(16)).unwrap();
        assert_eq!(full.len(), 16);
        assert_eq!(full.pass(own, 16), Err(Looped::TooFar), "no room for us");
        for long in [17, 18, 3000] {
            let mut via = Via::parse(&ids(long)).unwrap();
            assert_eq!(via.len(), 17);
            assert_eq!(via.pass(own, 16), Err(Looped::TooFar));
        }
        assert_eq!(Via::parse(&(ids(40) + ",x")), Err(ViaError::Malformed));
    }

    #[test]
    fn gateway_8_2_a_message_passes_once_within_its_hops() {
        let own = GatewayId([1; 8]);
        let mut via = Via::claimed([2, 3, 4].map(|n| GatewayId([n; 8])));
        assert_eq!(via.clone().pass(own, 2), Err(Looped::TooFar));
        assert_eq!(via.pass(own, 3), Ok(()));
        assert_eq!(via.as_slice().last(), Some(&own));
        assert_eq!(via.pass(own, 16), Err(Looped::Here), "it was here before");
        assert_eq!(via.len(), 4);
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
