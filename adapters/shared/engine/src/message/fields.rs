//! The fields that mean the same in every protocol.
//!
//! The content type and the expiry are members of the [`Envelope`]. The deletion mark, the reply
//! address, the correlation and the time are headers with fixed names, so stores, links and
//! expressions treat them like any other header. See `docs/reference/message-fields.md`.
//!
//! - A source turns its protocol's property into the field. If the sender has also used the
//!   field's name for a header, the source marks that one as [ordinary](HeaderType::ordinary).
//! - A sink reads [`Headers::outgoing`]. It writes a field to its protocol's property, and as a
//!   header if there is none.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::BASE64URL_NOPAD;
use tokio::time::Instant;

use super::envelope::Envelope;
use super::header_value;
use super::headers::{HeaderType, Headers, HeadersError};
use super::limits::MAX_CONTENT_TYPE_BYTES;

/// `true` if an empty message deletes the value of its topic or key.
pub const DELETION: &str = "message-deleted";
/// The address to which a consumer may reply, as the sender wrote it.
pub const REPLY_TO: &str = "reply-to";
/// The value by which the sender recognizes a reply.
pub const CORRELATION: &str = "correlation-id";
/// When the message was created or first stored, in milliseconds since the Unix epoch.
pub const TIME: &str = "message-time";
/// [`Envelope::expires_at`] in a protocol without an expiry, in milliseconds since the Unix epoch.
pub const EXPIRY: &str = "message-expiry";
/// September 2001. A lower [`EXPIRY`] is a duration, has another unit, or comes from a clock that
/// was not set. It must not make a route discard the message.
const MIN_EXPIRY: i64 = 1_000_000_000_000;
/// The protocol headers from which an expiry is read.
pub const EXPIRY_ORIGINS: &[&str] = &["amqp.expiration", "amqp.absolute-expiry-time"];
/// An MQTT Content Type that is too long for [`Envelope::content_type`].
pub const LONG_CONTENT_TYPE: &str = "mqtt.content-type";
/// The names of AMQP's `type` and `app-id` in protocols without these properties.
pub const AMQP_TYPE: &str = "amqp-type";
/// See [`AMQP_TYPE`].
pub const AMQP_APP_ID: &str = "amqp-app-id";

/// The fields that the gateway sets itself on a request route. A header of such a name in a request
/// or a reply is an ordinary one.
pub const REQUEST_FIELDS: [&str; 2] = [REPLY_TO, CORRELATION];

/// The names of one field.
struct FieldNames {
    /// The name that sinks see.
    name: &'static str,
    /// Other names for it, which stored messages, weida peers and configurations may use.
    aliases: &'static [&'static str],
    /// The protocols' own headers from which a source has derived it.
    origins: &'static [&'static str],
}

/// Its value is in base64url, whatever its type says.
const MQTT_CORRELATION: &str = "mqtt.correlation";

const NAMES: [FieldNames; 7] = [
    FieldNames {
        name: DELETION,
        aliases: &["kafka-tombstone"],
        origins: &["mqtt.retain", "nats.kv-op", "KV-Operation"],
    },
    FieldNames {
        name: REPLY_TO,
        aliases: &["amqp.reply-to", "mqtt.response-topic"],
        origins: &[],
    },
    FieldNames {
        name: CORRELATION,
        aliases: &["amqp.correlation-id", MQTT_CORRELATION],
        origins: &[],
    },
    FieldNames {
        name: TIME,
        aliases: &[],
        origins: &[
            "amqp.timestamp",
            "amqp.creation-time",
            "kafka.timestamp",
            "nats.timestamp",
        ],
    },
    FieldNames {
        name: EXPIRY,
        aliases: &[],
        origins: EXPIRY_ORIGINS,
    },
    FieldNames {
        name: AMQP_TYPE,
        aliases: &["amqp.type", "amqp.annotation.x-basic-type"],
        origins: &[],
    },
    FieldNames {
        name: AMQP_APP_ID,
        aliases: &["amqp.app-id", "amqp.annotation.x-basic-app-id"],
        origins: &[],
    },
];

