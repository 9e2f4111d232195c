//! What a gateway or queue states about a message: its headers, its sender and its deliveries.

use std::fmt;
use std::time::{Duration, SystemTime};

use weida_core::{Error, Fingerprint, Result};
use weida_protocol::{ExtensionItem, ExtensionValue, ExtensionsBuf};

use super::extension_keys as keys;
use super::meta::{IncomingMeta, TransferMeta};
use super::mqtt_topic;

/// The header in which a gateway names a client that it has authenticated itself.
const PRINCIPAL_HEADER: &str = "gateway.principal";
const CLIENT_ID_HEADERS: [&str; 3] = ["mqtt.client-id", "amqp.container-id", "zmq.routing-id"];
const MAX_PRODUCER_NAME_BYTES: usize = 128;
/// Maximum number of earlier hops with which a claim is forwarded.
const MAX_HOPS: usize = 16;

/// A statement about a message's sender.
///
/// Only [`IncomingMeta::peer`] is proved. A claim is as trustworthy as that peer and all its
/// [`relays`](Self::relays), because any peer that may send to a gateway can invent one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim<T> {
    value: T,
    relays: Vec<ForwardedKey>,
}

impl<T> Claim<T> {
    /// Returns the value if every relay is among `trusted`. With `&[]`, that is only a value which
    /// the connected peer has checked itself. Whether you trust that peer is up to you.
    pub fn trusting(&self, trusted: &[Fingerprint]) -> Option<&T> {
        let is_trusted = |relay: &ForwardedKey| trusted.iter().any(|key| relay.is(key));
        self.relays.iter().all(is_trusted).then_some(&self.value)
    }

    /// Returns the value regardless of who has stated it. Use this only for display.
    pub fn unverified(&self) -> &T {
        &self.value
    }

    /// Returns the peers through which the claim has reached the connected peer. The first one
    /// vouches for the value, and each further one for the key of its predecessor.
    pub fn relays(&self) -> &[ForwardedKey] {
        &self.relays
    }
}

/// A client that a gateway has authenticated, in the form of its ACL rules, such as `user:ann` or
/// `anonymous`. It cannot be converted to a [`PeerIdentity`](crate::PeerIdentity).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Principal<'a>(&'a str);

impl<'a> Principal<'a> {
    /// Returns the text form.
    pub fn as_str(&self) -> &'a str {
        self.0
    }
}

impl fmt::Display for Principal<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The name that a client chose for itself, such as an MQTT client ID. Nothing has checked it, so
/// do not use it for authorization. It is displayed in quotes, with control characters escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientId<'a>(&'a str);

impl<'a> ClientId<'a> {
    /// Returns the name as the client sent it.
    pub fn unverified(&self) -> &'a str {
        self.0
    }
}

impl fmt::Display for ClientId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// The fingerprint of a key that was proved to another peer, and not to this one. It cannot be
/// converted to a [`PeerIdentity`](crate::PeerIdentity):
///
/// ```compile_fail,E0277
/// fn identify(key: weida::ForwardedKey) -> weida::PeerIdentity {
///     key.into()
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ForwardedKey(Fingerprint);

impl ForwardedKey {
    /// Returns whether this names `key`.
    pub fn is(&self, key: &Fingerprint) -> bool {
        self.0 == *key
    }
}

