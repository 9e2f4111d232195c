//! The note that a consumer group stores with each offset.

use data_encoding::HEXLOWER;

/// The text that is committed with an offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommitNote {
    /// A topic that is created again has another ID, in which the offset means nothing.
    pub(crate) topic_id: [u8; 16],
}

impl CommitNote {
    pub(crate) fn encode(&self) -> String {
        format!("weida {}", HEXLOWER.encode(&self.topic_id))
    }

    /// Returns `None` for the text of another program.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let topic_id = text.strip_prefix("weida ")?;
        Some(Self {
            topic_id: HEXLOWER.decode(topic_id.as_bytes()).ok()?.try_into().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_is_read_back_and_other_text_is_not() {
        let note = CommitNote { topic_id: [7; 16] };
        assert_eq!(CommitNote::parse(&note.encode()), Some(note));
        assert_eq!(CommitNote::parse("weida 07"), None);
        assert_eq!(CommitNote::parse(""), None);
    }
}
