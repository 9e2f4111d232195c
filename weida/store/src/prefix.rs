//! The key prefix that the records of a segment omit. It is that of the busiest queue, and is part
//! of the segment's file name, so every record can still be read by itself.

use std::ops::Deref;

/// The length of the number at the end of a queue's keys.
pub(crate) const NUMBER_BYTES: usize = 8;
const MAX_PREFIX_BYTES: usize = 32;

/// A prefix or key of limited length that needs no allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InlineKey {
    len: u8,
    bytes: [u8; MAX_PREFIX_BYTES + NUMBER_BYTES],
}

impl Default for InlineKey {
    fn default() -> Self {
        Self {
            len: 0,
            bytes: [0; _],
        }
    }
}

impl InlineKey {
    /// Appends `tail`, if it fits.
    pub(crate) fn join(mut self, tail: &[u8]) -> Option<Self> {
        let free = &mut self.bytes[usize::from(self.len)..];
        free.get_mut(..tail.len())?.copy_from_slice(tail);
        self.len += tail.len() as u8;
        Some(self)
    }
}

impl Deref for InlineKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// The key of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    /// A key that is stored completely.
    Whole(&'a [u8]),
    /// A key of which only the number is stored.
    Short(InlineKey),
}

impl Key<'_> {
    /// Omits `prefix` if only a number follows it.
    pub(crate) fn shortened(self, prefix: InlineKey) -> Self {
        let number = self.strip_prefix(&*prefix);
        let number = number.filter(|number| number.len() == NUMBER_BYTES);
        let key = number.and_then(|number| prefix.join(number));
        key.map_or(self, Self::Short)
    }

    pub(crate) fn stored(&self) -> &[u8] {
        match self {
            Self::Whole(key) => key,
            Self::Short(key) => &key[key.len() - NUMBER_BYTES..],
        }
    }
}

impl Deref for Key<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Whole(key) => key,
            Self::Short(key) => key,
        }
    }
}

/// Finds the prefix that most keys have, by the Boyer-Moore majority vote.
#[derive(Debug, Default)]
pub(crate) struct PrefixVote {
    pub(crate) winner: InlineKey,
    lead: u64,
}

impl PrefixVote {
    pub(crate) fn add(&mut self, key: &[u8]) {
        let prefix = key.split_last_chunk::<NUMBER_BYTES>();
        let Some((prefix, _)) = prefix.filter(|(prefix, _)| prefix.len() <= MAX_PREFIX_BYTES)
        else {
            return;
        };
        if self.lead == 0 {
            self.winner = InlineKey::default().join(prefix).unwrap_or_default();
        }
        if *self.winner == *prefix {
            self.lead += 1;
        } else {
            self.lead -= 1;
        }
    }
}