impl fmt::Display for ForwardedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl IncomingMeta {
    /// Returns the names and values of the message's headers, such as MQTT user properties, in
    /// order. A name can occur several times.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut items = self.list(keys::HEADERS).into_iter();
        let pairs = std::iter::from_fn(move || items.next().zip(items.next()));
        pairs.filter_map(|pair| match pair {
            (ExtensionItem::Text(name), ExtensionItem::Text(value)) => Some((name, value)),
            _ => None,
        })
    }

    /// Returns the value of the first header with exactly this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers()
            .find_map(|(found, value)| (found == name).then_some(value))
    }

    /// Returns the topic as the message's source named it, such as `plant/7/temp` for an MQTT
    /// message. This is [`topic`](Self::topic) unless a gateway has translated or renamed it.
    ///
    /// This is the sender's claim. A weida peer with a key can state any topic, and no gateway
    /// checks it against an ACL. Base access decisions on the field `topic`.
    pub fn original_topic(&self) -> Option<&str> {
        self.text(keys::ORIGINAL_TOPIC).or(self.topic.as_deref())
    }

    /// Returns when the first gateway received the message, by that gateway's clock and accurate to
    /// a millisecond. The time that the message has waited in a queue or spool does not change it,
    /// and neither does a restart of the gateway.
    ///
    /// Returns `None` for a reply, and for a message that has passed no gateway.
    pub fn received_at(&self) -> Option<SystemTime> {
        let nanos = self.extension(keys::ARRIVAL)?.as_uint()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_nanos(nanos))
    }

    /// Returns the client that a gateway has authenticated as the sender. A gateway states it for
    /// the clients of its listeners, unless their route has `add_client_headers = false`.
    pub fn principal(&self) -> Option<Claim<Principal<'_>>> {
        let relays = self.hops();
        let name = if relays.is_empty() {
            self.header(PRINCIPAL_HEADER)
        } else {
            self.text(keys::FORWARDED_PRINCIPAL)
        };
        let value = Principal(name?);
        Some(Claim { value, relays })
    }

    /// Returns the name that the sending client chose for itself. Like
    /// [`principal`](Self::principal), it is absent with `add_client_headers = false`.
    pub fn client_id(&self) -> Option<ClientId<'_>> {
        self.headers()
            .find_map(|(name, value)| CLIENT_ID_HEADERS.contains(&name).then_some(ClientId(value)))
    }

    /// Returns the key of the first weida peer that sent a message which a gateway or queue has
    /// forwarded. Returns `None` if that is the connected peer, or if it was anonymous.
    pub fn producer(&self) -> Option<Claim<ForwardedKey>> {
        let mut hops = self.hops().into_iter();
        Some(Claim {
            value: hops.next()?,
            relays: hops.collect(),
        })
    }

    /// Returns the ID that a gateway has given a message of a queue, a durable subscription or a push.
    /// Store it with the result of your work, to recognize a repeat. It has at most 33 bytes.
    ///
    /// Once the gateway has stored the message, the ID stays the same over redeliveries and restarts.
    /// Two copies have different IDs only if the gateway has received the message twice, or repeats a
    /// push that was accepted, to restore the order of its key. The former happens if the message's
    /// source sends it again, because it has missed the gateway's acknowledgement.
    ///
    /// Returns `None` for a published message, and for one that has passed no gateway. An embedded
    /// queue assigns no IDs, but keeps that of a producer with a key.
    pub fn id(&self) -> Option<&str> {
        self.text(keys::MESSAGE_ID)
    }

    /// Returns how often the sender has delivered this message, counting this time. The count is not
    /// stored, so it may start again at 1 when the sender restarts.
    pub fn delivery_count(&self) -> u64 {
        let count = self.extension(keys::DELIVERY_COUNT);
        count.and_then(|value| value.as_uint()).unwrap_or(1)
    }

    /// Returns whether a queue may have delivered this message before, so that its work may have
    /// been done already. After a queue has restarted, this is true of its whole backlog.
    pub fn is_redelivery(&self) -> bool {
        self.extension(keys::REDELIVERED).is_some()
    }

    /// Returns how many messages a durable subscription has missed since it last reported a gap,
    /// because it was full or they were damaged.
    pub fn missed(&self) -> u64 {
        let missed = self.extension(keys::MISSED);
        missed.and_then(|value| value.as_uint()).unwrap_or(0)
    }

    /// Returns what the sender passed to [`TransferMeta::with_producer_sequence`].
    pub fn producer_sequence(&self) -> Option<(&str, u64)> {
        match self.list(keys::PRODUCER_SEQUENCE)[..] {
            [ExtensionItem::Text(name), ExtensionItem::Uint(number)] => {
                (name.len() <= MAX_PRODUCER_NAME_BYTES).then_some((name, number))
            }
            _ => None,
        }
    }

    /// Returns the metadata with which a relay or a queue passes this message on: its topic, content
    /// type, trace context, headers and extensions, without those that concern only one hop. The
    /// relay must state the remaining [lifetime](super::extension_keys::LIFETIME) itself.
    ///
    /// The connected peer becomes the [`producer`](Self::producer), or the last of its relays, so
    /// whatever it states about the sender arrives as its claim. The statements of an anonymous
    /// peer are removed.
    pub fn forwarded(&self) -> TransferMeta {
        let sender = self.peer.and_then(|peer| peer.key());
        let mut extensions = ExtensionsBuf::new();
        for (key, value) in self.extensions.as_extensions().iter() {
            let is_kept = match key {
                keys::REDELIVERED | keys::DELIVERY_COUNT => false,
                keys::MISSED | keys::SUBSCRIPTION_TAG => false,
                keys::PRODUCER_SEQUENCE | keys::LIFETIME => false,
                // These are written below.
                keys::HEADERS | keys::HEADER_TYPES => false,
                keys::EARLIER_HOPS | keys::FORWARDED_PRINCIPAL => false,
                keys::HOPS | keys::VIA | keys::LABEL => sender.is_some(),
                keys::ARRIVAL | keys::MESSAGE_ID | keys::ORIGINAL_TOPIC => sender.is_some(),
                _ => true,
            };
            if is_kept {
                copy(&mut extensions, key, &value);
            }
        }
        self.forward_headers(&mut extensions);
        let hops = self.hops();
        if sender.is_some() && hops.len() <= MAX_HOPS {
            if !hops.is_empty() {
                let items = hops
                    .iter()
                    .map(|hop| ExtensionItem::Bytes(hop.0.as_bytes()));
                copy(
                    &mut extensions,
                    keys::EARLIER_HOPS,
                    &Vec::from_iter(items).into(),
                );
            }
            if let Some(claim) = self.principal() {
                copy(
                    &mut extensions,
                    keys::FORWARDED_PRINCIPAL,
                    &claim.value.0.into(),
                );
            }
        }
        TransferMeta {
            content_type: self.content_type.clone(),
            trace: self.trace,
            tracestate: self.tracestate.clone(),
            topic: self.topic.clone(),
            producer: sender,
            extensions,
            ..TransferMeta::default()
        }
    }

    /// Copies the headers but the principal, which the receiver would take as checked by the relay.
    fn forward_headers(&self, extensions: &mut ExtensionsBuf) {
        let types = self.extension(keys::HEADER_TYPES);
        let types = types.and_then(|value| value.as_bytes()).unwrap_or_default();
        let mut items = Vec::new();
        let mut kept_types = Vec::<u8>::new();
        for (index, (name, value)) in self.headers().enumerate() {
            if !name.eq_ignore_ascii_case(PRINCIPAL_HEADER) {
                items.extend([name, value].map(ExtensionItem::Text));
                kept_types.extend(types.get(index));
            }
        }
        if !items.is_empty() {
            copy(extensions, keys::HEADERS, &items.into());
        }
        if !kept_types.is_empty() {
            copy(
                extensions,
                keys::HEADER_TYPES,
                &kept_types.as_slice().into(),
            );
        }
    }

    /// Returns the weida peers that the message has passed before the connected one, oldest first.
    fn hops(&self) -> Vec<ForwardedKey> {
        let Some(last) = self.producer else {
            return Vec::new();
        };
        let earlier = self.list(keys::EARLIER_HOPS).into_iter();
        let earlier = earlier.filter_map(|item| match item {
            ExtensionItem::Bytes(bytes) => bytes.try_into().ok(),
            ExtensionItem::Uint(_) | ExtensionItem::Text(_) => None,
        });
        let hops = earlier.chain([last]).map(Fingerprint::from_bytes);
        hops.map(ForwardedKey).collect()
    }

    fn text(&self, key: u64) -> Option<&str> {
        self.extension(key)?.as_text()
    }

    fn list(&self, key: u64) -> Vec<ExtensionItem<'_>> {
        match self.extension(key) {
            Some(ExtensionValue::List(items)) => items,
            Some(ExtensionValue::Item(_)) | None => Vec::new(),
        }
    }
}

