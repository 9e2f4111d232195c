//! The message that travels along a route.

mod arrival;
mod claims;
mod deletion;
mod original;
mod replay;
mod sample;
mod session_row;
mod source;

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;
use weida_core::PeerIdentity;

pub use self::claims::{Claims, ClaimsRow};
pub use self::deletion::Deletions;
pub use self::original::{Original, OriginalParts};
pub use self::sample::{Sample, SampleValue};
pub use self::session_row::SessionRow;
pub use self::source::{SourceKind, SourceMode};
use crate::message::headers::Headers;
use crate::message::id::MessageId;
use crate::message::limits;
use crate::message::outcome::DropCause;
use crate::message::reserved::PEER_NAME_HEADER;
use crate::message::route_id::RouteId;
use crate::message::terms::Terms;
use crate::message::topic::Topic;

/// A message and its metadata. Cloning does not copy the payload.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// The payload. It is never logged.
    pub payload: Bytes,
    /// The topic as the source named it.
    pub topic: Topic,
    /// The media type, at most 256 bytes.
    pub content_type: Option<Box<str>>,
    /// The trace context that the source sent.
    pub trace: Option<Box<Trace>>,
    /// When the message expires.
    pub expires_at: Option<Instant>,
    /// The end of an earlier route's `timeout`, which holds across paths, queues and links. A route
    /// adds its own for its sink. Unlike an expiry, it is not passed to the destination.
    pub deliver_by: Option<Instant>,
    /// Messages with the same key keep their order. Defaults to the topic, together with the
    /// [sending peer](Self::peer_name).
    pub ordering_key: Option<Bytes>,
    /// The headers, and the properties that only one protocol has.
    pub headers: Headers,
    /// The values of the expressions in the route's name templates, by the text of the expression.
    /// They are computed before the payload is transformed, and are not sent to the destination.
    pub name_values: Headers,
    /// The message before the route changed it, for its dead letter.
    pub original: Original,
    /// The client that sent the message, for display and logs.
    pub session: Option<Arc<SessionRef>>,
    /// The weida peer that sent the message.
    pub peer: Option<PeerIdentity>,
    /// The text form of `peer` for a message read from the store. Stored data is not authenticated,
    /// so this is not an identity.
    pub stored_peer_id: Option<Box<str>>,
    /// The gateways that the message has passed through, for loop detection.
    pub via: Via,
    /// Dead-letter details, if the message is being sent to a dead-letter destination.
    pub dead_letter: Option<Box<DeadLetterInfo>>,
    /// What the source does until the route has released the message.
    pub source_mode: SourceMode,
    /// The kind of source, where the route's plan does not know it.
    pub source_kind: SourceKind,
    /// What the route does for the message. The engine sets this when the message enters a route.
    pub terms: Terms,
    /// Whether this is a request whose source forwards [`Reply::more`](crate::Reply::more).
    pub accepts_several_replies: bool,
    /// Whether the message is on a request route although its sender expects no reply. A sink sends
    /// it without a reply address if its destination takes such messages.
    pub is_one_way: bool,
    /// Whether the route has split this message from another one, and must not split it again.
    pub is_part: bool,
    /// Tells the parts of a split message apart by their positions, also behind a path. It is 0 for a
    /// whole message, and is not stored.
    pub part_position: u32,
    /// An ID that stays the same across retries, so that a destination can detect duplicates.
    pub id: MessageId,
    /// When the gateway received the message, or began to replay it.
    pub received_at: Instant,
    /// How long the gateway or a [stream](Self::set_storage_time) had held the message at
    /// `received_at`, which is never before the gateway's start.
    pub prior_age: Duration,
    /// The pinned value of [`arrival_nanos`](Self::arrival_nanos).
    pub arrival: Option<NonZeroU64>,
}

impl Envelope {
    /// Creates a message without metadata.
    #[must_use]
    #[inline]
    pub fn new(topic: Topic, payload: Bytes, received_at: Instant) -> Self {
        Self {
            payload,
            topic,
            content_type: None,
            trace: None,
            expires_at: None,
            deliver_by: None,
            ordering_key: None,
            headers: Headers::new(),
            name_values: Headers::new(),
            original: Original::Unchanged,
            session: None,
            peer: None,
            stored_peer_id: None,
            via: Via::new(),
            dead_letter: None,
            source_mode: SourceMode::Waits,
            source_kind: SourceKind::AsPlanned,
            terms: Terms::NONE,
            accepts_several_replies: false,
            is_one_way: false,
            is_part: false,
            part_position: 0,
            id: MessageId::next(),
            received_at,
            prior_age: Duration::ZERO,
            arrival: None,
        }
    }

