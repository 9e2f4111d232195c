//! Request/reply over an external broker, in both directions (MQTT 5.0 §4.10).
//!
//! ```text
//! client --PUBLISH with Response Topic--> broker --> route --> responder
//!        <--reply with the same Correlation Data-----------------'
//!
//! requester --> route --PUBLISH with our Response Topic--> broker --> client
//!           <------------------------reply------------------------------'
//! ```
//!
//! The route's `ReplyPolicy` and the broker's access rules for our login decide which Response
//! Topics a client can use.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::sink::{PendingReplies, PendingReply, RequestId};
use weida_engine::{Completer, DeliveryId, GatewayId, Outcome};

use crate::codec::{Publish, QoS, TopicFilter, TopicName, Utf8Bytes};
use crate::routes::headers::to_reply;
use crate::routes::requester::Requester;
use crate::routes::topic::{REPLY_MARK, REPLY_PREFIX, VIA};

pub(crate) const NEEDS_MQTT_5: &str =
    "request/reply needs MQTT 5, but the broker connection uses MQTT 3.1.1";

/// The open requests of one broker session. They survive reconnects and reloads.
///
/// Each route's `max_pending_replies` limits the number of its requests.
pub(crate) struct BrokerRequests {
    /// The start of our Response Topics. Topics that start with `$` belong to the broker.
    prefix: String,
    /// Our requests with their Correlation Data, by the unguessable last level of their Response
    /// Topic.
    pub(crate) pending: PendingReplies<[u8; 16]>,
    /// Replies to clients of the broker that have not been sent.
    replies: VecDeque<Publish>,
}

impl BrokerRequests {
    pub(crate) fn new(gateway: GatewayId, connection: usize) -> Self {
        Self {
            prefix: format!("{REPLY_PREFIX}{gateway}/{connection}/"),
            pending: PendingReplies::default(),
            replies: VecDeque::new(),
        }
    }

    /// Returns the filter that matches our Response Topics.
    pub(crate) fn filter(&self) -> Option<TopicFilter> {
        TopicFilter::parse(&format!("{}+", self.prefix)).ok()
    }

    /// Queues the reply to a client of the broker, or an error reply.
    pub(super) fn reply(&mut self, requester: Requester, outcome: &Outcome) {
        let Some(mut publish) = requester.into_reply(outcome) else {
            return;
        };
        // A request route that subscribes to the Response Topic must not forward this reply.
        let mark = Utf8Bytes::from_static(REPLY_MARK);
        let properties = &mut publish.properties.message.user_properties;
        properties.push(&Utf8Bytes::from_static(VIA), &mark);
        self.replies.push_back(publish);
    }

    /// Takes the next reply to send. If the send window is full, only QoS 0 qualifies.
    pub(crate) fn next_reply(&mut self, has_capacity: bool) -> Option<Publish> {
        let mut replies = self.replies.iter();
        let index = replies.position(|reply| has_capacity || reply.qos == QoS::AtMostOnce)?;
        self.replies.remove(index)
    }

    pub(crate) fn unsent_replies(&self) -> usize {
        self.replies.len()
    }

    /// Turns `publish` into a request whose reply completes the delivery `id`.
    pub(crate) fn open(
        &mut self,
        publish: &mut Publish,
        completer: Completer,
        id: DeliveryId,
        deadline: Instant,
    ) -> RequestId {
        let (token, correlation): (RequestId, [u8; 16]) = rand::random();
        let message = &mut publish.properties.message;
        message.response_topic = TopicName::parse(&format!("{}{token:032x}", self.prefix)).ok();
        message.correlation_data = Some(Bytes::copy_from_slice(&correlation));
        self.pending.insert(
            token,
            PendingReply::new(completer, id, deadline, correlation),
        );
        token
    }

    /// Returns whether `topic` is one of our Response Topics.
    pub(crate) fn is_reply(&self, topic: &TopicName) -> bool {
        topic.as_str().starts_with(&self.prefix)
    }

    /// Completes the request that `reply` belongs to. Returns false if none is waiting.
    pub(crate) fn on_reply(&mut self, reply: &Publish) -> bool {
        let token = reply.topic.as_str().strip_prefix(&self.prefix);
        let token = token.and_then(|token| RequestId::from_str_radix(token, 16).ok());
        let Some(token) = token else {
            return false;
        };
        let Some(request) = self.pending.get_mut(token) else {
            return false;
        };
        let message = &reply.properties.message;
        if message.correlation_data.as_deref() == Some(&request.data[..])
            && let Some(request) = self.pending.remove(token)
        {
            let reply = to_reply(message, reply.payload.clone());
            request.complete(Outcome::Reply(Box::new(reply)));
        }
        true
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.replies.is_empty()
    }
}