/// The meaning of a header that holds a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// [`DELETION`]. It applies only to an empty message: see [`Envelope::is_deletion`].
    Deletion,
    /// [`REPLY_TO`].
    ReplyTo,
    /// [`CORRELATION`].
    Correlation,
    /// [`TIME`], which is above 0.
    Time(i64),
    /// [`EXPIRY`], which is after the year 2000.
    Expiry(i64),
}

impl Field {
    fn parse(name: &str, text: &str, value_type: HeaderType) -> Option<Self> {
        let millis = || text.parse().ok().filter(|millis| *millis > 0);
        match name {
            DELETION if text == "true" => Some(Self::Deletion),
            REPLY_TO if value_type == HeaderType::TEXT => Some(Self::ReplyTo),
            CORRELATION if value_type != HeaderType::NULL => Some(Self::Correlation),
            TIME => millis().map(Self::Time),
            EXPIRY => millis()
                .filter(|millis| *millis >= MIN_EXPIRY)
                .map(Self::Expiry),
            _ => None,
        }
    }

    const fn bit(self) -> u8 {
        match self {
            Self::Deletion => 1,
            Self::ReplyTo => 1 << 1,
            Self::Correlation => 1 << 2,
            Self::Time(_) => 1 << 3,
            Self::Expiry(_) => 1 << 4,
        }
    }
}

/// A header as a sink sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header<'a> {
    /// The name to write.
    pub name: &'a str,
    /// The text form of the value.
    pub text: &'a str,
    /// The type of the value, without the mark of an ordinary header.
    pub value_type: HeaderType,
    /// Whether the header is only named like a field or a property.
    pub is_ordinary: bool,
    /// The field that the header holds. Repeats and invalid values hold none.
    pub field: Option<Field>,
}

impl<'a> Header<'a> {
    /// Returns the value for a protocol whose values are bytes.
    #[must_use]
    pub fn bytes(&self) -> Cow<'a, [u8]> {
        let bytes = header_value::binary(self.text, self.value_type);
        bytes.map_or(Cow::Borrowed(self.text.as_bytes()), Cow::Owned)
    }

    /// Returns the value for a protocol whose values are text. See [`header_value::to_text`].
    pub fn to_text(&self, is_allowed: impl FnOnce(&str) -> bool) -> Cow<'a, str> {
        header_value::to_text(self.text, self.value_type, is_allowed)
    }
}

