//! Topic Alias tables, one per direction of a connection. [MQTT5 3.3.2.3.4]

use std::num::NonZeroU16;

use bytes::BytesMut;

use crate::codec::{EMPTY_TOPIC, EncodeError, Encoder, Publish, PublishRef, TopicName, Violation};

/// The memory of an alias beside its topic.
const ENTRY_BYTES: usize = 48;

/// Aliases set by the peer, bounded by the advertised Topic Alias Maximum.
#[derive(Debug, Clone)]
pub struct InboundAliases {
    slots: Vec<Slot>,
    longest_topic: usize,
    max: u16,
}

#[derive(Debug, Clone)]
enum Slot {
    Unset,
    Topic(TopicName),
    /// An alias for an oversized topic. Later uses are rejected too, without storing the topic.
    Rejected(Violation),
}

impl InboundAliases {
    /// Creates an empty table for the advertised maximum. The table grows on demand.
    #[must_use]
    pub const fn new(max: u16) -> Self {
        Self {
            slots: Vec::new(),
            longest_topic: 0,
            max,
        }
    }

    /// Returns an upper bound of the table's memory.
    pub(super) const fn bytes(&self) -> usize {
        self.slots
            .len()
            .saturating_mul(self.longest_topic.saturating_add(ENTRY_BYTES))
    }

    /// Replaces the alias in `publish` with its topic, or records the alias if the packet has both.
    /// `validate` is called for every topic that the packet spells out.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::TopicAliasRange`] above the maximum, [`Violation::TopicAliasUnknown`]
    /// for an alias that was never set, or the error from `validate`.
    pub fn resolve(
        &mut self,
        publish: &mut Publish,
        validate: impl Fn(&TopicName) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let Some(alias) = publish.properties.topic_alias.take() else {
            return validate(&publish.topic);
        };
        if alias.get() > self.max {
            return Err(Violation::TopicAliasRange {
                alias: alias.get(),
                max_alias: self.max,
            });
        }
        let index = usize::from(alias.get()).saturating_sub(1);
        if publish.topic.is_empty() {
            return match self.slots.get(index) {
                Some(Slot::Topic(topic)) => {
                    publish.topic = topic.clone();
                    Ok(())
                }
                Some(Slot::Rejected(violation)) => Err(*violation),
                Some(Slot::Unset) | None => {
                    Err(Violation::TopicAliasUnknown { alias: alias.get() })
                }
            };
        }
        let validated = validate(&publish.topic);
        if validated.is_ok() {
            self.longest_topic = self.longest_topic.max(publish.topic.len());
        }
        if self.slots.len() <= index {
            self.slots.resize(index.saturating_add(1), Slot::Unset);
        }
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = match validated {
                // Detached: a table entry must not keep a read buffer alive.
                Ok(()) => Slot::Topic(publish.topic.detached()),
                Err(violation) => Slot::Rejected(violation),
            };
        }
        validated
    }
}

/// Aliases sent to the peer, with least-recently-used eviction.
#[derive(Debug, Clone)]
pub struct OutboundAliases {
    entries: Vec<Entry>,
    longest_topic: usize,
    max: u16,
    /// Logical clock for the LRU order.
    clock: u64,
}

#[derive(Debug, Clone)]
struct Entry {
    topic: TopicName,
    last_used: u64,
}

/// The result of looking up a topic in [`OutboundAliases`].
#[derive(Debug, Clone, Copy)]
struct AliasLookup {
    index: usize,
    is_new: bool,
}

impl OutboundAliases {
    /// Creates a table for up to `max` aliases. 0 disables aliases.
    #[must_use]
    pub const fn new(max: u16) -> Self {
        Self {
            entries: Vec::new(),
            longest_topic: 0,
            max,
            clock: 0,
        }
    }

    /// Returns an upper bound of the table's memory.
    pub(super) const fn bytes(&self) -> usize {
        self.entries
            .len()
            .saturating_mul(self.longest_topic.saturating_add(ENTRY_BYTES))
    }

    /// Encodes a PUBLISH, using an alias where possible. A failed write records no alias.
    ///
    /// Retransmissions always carry the full topic, because the peer's table may have changed.
    pub(super) fn write(
        &mut self,
        encoder: &Encoder,
        publish: PublishRef<'_>,
        dst: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let full_topic = PublishRef {
            topic_alias: None,
            ..publish
        };
        if self.max == 0 || publish.dup {
            return encoder.encode_publish(full_topic, dst);
        }
        let Some(lookup) = self.get_or_assign(publish.topic) else {
            return encoder.encode_publish(full_topic, dst);
        };
        let aliased = PublishRef {
            topic_alias: u16::try_from(lookup.index.saturating_add(1))
                .ok()
                .and_then(NonZeroU16::new),
            topic: if lookup.is_new {
                publish.topic
            } else {
                &EMPTY_TOPIC
            },
            ..full_topic
        };
        let written = encoder.encode_publish(aliased, dst);
        if written.is_err() && lookup.is_new {
            self.free(lookup.index);
        }
        match written {
            // The alias property adds three bytes, so the message may fit without it.
            Err(EncodeError::TooLarge { .. }) => encoder.encode_publish(full_topic, dst),
            written => written,
        }
    }

    /// Returns the topic's alias, assigning one if needed.
    fn get_or_assign(&mut self, topic: &TopicName) -> Option<AliasLookup> {
        self.clock = self.clock.saturating_add(1);
        let clock = self.clock;
        let mut entries = self.entries.iter_mut().enumerate();
        if let Some((index, entry)) = entries.find(|(_, entry)| entry.topic == *topic) {
            entry.last_used = clock;
            return Some(AliasLookup {
                index,
                is_new: false,
            });
        }
        self.assign_slot(topic, clock).map(|index| AliasLookup {
            index,
            is_new: true,
        })
    }

    /// Frees an alias that was never sent.
    fn free(&mut self, index: usize) {
        if let Some(entry) = self.entries.get_mut(index) {
            // An empty topic marks a free slot.
            *entry = Entry {
                topic: TopicName::default(),
                last_used: 0,
            };
        }
    }

    fn assign_slot(&mut self, topic: &TopicName, last_used: u64) -> Option<usize> {
        self.longest_topic = self.longest_topic.max(topic.len());
        let entry = Entry {
            topic: topic.detached(),
            last_used,
        };
        if let Some(index) = self.entries.iter().position(|entry| entry.topic.is_empty()) {
            *self.entries.get_mut(index)? = entry;
            return Some(index);
        }
        if self.entries.len() < usize::from(self.max) {
            self.entries.push(entry);
            return self.entries.len().checked_sub(1);
        }
        let (index, oldest) = self
            .entries
            .iter_mut()
            .enumerate()
            .min_by_key(|(_, e)| e.last_used)?;
        *oldest = entry;
        Some(index)
    }
}
