//! An existing NATS server as one end of a route; what is read and done there are the adapter's own types. `[nats 2, 15]`

use std::sync::Arc;

use weida_bridge::{Level, MetaNames, Pattern};
use weida_nats::codec::Subject;

use super::ReplyMode;

pub use weida_nats::client::{
    AckMode, Answers, Broker as NatsBroker, ConsumerName, DefaultConsumer, Origin, Provision,
    Start, StreamOrigin, StreamTarget, SubjectOrigin, Target,
};

/// A NATS server as source or destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NatsEnd {
    /// Name of a NATS broker.
    pub broker: Arc<str>,
    /// What the route does there.
    pub place: NatsPlace,
    /// Whoever sends the messages waits for an answer.
    pub asked: bool,
    /// Its servers sync every write, as the operator states.
    pub syncs: bool,
    /// The broker's `inbox_prefix`.
    pub inbox_prefix: Subject,
    /// Destination: headers that a server obeys and that may cross all the same.
    pub allow_headers: MetaNames,
}

/// What a route does at a NATS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NatsPlace {
    /// It reads.
    From(Origin),
    /// It writes or asks.
    To(Target),
}

const CORE: &str = "nobody keeps what is published to a subject";

impl NatsEnd {
    /// The filter whose wildcards a template can read; none when there are several.
    #[must_use]
    pub fn filter(&self) -> Option<&str> {
        match &self.place {
            NatsPlace::From(Origin::Subject(from)) => Some(from.subject.as_str()),
            NatsPlace::From(Origin::Stream(from)) => match &*from.filters {
                [] => Some(">"),
                [one] => Some(one.as_str()),
                _ => None,
            },
            NatsPlace::From(Origin::Bucket { keys, .. }) => Some(keys.as_str()),
            NatsPlace::To(_) => None,
        }
    }

    /// The side of weida that it needs; none where it goes with messages and with requests.
    #[must_use]
    pub const fn joins(&self) -> Option<Pattern> {
        match &self.place {
            NatsPlace::From(Origin::Stream(_) | Origin::Bucket { .. }) => Some(Pattern::Push),
            NatsPlace::To(Target::Get { .. }) => Some(Pattern::Reply),
            NatsPlace::From(Origin::Subject(_)) | NatsPlace::To(_) => None,
        }
    }

    /// Why what is read there does not come again.
    #[must_use]
    pub const fn forgets(&self) -> Option<&'static str> {
        match &self.place {
            NatsPlace::From(Origin::Subject(_)) => Some(CORE),
            NatsPlace::From(Origin::Bucket { .. }) => {
                Some("a watch shows the values there are, not every change")
            }
            NatsPlace::From(Origin::Stream(_)) | NatsPlace::To(_) => None,
        }
    }

    /// Whether the server can be told that nobody takes a message.
    #[must_use]
    pub const fn takes_dead_letters(&self) -> bool {
        matches!(self.place, NatsPlace::From(Origin::Stream(_)))
    }

    /// Whether a message that finds the route full can stay where it is.
    #[must_use]
    pub const fn can_wait(&self) -> bool {
        !matches!(self.place, NatsPlace::From(Origin::Subject(_)))
    }

    /// Why what is written there may be gone although the server took it.
    #[must_use]
    pub const fn loses(&self) -> Option<&'static str> {
        match &self.place {
            NatsPlace::To(Target::Subject | Target::Ask(_)) => Some(CORE),
            NatsPlace::To(Target::Stream(_) | Target::Put { .. } | Target::Get { .. })
            | NatsPlace::From(_) => None,
        }
    }

    /// The highest level that it reports, and why there is none above it. `[reconciled 4]`
    #[must_use]
    pub const fn gives(&self) -> (Level, &'static str) {
        match &self.place {
            NatsPlace::To(Target::Stream(_) | Target::Put { .. }) if self.syncs => {
                (Level::Stored, "a stream keeps messages and processes none")
            }
            NatsPlace::To(Target::Stream(_) | Target::Put { .. }) => (
                Level::Accepted,
                "NATS servers sync now and then; `nats = { sync_always = true }` states that yours sync every write",
            ),
            NatsPlace::To(_) | NatsPlace::From(_) => (
                Level::Receipt,
                "a NATS server says that it read a message, nothing more",
            ),
        }
    }

    /// Requests go there: they have an answer, or hear how far they went.
    pub fn answer(&mut self, reply: Option<ReplyMode>) {
        self.asked = reply.is_some();
        if let NatsPlace::To(target @ Target::Subject) = &mut self.place
            && reply == Some(ReplyMode::ResponseTopic)
        {
            *target = Target::Ask(Answers::First);
        }
    }

    /// Whether a requester hears only how far its message went.
    #[must_use]
    pub const fn only_tells(&self) -> bool {
        let answers = matches!(
            self.place,
            NatsPlace::To(Target::Ask(_) | Target::Get { .. })
        );
        self.asked && !answers
    }
}
