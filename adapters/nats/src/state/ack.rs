//! The reply subject of a message that a consumer delivered: where it is acknowledged, and what it says. [nats 5] [nats 14]
//!
//! ```text
//! $JS.ACK.                  STREAM.CONSUMER.DELIVERED.STREAM_SEQ.CONSUMER_SEQ.TIMESTAMP.PENDING
//! $JS.ACK.DOMAIN.ACCOUNT.   STREAM.CONSUMER.DELIVERED.STREAM_SEQ.CONSUMER_SEQ.TIMESTAMP.PENDING[.RANDOM]
//! ```

use bytes::Bytes;

use crate::codec::Subject;

/// Where one delivery is acknowledged. It means the same on every connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AckAddress {
    pub(crate) subject: Subject,
    /// Which word of it is the stream.
    stream_at: usize,
    /// How often it was delivered, this time included.
    pub(crate) delivered: u64,
    /// Its place in the stream: the same at every delivery.
    pub(crate) stream_seq: u64,
    pub(crate) consumer_seq: u64,
    /// When the stream took it, in nanoseconds since 1970.
    pub(crate) timestamp: u64,
    /// How many wait behind it.
    pub(crate) pending: u64,
}

/// A reply subject that is no such address: the message cannot be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the reply subject is not a valid JetStream acknowledgement subject")]
pub(crate) struct BadAckAddress;

impl AckAddress {
    pub(crate) fn parse(reply: &str) -> Result<Self, BadAckAddress> {
        let rest = reply.strip_prefix("$JS.ACK.").ok_or(BadAckAddress)?;
        // Two words of a domain, where there is one. The last one of ten says nothing and may be missing.
        let domain = match rest.split('.').count() {
            7 => 0,
            9 | 10 => 2,
            _ => return Err(BadAckAddress),
        };
        let mut words = rest.split('.').skip(domain);
        let mut next = || words.next().ok_or(BadAckAddress);
        if next()?.is_empty() || next()?.is_empty() {
            return Err(BadAckAddress);
        }
        let mut number = || next()?.parse::<u64>().map_err(|_| BadAckAddress);
        Ok(Self {
            subject: Subject::parse(reply).map_err(|_| BadAckAddress)?,
            // Behind `$JS.ACK`.
            stream_at: 2 + domain,
            delivered: number()?,
            stream_seq: number()?,
            consumer_seq: number()?,
            timestamp: number()?,
            pending: number()?,
        })
    }

    /// The stream that it is of.
    pub(crate) fn stream(&self) -> &str {
        self.word(self.stream_at)
    }

    /// The consumer that delivered it.
    pub(crate) fn consumer(&self) -> &str {
        self.word(self.stream_at + 1)
    }

    fn word(&self, at: usize) -> &str {
        let mut words = self.subject.as_str().split('.');
        words.nth(at).unwrap_or_default()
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
    fn nats_18_19_addresses_with_and_without_a_domain_are_read() {
        for reply in [
            "$JS.ACK.ORDERS.weida.3.17.21.1700000000000000001.4",
            "$JS.ACK.hub.Xy7.ORDERS.weida.3.17.21.1700000000000000001.4",
            "$JS.ACK._.Xy7.ORDERS.weida.3.17.21.1700000000000000001.4.r4nd0m",
        ] {
            let read = AckAddress::parse(reply).unwrap();
            assert_eq!((read.stream(), read.consumer()), ("ORDERS", "weida"));
            let numbers = [
                read.delivered,
                read.stream_seq,
                read.consumer_seq,
                read.pending,
            ];
            assert_eq!(numbers, [3, 17, 21, 4]);
            assert_eq!(read.timestamp, 1_700_000_000_000_000_001);
            assert_eq!(read.subject.as_str(), reply);
        }
    }

    #[test]
    fn nats_14_what_is_no_address_is_refused() {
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
            assert_eq!(AckAddress::parse(reply), Err(BadAckAddress), "{reply}");
        }
    }
}
