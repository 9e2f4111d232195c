//! What a route that reports by exception knows about a message.

use super::Envelope;
use crate::message::headers::HeadersError;

/// The entry of [`Envelope::name_values`] that holds the sample, so that it survives the spool.
const ENTRY: &str = "@sample";
/// The entry that holds the sample of a message that the route does not forward.
const EXCLUDED_ENTRY: &str = "@excluded-sample";

/// The digests by which the engine compares a message with the previous one of its topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// Identifies the topic, the destination name and the ordering key.
    pub topic: u128,
    /// Identifies what has the value. It differs from `topic` if a name shows the value, as in
    /// `alarm/{json.state}`.
    pub subject: u128,
    /// Identifies the value. `None` counts as a change.
    pub value: Option<u128>,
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
        Some(Self {
            topic,
            value: digest(),
            is_forced: digest() == Some(1),
            follows_change: digest() == Some(1),
            subject: digest().unwrap_or(topic),
        })
    }

    fn to_text(self) -> String {
        let topic = self.topic;
        let value = self.value.map(|value| format!("{value:x}"));
        let value = value.unwrap_or_default();
        let is_forced = u8::from(self.is_forced);
        let follows_change = u8::from(self.follows_change);
        let text = format!("{topic:x} {value} {is_forced} {follows_change}");
        if self.subject == topic {
            return text;
        }
        format!("{text} {:x}", self.subject)
    }
}

impl Envelope {
    /// Returns the message's sample.
    #[must_use]
    pub fn sample(&self) -> Option<Sample> {
        Sample::parse(self.name_values.get(ENTRY)?)
    }

    /// Sets the message's sample, unless its name values are at their size limit.
    pub fn set_sample(&mut self, sample: Sample) {
        self.name_values.retain(|name, _| name != ENTRY);
        let _: Result<(), HeadersError> = self.name_values.push(ENTRY, sample.to_text());
    }

    pub(crate) fn excluded_sample(&self) -> Option<Sample> {
        Sample::parse(self.name_values.get(EXCLUDED_ENTRY)?)
    }

    /// Sets the sample of a message that the route's filter excludes. If its value differs from
    /// that of its topic, the topic's next message counts as a change.
    pub fn set_excluded_sample(&mut self, sample: Sample) {
        let _: Result<(), HeadersError> = self.name_values.push(EXCLUDED_ENTRY, sample.to_text());
    }
}
