//! Into a stream, with its acknowledgement as the end; a bucket is one too. [nats 4] [nats 7]

use std::time::Duration;

use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use tracing::debug;
use weida_bridge::{DropCause, Envelope, Outcome, Refusal};

use super::Errand;
use crate::bridge::headers::{MESSAGE_ID, MSG_ID};
use crate::bridge::settle::of_api_error;
use crate::client::{Api, ApiError, Outgoing, StreamTarget, Target, Unsent, code, read_ack};
use crate::codec::{BadHeaders, Headers, Subject, matches};
use crate::metrics::BrokerMetrics;

const EXPECTED_STREAM: &str = "Nats-Expected-Stream";
/// While a leader is elected nobody answers for a stream: asked again twice, after so long. [nats 7]
const ELECTION: Duration = Duration::from_millis(250);

impl Errand {
    /// Publishes into a stream; its acknowledgement says that it has the message.
    pub(super) async fn store(
        &self,
        api: &Api,
        metrics: &BrokerMetrics,
        envelope: &Envelope,
        mut message: Outgoing,
        to: Option<&StreamTarget>,
    ) -> Outcome {
        let (began, subject) = (Instant::now(), message.subject.clone());
        let dedup = to.filter(|to| to.dedup);
        let id = dedup.map(|_| own_id(envelope, &subject));
        // An id that weida peers may set is the operator's care.
        let is_vouched = self.config.allow_headers.contains(MSG_ID) && !envelope.id.is_anew();
        let expected = to.and_then(|to| to.stream.as_deref());
        if stamp(&mut message.headers, id.as_deref(), expected, is_vouched).is_err() {
            return Outcome::Dropped(DropCause::MetaTooLarge);
        }
        let mut attempt = None;
        if let Some(to) = dedup {
            let window = to.duplicate_window;
            attempt = self.tries.begin(envelope, window, began);
            if attempt.is_none() && !to.retry_beyond_window {
                debug!("not retrying publish: the stream's duplicate window would expire");
                return Outcome::Indeterminate;
            }
        }
        let within = to.map_or_else(|| api.line.answer_timeout(), |to| to.ack_timeout);
        let outcome = match publish(api, &message, within).await {
            Ok(duplicate) => {
                let counter = match duplicate {
                    true => &metrics.duplicates,
                    false => &metrics.published,
                };
                counter.add(1);
                match self.sync_always {
                    true => Outcome::Stored,
                    false => Outcome::Accepted,
                }
            }
            Err(error) => {
                debug!(%error, "publish to stream failed");
                match error {
                    ApiError::Unsent(Unsent::Nobody) => {
                        Box::pin(self.unanswered(api, &subject)).await
                    }
                    error => of_api_error(&error),
                }
            }
        };
        if let Some(attempt) = attempt {
            match outcome {
                Outcome::Indeterminate => drop(attempt),
                Outcome::Refused(_) => attempt.refused(),
                _ => attempt.ended(),
            }
        }
        outcome
    }

    /// What it means that nobody answered for a subject. A stream without a leader is silent for a while, and the route tries again;
    /// one that is not there, or takes other subjects, is no destination.
    async fn unanswered(&self, api: &Api, subject: &Subject) -> Outcome {
        let stream = match &self.config.to {
            Target::Put { bucket } => Some(format!("KV_{bucket}")),
            Target::Stream(to) => to.stream.as_deref().map(str::to_owned),
            Target::Subject | Target::Ask(_) | Target::Get { .. } => None,
        };
        let Some(stream) = stream else {
            return Outcome::Refused(Refusal::UnknownEndpoint);
        };
        let found = api.ask(&format!("STREAM.INFO.{stream}"), &json!({})).await;
        let is_none = match &found {
            Ok(info) => !takes(info, subject),
            Err(error) => error.is(code::NO_STREAM),
        };
        Outcome::Refused(match is_none {
            true => Refusal::UnknownEndpoint,
            false => Refusal::LimitExceeded(Some(
                "the stream is not responding; it may have no leader".to_owned(),
            )),
        })
    }
}

/// Whether a stream takes messages of this subject.
fn takes(info: &Json, subject: &Subject) -> bool {
    let subjects = info.pointer("/config/subjects").and_then(Json::as_array);
    let mut subjects = subjects.into_iter().flatten().filter_map(Json::as_str);
    subjects.any(|filter| matches(filter, subject.as_str()))
}