fn copy(extensions: &mut ExtensionsBuf, key: u64, value: &ExtensionValue<'_>) {
    // A value that was decoded is within the limits.
    let _: Result<(), _> = extensions.insert(key, value);
}

impl TransferMeta {
    /// Sets the topic in MQTT syntax, with `/` between its levels. A gateway publishes the message
    /// on exactly this topic, and a program reads it with [`IncomingMeta::original_topic`].
    ///
    /// This also sets the field `topic`, to the same topic in weida syntax. MQTT forbids `+` and `#`
    /// in a published topic, so a gateway writes them as `%2B` and `%23`.
    ///
    /// ```
    /// let meta = weida::TransferMeta::default().with_original_topic("pump/v1.2/speed")?;
    /// assert_eq!(meta.topic.as_deref(), Some("pump.v1%2E2.speed"));
    /// # Ok::<(), weida::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if an original topic is already set. Sending fails with
    /// that error if the topic exceeds 256 bytes.
    pub fn with_original_topic(self, topic: &str) -> Result<Self> {
        self.with_topic(mqtt_topic::to_weida(topic))
            .with_extension(keys::ORIGINAL_TOPIC, &topic.into())
    }

    /// Sets the message's headers, which a gateway maps to those of other protocols.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] for more than 32 headers, or if they are already set.
    pub fn with_headers<'a>(
        self,
        headers: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self> {
        let texts = headers.into_iter().flat_map(|(name, value)| [name, value]);
        let items = Vec::from_iter(texts.map(ExtensionItem::Text));
        self.with_extension(keys::HEADERS, &items.into())
    }

    /// Numbers a message, so that a queue stores it only once however often it is sent.
    ///
    /// `name` identifies the producer among those with the same key, which the sender must have.
    /// Count upward, and never use a number for two messages, not even after a restart: the queue
    /// would confirm the second one without storing it.
    ///
    /// A path with durable subscriptions ignores the number and stores a resend again. So does the
    /// published `weida-broker`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if `name` exceeds 128 bytes, or a number is already set.
    pub fn with_producer_sequence(self, name: &str, number: u64) -> Result<Self> {
        if name.len() > MAX_PRODUCER_NAME_BYTES {
            return Err(Error::LimitExceeded(None));
        }
        let items = vec![ExtensionItem::Text(name), ExtensionItem::Uint(number)];
        self.with_extension(keys::PRODUCER_SEQUENCE, &items.into())
    }
}