impl Headers {
    /// Iterates over the headers, and tells which of them hold fields.
    pub fn outgoing(&self) -> impl Iterator<Item = Header<'_>> {
        let mut seen = 0;
        self.iter_typed().map(move |(stored, text, marked_type)| {
            let mut header = Header {
                name: stored,
                text,
                value_type: marked_type.unmarked(),
                is_ordinary: marked_type != marked_type.unmarked(),
                field: None,
            };
            if header.is_ordinary {
                return header;
            }
            if let Some(names) = NAMES.iter().find(|names| names.aliases.contains(&stored)) {
                header.name = names.name;
            }
            if stored == MQTT_CORRELATION {
                header.value_type = HeaderType::BINARY;
            }
            if let Some(field) = Field::parse(header.name, text, header.value_type)
                && seen & field.bit() == 0
            {
                seen |= field.bit();
                header.field = Some(field);
            }
            header
        })
    }

    /// Returns a content type that its source has left among the headers, because it is long or not
    /// text.
    #[must_use]
    pub fn unusual_content_type(&self) -> Option<Header<'_>> {
        self.outgoing().find(|header| {
            let is_named = header.name.eq_ignore_ascii_case("content-type")
                || header.name == LONG_CONTENT_TYPE;
            let is_unusual = header.text.len() > MAX_CONTENT_TYPE_BYTES
                || header.value_type == HeaderType::BINARY;
            is_named && is_unusual
        })
    }

    /// Returns the value that a route's configuration reads under `name`.
    ///
    /// Each name of a field gives the value that a sink writes, whichever name the source has used.
    /// So a sender cannot show one value to `when` and another to the destination.
    #[must_use]
    pub fn resolve(&self, name: &str) -> Option<Cow<'_, str>> {
        let field = canonical_name(name);
        if NAMES.iter().any(|names| names.name == field) {
            let is_named = |header: &Header<'_>| header.name == field && !header.is_ordinary;
            let named = self.outgoing().filter(is_named);
            if let Some(header) = named.min_by_key(|header| header.field.is_none()) {
                if name == MQTT_CORRELATION {
                    return Some(BASE64URL_NOPAD.encode(&header.bytes()).into());
                }
                return Some(header.text.into());
            }
        }
        self.get(name).map(Cow::Borrowed)
    }

    /// Returns the [`spelling`] of `name` that a source has kept in a header named `record`, so
    /// that a sink of its protocol can restore it.
    #[must_use]
    pub fn recorded_spelling<'a>(&'a self, record: &str, name: &'a str) -> &'a str {
        let records = self.iter().filter(|(other, _)| *other == record);
        spelling(name, records.map(|(_, value)| value))
    }

    /// Appends a header that the sender has set. `properties` lists the fields that the source
    /// takes from elsewhere, so that a header of such a name is an ordinary one.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the headers would exceed the limit.
    pub fn push_received(
        &mut self,
        name: &str,
        (text, value_type): (&str, HeaderType),
        properties: &[&str],
    ) -> Result<(), HeadersError> {
        if properties.contains(&canonical_name(name)) {
            self.push_typed(name, text, value_type.ordinary())
        } else {
            self.push_typed(name, text, value_type)
        }
    }
}

/// The header of a retained message.
const RETAINED: &str = "mqtt.retain";

