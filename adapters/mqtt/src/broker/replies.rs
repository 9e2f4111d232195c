//! Tracks routed requests that wait for a listener's client to reply on `$reply/<gateway>/<token>`.
//!
//! Only a session that received the request may reply, once, with the matching Correlation Data.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;
use weida_engine::GatewayId;
use weida_engine::metrics::RefusedCause;
use weida_engine::sink::{PendingReplies, PendingReply, RequestId};

use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::{Publish, ReasonCode, TopicName};
use crate::metrics::Counter;

/// The pending requests of one listener group. Each route limits the number of its own requests.
#[derive(Debug)]
pub(crate) struct GroupRequests {
    prefix: String,
    pending: Mutex<PendingReplies<ExpectedReply>>,
}

/// What the reply to a request must match.
#[derive(Debug)]
pub(crate) struct ExpectedReply {
    pub(crate) correlation: Bytes,
    /// Sessions that received the request.
    pub(crate) receivers: Vec<u64>,
    /// Keeps the request's sink from finishing its drain.
    pub(crate) _open: TaskTrackerToken,
}

impl GroupRequests {
    /// Creates an empty table.
    pub(crate) fn new(gateway: GatewayId) -> Self {
        Self {
            prefix: format!("$reply/{gateway}/"),
            pending: Mutex::default(),
        }
    }

    /// Publishes a request and registers it. `publish` gets a random Response Topic, and returns
    /// `None` if no session received the request. This method then returns `false`.
    pub(crate) fn open(
        &self,
        publish: impl FnOnce(TopicName) -> Option<PendingReply<ExpectedReply>>,
    ) -> bool {
        let token: RequestId = rand::random();
        let topic = TopicName::parse(&format!("{}{token:032x}", self.prefix));
        // Hold the lock during the fan-out, because a reply may arrive before it has finished.
        let mut pending = self.pending.lock();
        let Some(request) = topic.ok().and_then(publish) else {
            return false;
        };
        pending.insert(token, request);
        true
    }

    /// Times out the requests whose deadline has passed, and returns the next deadline.
    pub(crate) fn expire(&self, now: Instant) -> Option<Instant> {
        let mut pending = self.pending.lock();
        pending.expire(now);
        pending.next_deadline()
    }

    /// Takes out the request that session `number` has replied to, or returns the verdict on an
    /// invalid reply. `late` counts replies that no request is waiting for.
    pub(crate) fn take(
        &self,
        publish: &Publish,
        number: u64,
        late: &Counter,
    ) -> Result<PendingReply<ExpectedReply>, PublishVerdict> {
        let denied = PublishVerdict::Refused(PublishRejection {
            keeps_connection: true,
            ..PublishRejection::new(ReasonCode::NotAuthorized, RefusedCause::NotAuthorized)
        });
        let topic = publish.topic.as_str();
        let Some(token) = topic.strip_prefix(&*self.prefix) else {
            return Err(denied);
        };
        let token = RequestId::from_str_radix(token, 16).ok();
        let mut pending = self.pending.lock();
        let Some((token, request)) = token.and_then(|token| Some((token, pending.get_mut(token)?)))
        else {
            late.add(1);
            return Err(PublishVerdict::NoSubscribers);
        };
        let expected = &request.data;
        let correlation = publish.properties.message.correlation_data.as_ref();
        if !expected.receivers.contains(&number) || correlation != Some(&expected.correlation) {
            return Err(denied);
        }
        pending.remove(token).ok_or(denied)
    }
}
