//! Keeps a route's messages out of streams other than its own.
//!
//! `Nats-Expected-Stream` cannot do that. nats-server 2.9 to 2.15 stores the header and passes it
//! on, so a stream behind `republish` refuses the message, and before 2.11.5 a mirror stops at it.
//!
//! A subject that the route's stream does not list is therefore looked up. If no stream has it, the
//! message is still published, because the server may map or import the subject into the stream.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use crate::client::{Connection, parse_response};
use crate::codec::{HeaderList, PublishRef, Subject, matches};

/// How long the result of a lookup is used.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);

/// Whether a message may be published to its subject.
#[derive(Debug)]
pub(super) enum Permission<'a> {
    Publish,
    /// The subject is being looked up.
    Wait,
    /// The subject belongs to the stream of this name.
    OtherStream(&'a str),
}

#[derive(Debug, Clone)]
enum Lookup {
    Pending {
        token: u64,
        deadline: Instant,
    },
    Done {
        owner: Option<Box<str>>,
        at: Instant,
    },
}

/// The streams that have a route's subjects, as far as one connection has asked.
#[derive(Debug, Clone)]
pub(super) struct SubjectOwners {
    /// The name of the route's stream.
    stream: Box<str>,
    /// The subject for `STREAM.NAMES` requests, or `None` if no more are sent.
    names_subject: Option<Subject>,
    /// The subjects of the route's stream, if they are known.
    own: Option<Vec<String>>,
    lookups: HashMap<Box<str>, Lookup>,
}

impl SubjectOwners {
    pub(super) fn new(stream: &str, api_prefix: &str) -> Self {
        Self {
            stream: stream.into(),
            names_subject: format!("{api_prefix}.STREAM.NAMES").parse().ok(),
            own: None,
            lookups: HashMap::new(),
        }
    }

    /// Returns the name of the route's stream.
    pub(super) fn stream(&self) -> &str {
        &self.stream
    }

    pub(super) fn set_own_subjects(&mut self, subjects: Option<Vec<String>>) {
        self.own = subjects;
    }

    /// Returns whether the route's stream is known not to list `subject`.
    pub(super) fn is_unlisted(&self, subject: &str) -> bool {
        let lists = |own: &Vec<String>| own.iter().any(|filter| matches(filter, subject));
        self.own.as_ref().is_some_and(|own| !lists(own))
    }

    /// Returns whether a message may be published to `subject`, and starts a lookup if needed.
    /// `reply` is the inbox and an unused token.
    pub(super) fn check(
        &mut self,
        subject: &str,
        connection: &mut Connection,
        reply: (&Subject, u64),
    ) -> Permission<'_> {
        let Some(names_subject) = &self.names_subject else {
            return Permission::Publish;
        };
        if !self.is_unlisted(subject) {
            return Permission::Publish;
        }
        let now = Instant::now();
        if !self
            .lookups
            .get(subject)
            .is_some_and(|lookup| lookup.is_current(now))
        {
            let query = json!({ "subject": subject }).to_string();
            let sent = connection.publish(PublishRef {
                subject: names_subject,
                reply: Some(reply),
                headers: &HeaderList::new(),
                payload: query.as_bytes(),
            });
            if sent.is_err() {
                return Permission::Publish;
            }
            let token = reply.1;
            let deadline = now + connection.response_timeout;
            self.lookups
                .insert(subject.into(), Lookup::Pending { token, deadline });
        }
        match self.lookups.get(subject) {
            Some(Lookup::Pending { .. }) => Permission::Wait,
            Some(Lookup::Done {
                owner: Some(owner), ..
            }) if *owner != self.stream => Permission::OtherStream(owner),
            Some(Lookup::Done { .. }) | None => Permission::Publish,
        }
    }

    /// Handles a response to the inbox, if it belongs to a lookup.
    pub(super) fn on_response(&mut self, token: u64, payload: &[u8]) {
        let is_answered = |lookup: &&mut Lookup| match lookup {
            Lookup::Pending { token: other, .. } => *other == token,
            Lookup::Done { .. } => false,
        };
        let Some(lookup) = self.lookups.values_mut().find(is_answered) else {
            return;
        };
        let names = parse_response(payload).unwrap_or_default();
        let owner = names["streams"][0].as_str().map(Box::from);
        let at = Instant::now();
        *lookup = Lookup::Done { owner, at };
    }

    /// Records that the route's stream has stored a message to `subject`. Returns whether to read
    /// the stream's subjects again, because it may have gained that one.
    pub(super) fn on_stored(&mut self, subject: &str) -> bool {
        let Some(Lookup::Done { owner, .. }) = self.lookups.get(subject) else {
            return false;
        };
        let is_unlisted = self.is_unlisted(subject);
        // A stream that was missing at the lookup has no subjects here.
        let has_subjects = self.own.as_ref().is_some_and(|own| !own.is_empty());
        if is_unlisted && has_subjects && owner.is_none() {
            // The server maps the route's subjects, so each of them would need a lookup in vain.
            self.names_subject = None;
        }
        is_unlisted
    }

    pub(super) fn on_denied(&mut self, subject: &str) {
        self.names_subject
            .take_if(|names| names.as_str() == subject);
    }

    /// Ends the lookups that have timed out, and forgets old results.
    pub(super) fn on_tick(&mut self, now: Instant) {
        self.lookups.retain(|_, lookup| {
            if matches!(lookup, Lookup::Pending { deadline, .. } if *deadline <= now) {
                *lookup = Lookup::Done {
                    owner: None,
                    at: now,
                };
            }
            lookup.is_current(now)
        });
    }
}

impl Lookup {
    fn is_current(&self, now: Instant) -> bool {
        match self {
            Self::Pending { .. } => true,
            Self::Done { at, .. } => now < *at + RESULT_LIFETIME,
        }
    }
}