impl Envelope {
    /// Returns whether the message deletes the value of its topic or key.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        let marks_deletion = |header: Header<'_>| {
            // Weida peers and older stores have only the protocol's own header.
            let is_origin = matches!(
                (header.name, header.text),
                (RETAINED, "1") | ("nats.kv-op", "DEL" | "PURGE")
            );
            is_origin || header.field == Some(Field::Deletion)
        };
        self.payload.is_empty() && self.headers.outgoing().any(marks_deletion)
    }

    /// Returns whether the message was published as a retained message of MQTT.
    #[must_use]
    pub fn is_retained(&self) -> bool {
        self.headers.get(RETAINED).is_some()
    }

    /// Makes the message one that is not [retained](Self::is_retained).
    pub fn clear_retained(&mut self) {
        self.headers.retain(|name, _| name != RETAINED);
    }

    /// Marks an empty message as a deletion.
    ///
    /// # Errors
    /// Fails if the headers would exceed the limit.
    pub fn mark_deletion(&mut self) -> Result<(), HeadersError> {
        self.headers.push(DELETION, "true")
    }

    /// Returns the message's time in milliseconds since the Unix epoch, if its source had one.
    #[must_use]
    pub fn time(&self) -> Option<i64> {
        self.headers
            .outgoing()
            .find_map(|header| match header.field {
                Some(Field::Time(millis)) => Some(millis),
                _ => None,
            })
    }

    /// Returns the message's time, or else its [arrival](Self::arrival_nanos), in nanoseconds since
    /// the Unix epoch. The digits below a millisecond are always those of the arrival.
    #[must_use]
    pub fn time_or_arrival_nanos(&self) -> u64 {
        const NANOS_PER_MILLI: u32 = 1_000_000;
        let arrival = self.arrival_nanos();
        let nanos = |millis: i64| millis.checked_mul(NANOS_PER_MILLI.into());
        match self.time().and_then(nanos) {
            Some(nanos) => nanos.unsigned_abs() + arrival % u64::from(NANOS_PER_MILLI),
            None => arrival,
        }
    }

    /// Sets [`expires_at`](Self::expires_at) from an [`EXPIRY`] header, unless it is already set.
    pub fn read_expiry_header(&mut self, now: Instant) {
        if self.expires_at.is_none()
            && let Some(millis) = self.expiry_in_headers()
        {
            let end = Duration::from_millis(millis.unsigned_abs());
            self.expires_at = now.checked_add(end.saturating_sub(unix_time()));
        }
    }

    /// Returns the value of the [`EXPIRY`] header that a sink must add if its protocol has no
    /// expiry. Returns `None` if the message has that header, does not expire, or is a dead letter.
    #[must_use]
    pub fn missing_expiry_header(&self) -> Option<String> {
        let remaining = self.expires_at?.saturating_duration_since(Instant::now());
        if self.dead_letter.is_some() || self.expiry_in_headers().is_some() {
            return None;
        }
        let end = unix_time().saturating_add(remaining);
        Some(end.as_millis().to_string())
    }

    /// Replaces the content type, also one that was too long for [`Self::content_type`].
    pub fn replace_content_type(&mut self, content_type: Option<&str>) {
        self.content_type = content_type.map(Into::into);
        if self.headers.get(LONG_CONTENT_TYPE).is_some() {
            self.headers.retain(|name, _| name != LONG_CONTENT_TYPE);
        }
    }

    /// Lets the message live indefinitely.
    pub fn clear_expiry(&mut self) {
        self.expires_at = None;
        if self.expiry_in_headers().is_some() {
            self.headers.retain(|name, _| name != EXPIRY);
        }
    }

    fn expiry_in_headers(&self) -> Option<i64> {
        // Every message passes here, and few have the header.
        self.headers.get(EXPIRY)?;
        self.headers
            .outgoing()
            .find_map(|header| match header.field {
                Some(Field::Expiry(millis)) => Some(millis),
                _ => None,
            })
    }

    /// Removes all headers of each field of which `is_removed` accepts one name.
    pub fn remove_fields(&mut self, is_removed: impl Fn(&str) -> bool) {
        for field in &NAMES {
            // A retained value is no deletion, and keeps `mqtt.retain`.
            if field.name == DELETION && !self.is_deletion() {
                continue;
            }
            let is_present = |name: &&str| self.headers.get(name).is_some();
            let own_names = std::iter::once(field.name).chain(field.aliases.iter().copied());
            let origins = field.origins.iter().copied().filter(is_present);
            if own_names.chain(origins).any(&is_removed) {
                self.headers.retain(|name, _| {
                    name != field.name
                        && !field.aliases.contains(&name)
                        && !field.origins.contains(&name)
                });
            }
        }
    }
}

/// Returns the name of the field for which `name` is another name, or else `name`.
#[must_use]
pub fn canonical_name(name: &str) -> &str {
    let aliased = NAMES.iter().find(|names| names.aliases.contains(&name));
    aliased.map_or(name, |names| names.name)
}

/// Returns how a sender has spelled the header `name`, whose letter case has no meaning. That is
/// `name` itself, unless `names` has it only in another case.
pub fn spelling<'a>(name: &'a str, names: impl Iterator<Item = &'a str>) -> &'a str {
    let spellings = names.filter(|other| other.eq_ignore_ascii_case(name));
    spellings.min_by_key(|other| *other != name).unwrap_or(name)
}

/// Iterates over all names of all fields.
pub fn all_names() -> impl Iterator<Item = &'static str> {
    NAMES
        .into_iter()
        .flat_map(|names| std::iter::once(names.name).chain(names.aliases.iter().copied()))
}

