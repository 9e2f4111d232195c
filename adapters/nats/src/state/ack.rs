//! Parses the reply subject of a JetStream delivery, which carries its metadata and receives its
//! acknowledgement.
//!
//! ```text
//! $JS.ACK.METADATA
//! $JS.ACK.DOMAIN.ACCOUNT.METADATA[.RANDOM]
//!
//! METADATA = STREAM.CONSUMER.DELIVERED.STREAM_SEQ.CONSUMER_SEQ.TIMESTAMP.PENDING
//! ```

use bytes::Bytes;

use crate::codec::Subject;

/// The acknowledgement subject of one delivery. It is valid on any connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AckSubject {
    pub(crate) subject: Subject,
    /// Index of the token that names the stream.
    stream_index: usize,
    /// The delivery count, including this delivery.
    pub(crate) delivered: u64,
    /// The stream sequence, which is the same for every delivery.
    pub(crate) stream_seq: u64,
    pub(crate) consumer_seq: u64,
    /// When the stream stored the message, in nanoseconds since the Unix epoch.
    pub(crate) timestamp: u64,
    /// The number of messages that the consumer has yet to deliver.
    pub(crate) pending: u64,
}

/// A reply subject that is not an acknowledgement subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the reply subject is not a valid JetStream acknowledgement subject")]
pub(crate) struct InvalidAckSubject;

impl AckSubject {
    pub(crate) fn parse(reply: &str) -> Result<Self, InvalidAckSubject> {
        let rest = reply.strip_prefix("$JS.ACK.").ok_or(InvalidAckSubject)?;
        // The long form starts with a domain and an account hash, and may end with a random token.
        let domain = match rest.split('.').count() {
            7 => 0,
            9 | 10 => 2,
            _ => return Err(InvalidAckSubject),
        };
        let mut tokens = rest.split('.').skip(domain);
        let mut next = || tokens.next().ok_or(InvalidAckSubject);
        if next()?.is_empty() || next()?.is_empty() {
            return Err(InvalidAckSubject);
        }
        let mut number = || next()?.parse::<u64>().map_err(|_| InvalidAckSubject);
        Ok(Self {
            subject: Subject::parse(reply).map_err(|_| InvalidAckSubject)?,
            // After `$JS.ACK`.
            stream_index: 2 + domain,
            delivered: number()?,
            stream_seq: number()?,
            consumer_seq: number()?,
            timestamp: number()?,
            pending: number()?,
        })
    }

    /// Returns the stream's name.
    pub(crate) fn stream(&self) -> &str {
        self.token(self.stream_index)
    }

    /// Returns the consumer's name.
    pub(crate) fn consumer(&self) -> &str {
        self.token(self.stream_index + 1)
    }

    fn token(&self, index: usize) -> &str {
        let mut tokens = self.subject.as_str().split('.');
        tokens.nth(index).unwrap_or_default()
    }
}

/// The kinds of acknowledgement that a consumer accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckKind {
    /// The message is processed.
    Ack,
    /// Redeliver the message now.
    Nak,
    /// Never redeliver the message.
    Term,
    /// Restart the message's `ack_wait`.
    Progress,
}

impl AckKind {
    pub(crate) const fn to_payload(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Ack => b"+ACK",
            Self::Nak => b"-NAK",
            Self::Term => b"+TERM",
            Self::Progress => b"+WPI",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Captured from nats-server 2.9.10, and from a server with domains.
    #[test]
    fn subjects_with_and_without_a_domain_are_parsed() {
        for reply in [
            "$JS.ACK.ORDERS.weida.3.17.21.1700000000000000001.4",
            "$JS.ACK.hub.Xy7.ORDERS.weida.3.17.21.1700000000000000001.4",
            "$JS.ACK._.Xy7.ORDERS.weida.3.17.21.1700000000000000001.4.r4nd0m",
        ] {
            let parsed = AckSubject::parse(reply).unwrap();
            assert_eq!((parsed.stream(), parsed.consumer()), ("ORDERS", "weida"));
            let numbers = [
                parsed.delivered,
                parsed.stream_seq,
                parsed.consumer_seq,
                parsed.pending,
            ];
            assert_eq!(numbers, [3, 17, 21, 4]);
            assert_eq!(parsed.timestamp, 1_700_000_000_000_000_001);
            assert_eq!(parsed.subject.as_str(), reply);
        }
    }

    #[test]
    fn invalid_subjects_are_rejected() {
        for reply in [
            "",
            "_INBOX.x",
            "$JS.ACK.",
            "$JS.ACK.S.C.1.2.3.4",
            "$JS.ACK.S.C.1.2.3.4.5.6",
            "$JS.ACK.S.C.x.2.3.4.5",
            "$JS.ACK.S.C.-1.2.3.4.5",
            "$JS.ACK..C.1.2.3.4.5",
            "$JS.ACK.a.b.c.d.e.f.g.h.i.j.k.l",
        ] {
            assert_eq!(AckSubject::parse(reply), Err(InvalidAckSubject), "{reply}");
        }
    }
}
