//! Requests for the messages of a consumer, and what the server says in place of messages. [nats 9]

use tokio::time::Instant;
use weida_net::Disconnect;

use super::consume::is_advisory;
use crate::client::{
    Api, Bound, Heard, Incoming, Line, Notice, Reader, Unsent, may_not_read, reason,
};
use crate::codec::Subject;
use crate::state::{Ask, Pull, PullTerms, Verdict};

/// How one consumer is asked for messages on one connection.
pub(super) struct Fetcher {
    next: Subject,
    inbox: String,
}

impl Fetcher {
    pub(super) fn new(api: &Api, bound: &Bound) -> Result<Self, Disconnect> {
        let next = format!("CONSUMER.MSG.NEXT.{}.{}", bound.stream, bound.name);
        Ok(Self {
            next: api.subject(&next)?,
            inbox: String::new(),
        })
    }

    /// Subscribes to `inbox`, to which the following requests deliver.
    pub(super) async fn subscribe(
        &mut self,
        line: &Line,
        inbox: String,
    ) -> Result<Reader, Disconnect> {
        self.inbox = inbox;
        let subscribed = line.subscribe(&format!("{}.*", self.inbox), None).await;
        subscribed.map_err(|_gone| reason::LOST)
    }

    pub(super) async fn send(&self, line: &Line, ask: Ask) -> Result<(), Unsent> {
        let terms = PullTerms::new(ask.messages);
        let request = serde_json::json!({
            "batch": ask.messages,
            "expires": u64::try_from(terms.expires.as_nanos()).unwrap_or(u64::MAX),
            "idle_heartbeat": u64::try_from(terms.heartbeat.as_nanos()).unwrap_or(u64::MAX),
        });
        let reply = format!("{}.{}", self.inbox, ask.id);
        let request = request.to_string().into();
        line.say(&self.next, request, Some(reply)).await
    }

    /// Ends the connection over a refusal without which no consumer can be read, also when the server had allowed it before.
    /// [nats 13]
    pub(super) fn hear(&self, heard: Heard) -> Result<(), Disconnect> {
        let broken = |why| Err(reason::misconfigured(why));
        match heard {
            // Without the advisories a message that was given up is missed later.
            Heard::Notice(Notice::MayNotSubscribe { subject, .. }) if !is_advisory(&subject) => {
                Err(may_not_read(&subject))
            }
            Heard::Notice(Notice::MayNotPublish(subject)) if *subject == *self.next.as_str() => {
                broken(
                    "no permission to pull from the consumer; allow publishing to its CONSUMER.MSG.NEXT subject",
                )
            }
            Heard::Notice(Notice::MayNotPublish(subject)) if subject.starts_with("$JS.ACK.") => {
                broken("no permission to acknowledge messages; allow publishing to $JS.ACK.>")
            }
            _ => Ok(()),
        }
    }
}

/// What the server says in place of a message.
pub(super) fn of_status(
    pull: &mut Pull,
    message: &Incoming,
    code: u16,
    text: &str,
) -> Result<(), Disconnect> {
    let id = message.subject.rsplit('.').next();
    let id = id.and_then(|id| id.parse().ok());
    let unsent = message.headers.get("Nats-Pending-Messages");
    let unsent = unsent.and_then(|it| it.parse().ok());
    match pull.on_status(id, code, text, unsent, Instant::now()) {
        Verdict::GoOn => Ok(()),
        Verdict::Rebind(why) => Err(reason::unavailable(why).with_detail(text)),
        Verdict::Broken(why) => Err(reason::misconfigured(why).with_detail(text)),
    }
}