fn unix_time() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::topic::Topic;

    fn message(headers: &[(&str, &str)]) -> Envelope {
        let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
        for (name, value) in headers {
            envelope.headers.push(name, value).unwrap();
        }
        envelope
    }

    #[test]
    fn first_valid_header_holds_a_field() {
        let mut envelope = message(&[(TIME, "noon"), (TIME, "7"), (TIME, "8")]);
        let own = ("mine", HeaderType::TEXT);
        let headers = &mut envelope.headers;
        headers.push_received(REPLY_TO, own, &[REPLY_TO]).unwrap();
        headers.push(REPLY_TO, "answers").unwrap();
        let fields = Vec::from_iter(headers.outgoing().map(|header| header.field));
        let time = Some(Field::Time(7));
        assert_eq!(fields, [None, time, None, None, Some(Field::ReplyTo)]);
    }

    #[test]
    fn older_stored_messages_keep_their_fields() {
        for (name, text, field, bytes) in [
            ("mqtt.correlation", "YWJj", Field::Correlation, "abc"),
            ("amqp.correlation-id", "abc", Field::Correlation, "abc"),
            ("mqtt.response-topic", "a/b", Field::ReplyTo, "a/b"),
            ("amqp.reply-to", "a", Field::ReplyTo, "a"),
            ("kafka-tombstone", "true", Field::Deletion, "true"),
        ] {
            let envelope = message(&[(name, text)]);
            let header = envelope.headers.outgoing().next().unwrap();
            assert_eq!(header.field, Some(field), "{name}");
            assert_eq!(header.bytes(), bytes.as_bytes(), "{name}");
        }
        assert!(message(&[("mqtt.retain", "1")]).is_deletion());
        assert!(message(&[("nats.kv-op", "DEL")]).is_deletion());
        assert!(!message(&[("nats.kv-op", "PUT")]).is_deletion());
    }

    #[test]
    fn any_name_of_a_field_removes_it() {
        let headers = [
            (REPLY_TO, "a"),
            (TIME, "7"),
            ("kafka.timestamp", "7"),
            (DELETION, "true"),
            ("mqtt.retain", "1"),
        ];
        for (removed, payload, missing) in [
            (REPLY_TO, "", &[REPLY_TO][..]),
            ("mqtt.response-topic", "", &[REPLY_TO]),
            ("kafka.timestamp", "", &[TIME, "kafka.timestamp"]),
            ("nats.timestamp", "", &[]),
            (DELETION, "", &[DELETION, "mqtt.retain"]),
            (DELETION, "a retained value", &[]),
        ] {
            let mut envelope = message(&headers);
            envelope.payload = payload.into();
            envelope.remove_fields(|name| name == removed);
            let names = headers.iter().map(|(name, _)| *name);
            let gone = names.filter(|name| envelope.headers.get(name).is_none());
            assert_eq!(Vec::from_iter(gone), missing, "{removed}");
        }
    }

    #[test]
    fn expiry_survives_as_a_header() {
        let now = Instant::now();
        let lifetime = Duration::from_secs(3600);
        let mut sent = message(&[]);
        sent.expires_at = Some(now + lifetime);
        let mut received = message(&[(EXPIRY, &sent.missing_expiry_header().unwrap())]);
        received.read_expiry_header(now);
        let remaining = received.expires_at.unwrap() - now;
        assert!(remaining.abs_diff(lifetime) < Duration::from_secs(60));
        assert_eq!(received.missing_expiry_header(), None);
        received.clear_expiry();
        received.read_expiry_header(now);
        assert_eq!(received.expires_at, None);
    }

    #[test]
    fn message_without_a_usable_time_has_its_arrival() {
        let timed = message(&[(TIME, "1700000000123")]);
        assert_eq!(timed.time_or_arrival_nanos() / 1_000_000, 1_700_000_000_123);
        for headers in [&[][..], &[(TIME, "0")], &[(TIME, "1700000000123000")]] {
            let mut envelope = message(headers);
            envelope.pin_arrival();
            assert_eq!(envelope.time_or_arrival_nanos(), envelope.arrival_nanos());
        }
    }

    #[test]
    fn header_that_is_no_plausible_time_is_no_expiry() {
        for (text, expires) in [
            ("3600", false),
            ("1700000000", false),
            ("1700000000000", true),
        ] {
            let mut envelope = message(&[(EXPIRY, text)]);
            envelope.read_expiry_header(Instant::now());
            assert_eq!(envelope.expires_at.is_some(), expires, "{text}");
        }
    }
}
