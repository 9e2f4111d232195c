//! Builds the message that a reader gets from the one that its writer has delivered.

use std::hash::{DefaultHasher, Hash, Hasher};

use weida_engine::adapter::RouteSpec;
use weida_engine::message::identity::{CLIENT_ID_HEADERS, PRINCIPAL_HEADER};
use weida_engine::message::reserved::{PEER_NAME_HEADER, QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::{Envelope, Headers, MessageId, Topic, WEIDA};

use crate::origin::{SEQUENCE_HEADER, keep_topic};

/// Copies messages for one reader. The copies share their payload with the original.
pub(super) struct Copier {
    /// The hash of the reader's ID.
    pub(super) key: u64,
    keeps_client_headers: bool,
    is_from_queue: bool,
    is_to_weida: bool,
    /// The headers of the previous message, and those of its copy. A source gives the same headers
    /// to many messages.
    last_headers: (Headers, Headers),
}

impl Copier {
    pub(super) fn new(reader: &RouteSpec) -> Self {
        let mut hasher = DefaultHasher::new();
        reader.route.id.as_str().hash(&mut hasher);
        Self {
            key: hasher.finish(),
            keeps_client_headers: reader.route.add_client_headers,
            is_from_queue: false,
            is_to_weida: *reader.sink.syntax == WEIDA,
            last_headers: Default::default(),
        }
    }

    /// Creates a copier for messages that were stored in a queue or for a durable subscription.
    pub(super) fn from_queue(reader: &RouteSpec) -> Self {
        Self {
            is_from_queue: true,
            ..Self::new(reader)
        }
    }

    /// Returns the message as it arrives at the reader, with its `topic` at the path.
    ///
    /// The copy has the message's content, sender and times. It has none of the writer's own state,
    /// such as the original of a transformed message.
    pub(super) fn copy(&mut self, message: &Envelope, topic: &Topic) -> Envelope {
        let (prefix, number) = message.id.into_parts();
        let mut copy = Envelope {
            content_type: message.content_type.clone(),
            trace: message.trace.clone(),
            expires_at: message.expires_at,
            deliver_by: message.deliver_by,
            ordering_key: message.ordering_key.clone(),
            headers: self.headers(&message.headers),
            session: message.session.clone(),
            peer: message.peer,
            stored_peer_id: message.stored_peer_id.clone(),
            via: message.via.clone(),
            // Two readers may write to one stream, which discards a message with a known ID.
            id: MessageId::from_parts(prefix ^ self.key, number),
            part_position: message.part_position,
            arrival: message.arrival,
            prior_age: message.prior_age,
            ..Envelope::new(
                message.topic.clone(),
                message.payload.clone(),
                message.received_at,
            )
        };
        if let Some(name) = message.name_values.get(PEER_NAME_HEADER) {
            // The list is empty, so this cannot exceed its size limit.
            let _: Result<(), _> = copy.name_values.push(PEER_NAME_HEADER, name);
        }
        if let Some(needs) = message.deletion_needs() {
            copy.set_deletion_needs(needs);
        }
        // Only a weida peer can receive the topic as the first source named it.
        if self.is_to_weida {
            keep_topic(&mut copy, topic.as_str());
        }
        copy.topic = topic.clone();
        copy
    }

    fn headers(&mut self, headers: &Headers) -> Headers {
        if self.last_headers.0 != *headers {
            // A writer names its clients for the path's peers. Whether a reader's destination learns
            // them is up to that reader.
            let hides_client =
                !self.keeps_client_headers && headers.get(PRINCIPAL_HEADER).is_some();
            let is_removed = |name: &str| {
                let names_client = name == PRINCIPAL_HEADER || CLIENT_ID_HEADERS.contains(&name);
                let is_for_queue = [SUBSCRIPTION_HEADER, SEQUENCE_HEADER].contains(&name);
                name == QUEUE_HEADER
                    || (hides_client && names_client)
                    || (self.is_from_queue && is_for_queue)
            };
            let mut copied = headers.clone();
            if headers.iter().any(|(name, _)| is_removed(name)) {
                copied.retain(|name, _| !is_removed(name));
            }
            self.last_headers = (headers.clone(), copied);
        }
        self.last_headers.1.clone()
    }
}