/// One id for one message of one sender on one route: the same at every attempt, and in the next life of the gateway. What a publisher
/// calls its message is only its own name for it: others count from one too. One that is sent once more on purpose is another message.
fn own_id(envelope: &Envelope, subject: &Subject) -> String {
    let named = |name| envelope.meta.get(name);
    let session = envelope.session.as_deref();
    let of_stream = ["nats.stream", "nats.stream-seq", "nats.timestamp"].map(named);
    let comes_again = envelope.source_repeats
        && session.is_some_and(|it| it.adapter == "nats")
        && of_stream.iter().all(Option::is_some);
    // A hash that the next build has too, and under which no sender can aim at the id of another one.
    let mut hash = Sha256::new();
    let mut add = |part: Option<&str>| {
        let bytes = part.map_or(u64::MAX, |it| it.len() as u64);
        hash.update(bytes.to_be_bytes());
        hash.update(part.unwrap_or_default());
    };
    add(Some(envelope.route.as_str()));
    add(Some(subject.as_str()));
    match (named(MESSAGE_ID), envelope.id.is_anew()) {
        // What one stream took as two messages is two, whatever they are called.
        (_, false) if comes_again => of_stream.into_iter().for_each(add),
        (Some(name), false) => {
            add(session.and_then(|it| Some(it.principal.as_ref()?.as_str())));
            add(envelope.peer_text().as_deref());
            add(session.map(|it| &*it.listener));
            add(session.map(|it| &*it.foreign));
            add(Some(name));
        }
        _ => {
            let (process, number) = envelope.id.into_parts();
            hash.update(process.to_be_bytes());
            hash.update(number.to_be_bytes());
        }
    }
    let digest = hash.finalize();
    let half = digest.first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(half))
}

/// Adds what the stream is to know.
fn stamp(
    headers: &mut Headers,
    id: Option<&str>,
    expected: Option<&str>,
    is_vouched: bool,
) -> Result<(), BadHeaders> {
    let names_itself = headers.get(MSG_ID).is_some();
    if names_itself && !is_vouched {
        // What its publisher calls a message stays beside the id that we give it.
        let mut renamed = Headers::new();
        for (name, value) in headers.iter() {
            renamed.push(if name == MSG_ID { MESSAGE_ID } else { name }, value)?;
        }
        *headers = renamed;
    }
    if let Some(id) = id.filter(|_| !(names_itself && is_vouched)) {
        headers.push(MSG_ID, id)?;
    }
    match expected {
        Some(stream) => headers.push(EXPECTED_STREAM, stream),
        None => Ok(()),
    }
}

/// Says whether the stream had the message already.
async fn publish(api: &Api, message: &Outgoing, within: Duration) -> Result<bool, ApiError> {
    let mut elections = 0;
    loop {
        match api.line.request(message, within).await {
            Err(Unsent::Nobody) if elections < 2 => {
                elections += 1;
                sleep(ELECTION).await;
            }
            answer => return read_ack(&answer?.payload),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weida_bridge::{Principal, RouteId, SessionRef};
    use weida_core::Topic;

    use super::*;

    /// The id of a message that its publisher calls 17.
    fn id_of(more: impl FnOnce(&mut Envelope)) -> String {
        let (route, topic) = (RouteId::new("jobs"), Topic::default());
        let mut envelope = Envelope::new(route, topic, "on".into(), Instant::now());
        envelope.meta.push(MESSAGE_ID, "17").unwrap();
        more(&mut envelope);
        own_id(&envelope, &Subject::parse("out.a").unwrap())
    }

    fn session(adapter: &'static str, user: Option<&str>) -> Arc<SessionRef> {
        Arc::new(SessionRef {
            adapter,
            listener: "in".into(),
            principal: user.map(Principal::user),
            foreign: "app".into(),
            address: None,
        })
    }

    /// A stream has to know a repetition across an upgrade of the gateway.
    #[test]
    fn nats_4_every_build_gives_a_message_the_same_id() {
        assert_eq!(id_of(|_| ()), "52800e6994575843d2c49b16dbdc1a34");
    }

    #[test]
    fn nats_4_two_users_who_claim_one_name_have_two_ids() {
        let of = |user| id_of(|it| it.session = Some(session("amqp", Some(user))));
        assert_eq!(of("press"), of("press"));
        assert_ne!(of("press"), of("oven"));
    }

    #[test]
    fn nats_4_two_messages_of_a_stream_have_two_ids() {
        let at = |place| {
            id_of(|it| {
                (it.session, it.source_repeats) = (Some(session("nats", None)), true);
                for name in ["nats.stream", "nats.stream-seq", "nats.timestamp"] {
                    it.meta.push(name, place).unwrap();
                }
            })
        };
        assert_eq!(at("1"), at("1"));
        assert_ne!(at("1"), at("2"));
    }
}
