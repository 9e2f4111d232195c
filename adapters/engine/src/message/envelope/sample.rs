//! What a route that reports by exception knows about a message.

use super::Envelope;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`] that holds the sample, so that it survives the spool.
const ENTRY: &str = "@sample";

/// The digests by which the engine compares a message with the previous one of its topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// Identifies the topic, the destination name and the ordering key.
    pub topic: u128,
    /// Identifies the value. `None` counts as a change.
    pub value: Option<u128>,
    /// Whether the message is forwarded at once, even if nothing has changed.
    pub is_forced: bool,
}

impl Envelope {
    /// Returns the message's sample.
    #[must_use]
    pub fn sample(&self) -> Option<Sample> {
        let mut fields = self.name_values.get(ENTRY)?.split(' ');
        let mut digest = || u128::from_str_radix(fields.next()?, 16).ok();
        Some(Sample {
            topic: digest()?,
            value: digest(),
            is_forced: digest() == Some(1),
        })
    }

    /// Sets the message's sample, unless its name values are at their size limit.
    pub fn set_sample(&mut self, sample: Sample) {
        let value = sample.value.map(|value| format!("{value:x}"));
        let topic = sample.topic;
        let is_forced = u8::from(sample.is_forced);
        let text = format!("{topic:x} {} {is_forced}", value.unwrap_or_default());
        self.name_values.retain(|name, _| name != ENTRY);
        let _: Result<(), HeadersError> = self.name_values.push(ENTRY, text);
    }
}
