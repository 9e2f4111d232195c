//! Values of a bucket: how one is written to its stream, and read from there. [nats 7]

use weida_bridge::{DropCause, Outcome, Refusal, Reply};

use crate::bridge::settle::of_api_error;
use crate::client::{Api, Outgoing, last_value};
use crate::codec::{Headers, Subject};

const EXPECTED_REVISION: &str = "Nats-Expected-Last-Subject-Sequence";
/// By this name a peer says which value of a key it replaces, and hears which one it got.
const REVISION: &str = "revision";

/// A message as the value of a key.
///
/// # Errors
///
/// A name that no key has.
pub(super) fn to_key(message: Outgoing, bucket: &str) -> Result<Outgoing, Outcome> {
    let subject = key(bucket, &message.subject)?;
    let mut headers = Headers::new();
    for (name, value) in message.headers.iter() {
        let name = match name {
            REVISION => EXPECTED_REVISION,
            _ => name,
        };
        let pushed = headers.push(name, value);
        pushed.map_err(|_| Outcome::Dropped(DropCause::MetaTooLarge))?;
    }
    Ok(Outgoing {
        subject,
        headers,
        payload: message.payload,
    })
}

fn key(bucket: &str, name: &Subject) -> Result<Subject, Outcome> {
    let name = name.as_str();
    let good = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-/_=.".contains(&byte));
    let subject = Subject::parse(&format!("$KV.{bucket}.{name}"));
    match subject {
        Ok(subject) if good && !name.starts_with('.') && !name.ends_with('.') => Ok(subject),
        _ => Err(Outcome::Dropped(DropCause::BadName)),
    }
}

/// The value of a key, with its revision. A key that is not there, or was deleted, is no empty value.
pub(super) async fn get(api: &Api, bucket: &str, name: &Subject) -> Outcome {
    let key = match key(bucket, name) {
        Ok(key) => key,
        Err(outcome) => return outcome,
    };
    let value = match last_value(api, &format!("KV_{bucket}"), &key).await {
        Ok(value) => value,
        Err(error) => return of_api_error(&error),
    };
    let headers =
        |value: &crate::client::Value| value.headers.clone().unwrap_or_else(|_| Headers::new());
    let Some(value) = value.filter(|value| headers(value).get("KV-Operation").is_none()) else {
        return Outcome::Refused(Refusal::UnknownEndpoint);
    };
    let mut reply = Reply::default();
    let revision = value.revision.to_string();
    let _: Result<(), _> = reply.meta.push(REVISION, revision); // the first one fits
    reply.payload = value.payload;
    Outcome::Reply(Box::new(reply))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(text: &str) -> Subject {
        Subject::parse(text).unwrap()
    }

    #[test]
    fn nats_7_keys_are_spelled_as_buckets_allow() {
        for (name, good) in [
            ("a.b/c=1_-", true),
            ("a%20b", false),
            (".a", false),
            ("a.", false),
            ("\u{e4}", false),
        ] {
            assert_eq!(key("cfg", &subject(name)).is_ok(), good, "{name}");
        }
        assert_eq!(key("cfg", &subject("a.b")).unwrap().as_str(), "$KV.cfg.a.b");
    }

    #[test]
    fn nats_7_a_revision_is_what_the_key_has_to_have() {
        let mut message = Outgoing::new(subject("a"), "on");
        message.headers.push("revision", "7").unwrap();
        message.headers.push("x", "y").unwrap();
        let put = to_key(message, "cfg").unwrap();
        let headers: Vec<_> = put.headers.iter().collect();
        assert_eq!(
            headers,
            [("Nats-Expected-Last-Subject-Sequence", "7"), ("x", "y")]
        );
    }
}