    /// Returns the user name of the sending client, if it logged in with one. Weida peers have
    /// none.
    #[must_use]
    pub fn login(&self) -> Option<&str> {
        self.session.as_ref()?.principal.as_ref()?.user_name()
    }

    /// Returns the sending peer's identity as it appears in headers, or `None` if the peer is not
    /// authenticated.
    #[must_use]
    pub fn peer_text(&self) -> Option<Cow<'_, str>> {
        let authenticated = self.peer.map(|peer| Cow::Owned(peer.to_string()));
        authenticated.or_else(|| self.stored_peer_id.as_deref().map(Cow::Borrowed))
    }

    /// Returns the `[[peer]]` name that the sender had when the message arrived.
    #[must_use]
    #[inline]
    pub fn peer_name(&self) -> Option<&str> {
        if self.peer.is_none() && self.stored_peer_id.is_none() {
            return None;
        }
        let header = self.headers.get(PEER_NAME_HEADER);
        // A route that removes the header keeps the name there.
        header.or_else(|| self.name_values.get(PEER_NAME_HEADER))
    }

    /// Returns the earlier of [`expires_at`](Self::expires_at) and [`deliver_by`](Self::deliver_by).
    #[must_use]
    #[inline]
    pub fn deadline(&self) -> Option<Instant> {
        earliest(self.expires_at, self.deliver_by)
    }

    /// Returns whether the message has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// Returns the earlier of two optional times.
#[inline]
pub(crate) fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        (only, None) | (None, only) => only,
    }
}

/// The reason why a route dead-lettered a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterInfo {
    /// The cause of the failure.
    pub reason: DropCause,
    /// The number of delivery attempts.
    pub attempts: u32,
    /// The route that dead-lettered the message.
    pub route: RouteId,
}

impl DeadLetterInfo {
    /// Returns the headers `reason`, `attempts` and `route`, each prefixed with the protocol's
    /// reserved `prefix`.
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

/// A W3C trace context in text form. Adapters forward it without parsing it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// `traceparent`.
    pub parent: String,
    /// `tracestate`.
    pub state: Option<String>,
}

/// The client that sent a message. It never grants a permission, but deny rules apply to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRef {
    /// The name of the adapter that received the message.
    pub adapter: &'static str,
    /// The configured listener or broker.
    pub listener: Arc<str>,
    /// The authenticated principal.
    pub principal: Option<Principal>,
    /// The claims of the client's login. `None` if they are unknown, or if there is no login.
    pub claims: Option<Arc<Claims>>,
    /// The ID that the client sent. It is not authenticated, and is always printed quoted.
    pub client_id: Arc<str>,
    /// The client's network address.
    pub address: Option<String>,
}

impl fmt::Display for SessionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} claims {:?}",
            self.adapter, self.listener, self.client_id
        )
    }
}

/// A client identity that an adapter has authenticated. It is never converted to a weida identity.
///
/// Its text form is the one that ACL rules use: `user:NAME`, `cert:SHA256`, `uid:N`, `anonymous`,
/// or a protocol's own key class such as `curve-key:Z85`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Principal(Arc<str>);

impl Principal {
    /// Creates the principal of a user who logged in with a password.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self(format!("user:{name}").into())
    }

    /// Creates the principal of a client certificate from the SHA-256 of its key or of the whole
    /// certificate, depending on the listener's configuration.
    #[must_use]
    pub fn certificate(sha256: &[u8; 32]) -> Self {
        let mut text = String::with_capacity(5 + 64);
        text.push_str("cert:");
        push_hex(&mut text, sha256);
        Self(text.into())
    }

    /// Creates the principal of a key that the protocol has authenticated. `class` is the prefix
    /// that ACL rules use for such keys.
    #[must_use]
    pub fn key(class: &'static str, key: &str) -> Self {
        Self(format!("{class}:{key}").into())
    }

    /// Creates the principal of an unauthenticated client, for listeners that explicitly allow
    /// anonymous access.
    #[must_use]
    pub fn anonymous() -> Self {
        Self(Arc::from("anonymous"))
    }

    /// Creates the principal of a local user whose ID the kernel reported.
    #[must_use]
    pub fn uid(uid: u32) -> Self {
        Self(format!("uid:{uid}").into())
    }

    /// Restores a principal from the result of [`as_str`](Self::as_str). Never pass a client's input.
    #[must_use]
    pub fn from_stored(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the text form used in ACL rules and logs.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the user name of a `user:` principal.
    #[must_use]
    pub fn user_name(&self) -> Option<&str> {
        self.0.strip_prefix("user:")
    }

    /// Returns whether this is [`Principal::anonymous`].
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

/// The ID of a gateway for loop detection: the first 8 bytes of its fingerprint.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GatewayId(pub [u8; 8]);

impl From<[u8; 8]> for GatewayId {
    fn from(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for GatewayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(data_encoding::HEXLOWER.encode_mut_str(&self.0, &mut [0; 16]))
    }
}

impl fmt::Debug for GatewayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GatewayId({self})")
    }
}

