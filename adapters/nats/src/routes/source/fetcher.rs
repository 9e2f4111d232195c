//! Sends pull requests to a consumer, and handles its status messages.

use tokio::time::Instant;
use weida_engine::SourceHandle;
use weida_net::{Disconnect, SlowStart};

use super::advisory::is_advisory;
use crate::client::{
    BoundConsumer, ClientHandle, ConnectionEvent, IncomingMessage, JetStreamApi, Received,
    RequestError, ServerDetails, ServerNotice, SubscriptionReader, reason, subscribe_denied,
};
use crate::codec::Subject;
use crate::state::{PullOptions, PullRequest, PullTracker, Room, StatusAction};

/// Sends the pull requests for one consumer on one connection.
pub(super) struct Fetcher {
    pull_subject: Subject,
    inbox: String,
    /// The number of messages that may be requested at once. The server closes the connection of a
    /// client that takes longer than its `write_deadline` to receive them.
    window: SlowStart,
    received: Received,
}

impl Fetcher {
    pub(super) fn new(api: &JetStreamApi, bound: &BoundConsumer) -> Result<Self, Disconnect> {
        let pull_subject = format!("CONSUMER.MSG.NEXT.{}.{}", bound.stream, bound.name);
        Ok(Self {
            pull_subject: api.subject(&pull_subject)?,
            inbox: String::new(),
            window: SlowStart::new(1, u16::MAX.into(), Instant::now()),
            received: Received::default(),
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

    /// Requests messages until `capacity` are requested, or as many as the line carries in time.
    pub(super) async fn request(
        &self,
        client: &ClientHandle,
        pull: &mut PullTracker,
        capacity: u32,
    ) -> Result<(), Disconnect> {
        // The messages may have arrived while the caller waited for a reply behind them. A new
        // request would get another copy of those that have outlasted their `ack_wait`.
        if pull.is_overdue(Instant::now()) {
            return Ok(());
        }
        let window = u32::try_from(self.window.window()).unwrap_or(u32::MAX);
        while let Some(request) = pull.next_request(capacity.min(window), Instant::now()) {
            self.send(client, request, pull.options())
                .await
                .map_err(|_closed| reason::LOST)?;
        }
        Ok(())
    }

    pub(super) fn on_message(&mut self, pull: &mut PullTracker, now: Instant) {
        pull.on_message(now);
        self.window.record(1, now);
    }

    /// Keeps the requests and the route active while a large message arrives. Returns whether one
    /// does.
    pub(super) fn check_progress(
        &mut self,
        client: &ClientHandle,
        pull: &mut PullTracker,
        source: &SourceHandle,
    ) -> bool {
        let before = std::mem::replace(&mut self.received, client.received());
        let is_arriving = self.received.is_within_message(before);
        if is_arriving {
            pull.on_progress(Instant::now());
            source.report_progress();
        }
        is_arriving
    }

    async fn send(
        &self,
        client: &ClientHandle,
        pull: PullRequest,
        options: PullOptions,
    ) -> Result<(), RequestError> {
        // nats-server 2.9 to 2.15 rejects a request that ends before its second heartbeat.
        let heartbeat = options.heartbeat.min(options.expires / 2);
        let mut request = serde_json::json!({
            "batch": pull.messages,
            "expires": u64::try_from(options.expires.as_nanos()).unwrap_or(u64::MAX),
            "idle_heartbeat": u64::try_from(heartbeat.as_nanos()).unwrap_or(u64::MAX),
        });
        if let Some(max_bytes) = pull.max_bytes {
            request["max_bytes"] = max_bytes.into();
        }
        let reply = format!("{}.{}", self.inbox, pull.id);
        let request = request.to_string().into();
        client
            .publish_plain(&self.pull_subject, request, Some(reply))
            .await
    }

    /// Fails if `event` reports a missing permission that the consumer needs, including one that
    /// was revoked.
    pub(super) fn check_permissions(&self, event: ConnectionEvent) -> Result<(), Disconnect> {
        let denied = |message, remedy| Err(reason::misconfigured(message).with_remedy(remedy));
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
                denied(
                    "no permission to pull from the consumer",
                    "Give the user the permission to publish to its `CONSUMER.MSG.NEXT` subject.",
                )
            }
            ConnectionEvent::Notice(ServerNotice::PublishDenied(subject))
                if subject.starts_with("$JS.ACK.") =>
            {
                denied(
                    "no permission to acknowledge messages",
                    "Give the user the permission to publish to `$JS.ACK.>`.",
                )
            }
            _ => Ok(()),
        }
    }
}

/// Returns the memory that `source` has for the messages of a consumer.
pub(super) fn room(source: &SourceHandle, bound: &BoundConsumer, server: &ServerDetails) -> Room {
    Room {
        total_bytes: source.settings().window_bytes,
        held_bytes: source.backlog_bytes(),
        max_payload: server.max_payload,
        max_request_bytes: bound.max_request_bytes,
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
        StatusAction::Rebind(cause, remedy) => Err(reason::unavailable(cause)
            .or_remedy(remedy)
            .with_detail(text)),
        StatusAction::Fail(cause, remedy) => Err(reason::misconfigured(cause)
            .or_remedy(remedy)
            .with_detail(text)),
    }
}
