//! What a route that reports by exception knows about a message.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::Envelope;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`] that holds the sample, so that it survives the spool.
const ENTRY: &str = "@sample";
/// The entry that holds the sample of a message that the route does not forward.
const EXCLUDED_ENTRY: &str = "@excluded-sample";

/// Lets a difference exceed the deadband by a rounding error, so that 20.2 and 20.3 differ by 0.1.
const ROUNDING_MARGIN: f64 = 1.0 + 1e-9;

/// A result of a route's `report.on_change`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SampleValue {
    /// Identifies everything but the `numbers`.
    pub digest: u128,
    /// The finite numbers to which a deadband applies, at most [`MAX_NUMBERS`](Self::MAX_NUMBERS).
    pub numbers: Box<[f64]>,
}

impl SampleValue {
    /// The most numbers of a value. They take half of the room for a message's name values.
    pub const MAX_NUMBERS: usize = 8000;

    /// Returns whether no number differs by more than `deadband`, and the rest is equal.
    pub(crate) fn is_near(&self, other: &Self, deadband: f64) -> bool {
        let limit = deadband * ROUNDING_MARGIN;
        let mut pairs = self.numbers.iter().zip(&other.numbers);
        self.digest == other.digest
            && self.numbers.len() == other.numbers.len()
            && pairs.all(|(one, other)| (one - other).abs() <= limit)
    }
}

/// The digests by which the engine compares a message with the previous one of its topic.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// Identifies the topic, the destination name and the ordering key.
    pub topic: u128,
    /// Identifies what has the value. It differs from `topic` if a name shows the value, as in
    /// `alarm/{json.state}`.
    pub subject: u128,
    /// The value. `None` counts as a change.
    pub value: Option<SampleValue>,
    /// Whether the message is forwarded at once, even if nothing has changed.
    pub is_forced: bool,
    /// Whether the topic may have had another value since its previous message, which the route has
    /// excluded or has sent under another name. The engine sets this.
    pub follows_change: bool,
}

impl Sample {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(' ');
        let mut digest = || u128::from_str_radix(fields.next()?, 16).ok();
        let topic = digest()?;
        let value = digest();
        let is_forced = digest() == Some(1);
        let follows_change = digest() == Some(1);
        let subject = digest().unwrap_or(topic);
        let numbers = fields.map(|bits| u64::from_str_radix(bits, 16).ok().map(f64::from_bits));
        let numbers = numbers.collect::<Option<_>>()?;
        Some(Self {
            topic,
            subject,
            value: value.map(|digest| SampleValue { digest, numbers }),
            is_forced,
            follows_change,
        })
    }

    /// Returns the fields in hexadecimal, with spaces between them. One without a value is empty.
    fn to_text(&self) -> String {
        let mut text = String::with_capacity(128);
        let mut push = |field: Option<u128>| {
            // Writing to a string cannot fail.
            let _: Option<std::fmt::Result> = field.map(|field| write!(text, "{field:x}"));
            text.push(' ');
        };
        push(Some(self.topic));
        push(self.value.as_ref().map(|value| value.digest));
        push(Some(self.is_forced.into()));
        push(Some(self.follows_change.into()));
        push((self.subject != self.topic).then_some(self.subject));
        for number in self.value.iter().flat_map(|value| &value.numbers) {
            push(Some(number.to_bits().into()));
        }
        text.truncate(text.trim_end().len());
        text
    }
}

impl Envelope {
    /// Returns the message's sample.
    #[must_use]
    pub fn sample(&self) -> Option<Sample> {
        Sample::parse(self.name_values.get(ENTRY)?)
    }

    /// Sets the message's sample, unless its name values are at their size limit.
    pub fn set_sample(&mut self, sample: &Sample) {
        self.name_values.retain(|name, _| name != ENTRY);
        let _: Result<(), HeadersError> = self.name_values.push(ENTRY, sample.to_text());
    }

    pub(crate) fn excluded_sample(&self) -> Option<Sample> {
        Sample::parse(self.name_values.get(EXCLUDED_ENTRY)?)
    }

    /// Sets the sample of a message that the route's filter excludes. If its value differs from
    /// that of its topic, the topic's next message counts as a change.
    pub fn set_excluded_sample(&mut self, sample: &Sample) {
        let _: Result<(), HeadersError> = self.name_values.push(EXCLUDED_ENTRY, sample.to_text());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_and_has_no_field_that_it_does_not_need() {
        for text in [
            "a  0 0",
            "a b 1 0",
            "a b 0 1 c",
            "a b 0 0  4035000000000000 0",
            "a b 0 0 c 4035000000000000",
        ] {
            assert_eq!(Sample::parse(text).unwrap().to_text(), text);
        }
        let value = Sample::parse("a b 0 0  4035000000000000 0").unwrap().value;
        assert_eq!(*value.unwrap().numbers, [21.0, 0.0]);
    }
}
