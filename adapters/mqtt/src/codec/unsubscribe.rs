//! UNSUBSCRIBE: the filters to remove. [MQTT5 3.10] [MQTT311 3.10]
//!
//! ```text
//! | packet identifier (2) | properties (5.0) | filter 1..n |
//! ```

use bytes::{Bytes, BytesMut};

use super::properties::{self, PropertyLocation, split_text};
use super::reader::{DecodeContext, Reader};
use super::writer::ByteSink;
use super::{
    InvalidFilter, PacketId, PacketType, PropertyId, TopicFilter, UserProperties, Utf8Bytes,
    Version, Violation,
};

/// An UNSUBSCRIBE packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsubscribe {
    /// Packet Identifier, echoed in UNSUBACK.
    pub packet_id: PacketId,
    /// User Properties; empty in 3.1.1.
    pub user_properties: UserProperties,
    /// At least one filter.
    pub filters: UnsubscribeFilters,
}

impl Unsubscribe {
    pub(super) fn decode(mut reader: Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let packet = PacketType::Unsubscribe;
        let packet_id = reader.packet_id(packet)?;
        let mut user_properties = UserProperties::default();
        properties::read_block(
            &mut reader,
            PropertyLocation::Packet(packet),
            context,
            |property, reader| match property {
                PropertyId::UserProperty => user_properties.read(reader),
                _ => Err(Violation::PropertyMisplaced { property }),
            },
        )?;
        let filters = UnsubscribeFilters::decode(reader)?;
        Ok(Self {
            packet_id,
            user_properties,
            filters,
        })
    }

    pub(super) fn write(&self, version: Version, sink: &mut dyn ByteSink) {
        sink.u16(self.packet_id.get());
        if version.is_v5() {
            properties::write_block(sink, |sink| sink.bytes(self.user_properties.as_wire()));
        }
        sink.bytes(&self.filters.wire);
    }
}

/// The filters of an UNSUBSCRIBE, stored in validated wire format.
#[derive(Clone, PartialEq, Eq)]
pub struct UnsubscribeFilters {
    wire: Bytes,
    count: usize,
}

impl UnsubscribeFilters {
    fn decode(mut reader: Reader) -> Result<Self, Violation> {
        let first = reader.position();
        let mut count = 0usize;
        while !reader.is_empty() {
            reader.skip_text()?;
            count = count.saturating_add(1);
        }
        if count == 0 {
            return Err(Violation::NoFilters {
                packet: PacketType::Unsubscribe,
            });
        }
        let last = reader.position();
        Ok(Self {
            wire: reader.slice(first, last),
            count,
        })
    }

    /// Returns the filters in wire order. An invalid one gets 0x8F in UNSUBACK.
    pub fn iter(&self) -> impl Iterator<Item = Result<TopicFilter, InvalidFilter>> + '_ {
        let mut rest: &[u8] = &self.wire;
        std::iter::from_fn(move || {
            let (text, tail) = split_text(rest)?;
            rest = tail;
            let text = Utf8Bytes::from_validated(self.wire.slice_ref(text.as_bytes()));
            Some(TopicFilter::from_text(text))
        })
    }

    /// Returns the number of filters.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }
}

impl FromIterator<TopicFilter> for UnsubscribeFilters {
    fn from_iter<I: IntoIterator<Item = TopicFilter>>(filters: I) -> Self {
        let mut wire = BytesMut::new();
        let mut count = 0usize;
        for filter in filters {
            wire.text(filter.as_bytes());
            count = count.saturating_add(1);
        }
        Self {
            wire: wire.freeze(),
            count,
        }
    }
}

impl std::fmt::Debug for UnsubscribeFilters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