/// The gateways that a message has passed, oldest first. It is used for loop detection.
///
/// The text form is a comma-separated list of IDs, each with 16 lower-case hex digits.
///
/// The list holds at most [`limits::MAX_VIA`] IDs. A longer received list is truncated to one more
/// than that, so that [`Via::push`] rejects it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Via(SmallVec<[GatewayId; 3]>);

impl Via {
    /// Creates an empty list without allocating.
    #[must_use]
    pub fn new() -> Self {
        Self(SmallVec::new())
    }

    /// Creates a list from the IDs in a received message. An overlong list is truncated, and
    /// [`Via::push`] then rejects it.
    #[must_use]
    pub fn from_received(ids: impl IntoIterator<Item = GatewayId>) -> Self {
        Self(ids.into_iter().take(limits::MAX_VIA + 1).collect())
    }

    /// Parses the text form, truncating it like [`Via::from_received`]. Spaces around commas are
    /// allowed, but upper-case digits are not.
    ///
    /// # Errors
    /// Returns [`ViaError::Malformed`] if `text` is not such a list.
    pub fn parse(text: &str) -> Result<Self, ViaError> {
        let mut via = Self::new();
        for item in text.split(',').map(|item| item.trim_matches(' ')) {
            let digits =
                item.len() == 16 && item.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            if !digits {
                return Err(ViaError::Malformed);
            }
            let id = u64::from_str_radix(item, 16).map_err(|_| ViaError::Malformed)?;
            if via.len() <= limits::MAX_VIA {
                via.0.push(id.to_be_bytes().into());
            }
        }
        Ok(via)
    }

    /// Returns the text form. Unlike `to_string`, this allocates only once.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::with_capacity(self.len() * 17);
        for id in &self.0 {
            text.push_str(data_encoding::HEXLOWER.encode_mut_str(&id.0, &mut [0; 16]));
            text.push(',');
        }
        text.pop();
        text
    }

    /// Appends a gateway.
    ///
    /// # Errors
    /// Returns [`ViaError::TooLong`] if the list is full. The caller treats the message as looping.
    pub fn push(&mut self, id: impl Into<GatewayId>) -> Result<(), ViaError> {
        if self.0.len() >= limits::MAX_VIA {
            return Err(ViaError::TooLong {
                max: limits::MAX_VIA,
            });
        }
        self.0.push(id.into());
        Ok(())
    }

    /// Returns whether the message has passed this gateway.
    #[must_use]
    pub fn contains(&self, id: impl Into<GatewayId>) -> bool {
        let id = id.into();
        self.0.contains(&id)
    }

    /// Removes the IDs for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(GatewayId) -> bool) {
        self.0.retain(|id| keep(*id));
    }

    /// Returns the IDs, oldest first.
    #[must_use]
    pub fn as_slice(&self) -> &[GatewayId] {
        &self.0
    }

    /// Returns the hop count.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text())
    }
}

/// The error for an invalid or overlong [`Via`] list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ViaError {
    /// The text is not a comma-separated list of 16-digit lower-case hex IDs.
    #[error("invalid list of gateway IDs")]
    Malformed,
    /// The message has passed too many gateways.
    #[error("the message passed through more than {max} gateways")]
    TooLong {
        /// The maximum number of gateways.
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
    fn via_text_round_trips() {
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
        for (given, expected) in [(16, 16), (17, 17), (3000, 17)] {
            let mut via = Via::parse(&ids(given)).unwrap();
            assert_eq!(via.len(), expected);
            assert!(via.push([1; 8]).is_err());
        }
        assert_eq!(Via::parse(&(ids(40) + ",x")), Err(ViaError::Malformed));
    }

    #[test]
    fn principals_use_the_acl_syntax() {
        assert_eq!(Principal::user("ann").as_str(), "user:ann");
        assert_eq!(Principal::user("ann").user_name(), Some("ann"));
        assert_eq!(Principal::uid(1000).as_str(), "uid:1000");
        assert_eq!(Principal::anonymous().as_str(), "anonymous");
        assert!(!Principal::user("anonymous").is_anonymous());
        let cert = Principal::certificate(&[0xab; 32]);
        assert_eq!(cert.as_str(), format!("cert:{}", "ab".repeat(32)));
    }

    #[test]
    fn client_id_is_printed_quoted() {
        let session = SessionRef {
            adapter: "x",
            listener: "edge".into(),
            principal: None,
            claims: None,
            client_id: "a\n\"b".into(),
            address: None,
        };
        assert_eq!(session.to_string(), r#"x/edge claims "a\n\"b""#);
    }
}
