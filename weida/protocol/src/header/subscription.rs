//! The header shared by SUBSCRIBE and UNSUBSCRIBE. Neither frame has a response.

use weida_core::filter;

use super::{EncodeBuf, FrameHeader, check_len, count_present, data, require};
use crate::{
    caps,
    cbor::{Reader, Writer},
    error::{DecodeError, EncodeError},
    extension::read_value,
};

const TAG: u64 = 64;

/// Header of a SUBSCRIBE or UNSUBSCRIBE frame. Path and filter identify the subscription within its
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionHeader<'a> {
    /// Key 0: the publisher's path.
    pub endpoint: &'a str,
    /// Key 1: the filter, validated when decoded. Required even if empty; an empty filter matches
    /// all topics.
    pub filter: &'a str,
    /// Key 2: maximum age of a segment in milliseconds. Radio endpoints only.
    pub max_age_ms: Option<u64>,
    /// Key 3: highest layer to deliver, 0 to 15. Radio endpoints only.
    pub max_layer: Option<u8>,
    /// Extension key 64: a number that a queue repeats in each delivery to this subscription.
    pub tag: Option<u64>,
}

impl<'a> SubscriptionHeader<'a> {
    /// Creates a header without the optional keys.
    pub const fn new(endpoint: &'a str, filter: &'a str) -> Self {
        Self {
            endpoint,
            filter,
            max_age_ms: None,
            max_layer: None,
            tag: None,
        }
    }

    /// Decodes a header and validates the filter.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the header is malformed.
    pub fn decode(header: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(header);
        let mut keys = reader.header_map()?;
        let mut endpoint = None;
        let mut pattern = None;
        let mut max_age_ms = None;
        let mut max_layer = None;
        let mut tag = None;
        while let Some(key) = reader.key(&mut keys)? {
            if key == TAG {
                // Another application may use this key differently, so other types are ignored.
                tag = read_value(&mut { reader }, key).and_then(|value| value.as_uint());
            }
            match key {
                0 => endpoint = Some(reader.text(key, caps::MAX_ENDPOINT_BYTES)?),
                1 => pattern = Some(read_filter(&mut reader, key)?),
                2 => max_age_ms = Some(reader.uint(key)?),
                3 => max_layer = Some(data::decode_layer(reader.uint(key)?)?),
                _ => reader.skip(key)?,
            }
        }
        reader.end()?;
        Ok(Self {
            endpoint: require(endpoint, 0)?,
            filter: require(pattern, 1)?,
            max_age_ms,
            max_layer,
            tag,
        })
    }
}

impl FrameHeader for SubscriptionHeader<'_> {
    fn check(&self) -> Result<(), EncodeError> {
        data::check_endpoint(self.endpoint)?;
        check_filter(self.filter)?;
        match self.max_layer {
            Some(layer) if layer > caps::MAX_LAYER => Err(EncodeError::LayerTooHigh { layer }),
            _ => Ok(()),
        }
    }

    fn write<B: EncodeBuf>(&self, out: &mut B) {
        let optional_keys = count_present(&[
            self.max_age_ms.is_some(),
            self.max_layer.is_some(),
            self.tag.is_some(),
        ]);
        let mut map = Writer::new(out);
        map.map(optional_keys.saturating_add(2));
        map.text_key(0, self.endpoint);
        map.text_key(1, self.filter);
        if let Some(max_age_ms) = self.max_age_ms {
            map.uint_key(2, max_age_ms);
        }
        if let Some(max_layer) = self.max_layer {
            map.uint_key(3, max_layer.into());
        }
        if let Some(tag) = self.tag {
            map.uint_key(TAG, tag);
        }
    }
}

pub(super) fn read_filter<'a>(reader: &mut Reader<'a>, key: u64) -> Result<&'a str, DecodeError> {
    let text = reader.text(key, caps::MAX_FILTER_BYTES)?;
    filter::validate(text).map_err(DecodeError::InvalidFilter)?;
    Ok(text)
}

pub(super) fn check_filter(text: &str) -> Result<(), EncodeError> {
    check_len("filter", text, caps::MAX_FILTER_BYTES)?;
    filter::validate(text).map_err(EncodeError::InvalidFilter)
}
