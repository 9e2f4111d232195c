//! Sends pull requests to a consumer, and handles its status messages.

use tokio::time::Instant;
use weida_net::Disconnect;

use super::advisory::is_advisory;
use crate::client::{
    BoundConsumer, ClientHandle, ConnectionEvent, IncomingMessage, JetStreamApi, RequestError,
    ServerNotice, SubscriptionReader, reason, subscribe_denied,
};
use crate::codec::Subject;
use crate::state::{PullOptions, PullRequest, PullTracker, StatusAction};

/// Sends the pull requests for one consumer on one connection.
pub(super) struct Fetcher {
    pull_subject: Subject,
    inbox: String,
}

impl Fetcher {
    pub(super) fn new(api: &JetStreamApi, bound: &BoundConsumer) -> Result<Self, Disconnect> {
        let pull_subject = format!("CONSUMER.MSG.NEXT.{}.{}", bound.stream, bound.name);
        Ok(Self {
            pull_subject: api.subject(&pull_subject)?,
            inbox: String::new(),
        })
    }

    /// Subscribes to `inbox`, where the server delivers the messages for subsequent pull requests.
    pub(super) async fn subscribe(
        &mut self,
        client: &ClientHandle,
        inbox: String,
    ) -> Result<SubscriptionReader, Disconnect> {
        self.inbox = inbox;
        let subscribed = client.subscribe(&format!("{}.*", self.inbox), None).await;
        subscribed.map_err(|_closed| reason::LOST)
    }

    pub(super) async fn send(
        &self,
        client: &ClientHandle,
        pull: PullRequest,
    ) -> Result<(), RequestError> {
        let options = PullOptions::new(pull.messages);
        let request = serde_json::json!({
            "batch": pull.messages,
            "expires": u64::try_from(options.expires.as_nanos()).unwrap_or(u64::MAX),
            "idle_heartbeat": u64::try_from(options.heartbeat.as_nanos()).unwrap_or(u64::MAX),
        });
        let reply = format!("{}.{}", self.inbox, pull.id);
        let request = request.to_string().into();
        client
            .publish_plain(&self.pull_subject, request, Some(reply))
            .await
    }

    /// Fails if `event` reports a missing permission that the consumer needs, including one that
    /// was revoked.
    pub(super) fn check_permissions(&self, event: ConnectionEvent) -> Result<(), Disconnect> {
        let misconfigured = |message| Err(reason::misconfigured(message));
        match event {
            // Advisories are optional. Without them, exhausted messages are only found later.
            ConnectionEvent::Notice(ServerNotice::SubscribeDenied { subject, .. })
                if !is_advisory(&subject) =>
            {
                Err(subscribe_denied(&subject))
            }
            ConnectionEvent::Notice(ServerNotice::PublishDenied(subject))
                if *subject == *self.pull_subject.as_str() =>
            {
                misconfigured(
                    "no permission to pull from the consumer; allow publishing to its \
                     CONSUMER.MSG.NEXT subject",
                )
            }
            ConnectionEvent::Notice(ServerNotice::PublishDenied(subject))
                if subject.starts_with("$JS.ACK.") =>
            {
                misconfigured(
                    "no permission to acknowledge messages; allow publishing to $JS.ACK.>",
                )
            }
            _ => Ok(()),
        }
    }
}

/// Handles a status message that the server sent for a pull request.
pub(super) fn on_status(
    pull: &mut PullTracker,
    message: &IncomingMessage,
    code: u16,
    text: &str,
) -> Result<(), Disconnect> {
    let id = message.subject.rsplit('.').next();
    let id = id.and_then(|id| id.parse().ok());
    let remaining = message.headers.get("Nats-Pending-Messages");
    let remaining = remaining.and_then(|count| count.parse().ok());
    match pull.on_status(id, code, text, remaining, Instant::now()) {
        StatusAction::Continue => Ok(()),
        StatusAction::Rebind(cause) => Err(reason::unavailable(cause).with_detail(text)),
        StatusAction::Fail(cause) => Err(reason::misconfigured(cause).with_detail(text)),
    }
}
