//! The CREDIT header: flow control for a queue consumer.

use super::{EncodeBuf, FrameHeader, count_present, data, require, subscription};
use crate::{
    caps,
    cbor::{Reader, Writer},
    error::{DecodeError, EncodeError},
    extension::{ExtensionValue, read_value},
};

const INSTANCE: u64 = 64;
const STANDBY: u64 = 65;

/// A cumulative delivery limit. Because the limit is absolute, duplicated or lost frames are
/// harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreditHeader<'a> {
    /// Key 0: the queue's path.
    pub endpoint: &'a str,
    /// Key 1: the subscription's filter. Valid when decoded.
    pub filter: &'a str,
    /// Key 2: total number of messages that may be delivered since the subscription was created.
    pub limit: u64,
    /// Extension key 64: the name under which the consumer replaces its earlier connection.
    pub instance: Option<&'a str>,
    /// Extension key 65: the consumer waits for an earlier connection instead of replacing it.
    pub is_standby: bool,
}

impl<'a> CreditHeader<'a> {
    /// Creates a header for one subscription.
    pub const fn new(endpoint: &'a str, filter: &'a str, limit: u64) -> Self {
        Self {
            endpoint,
            filter,
            limit,
            instance: None,
            is_standby: false,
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
        let mut limit = None;
        let mut instance = None;
        let mut is_standby = false;
        while let Some(key) = reader.key(&mut keys)? {
            // Another application may use these keys differently, so no value is an error.
            let extension = || read_value(&mut { reader }, key);
            match key {
                INSTANCE => instance = extension().as_ref().and_then(ExtensionValue::as_text),
                STANDBY => is_standby = extension() == Some(1.into()),
                _ => {}
            }
            match key {
                0 => endpoint = Some(reader.text(key, caps::MAX_ENDPOINT_BYTES)?),
                1 => pattern = Some(subscription::read_filter(&mut reader, key)?),
                2 => limit = Some(reader.uint(key)?),
                _ => reader.skip(key)?,
            }
        }
        reader.end()?;
        Ok(Self {
            endpoint: require(endpoint, 0)?,
            filter: require(pattern, 1)?,
            limit: require(limit, 2)?,
            instance,
            is_standby,
        })
    }
}

impl FrameHeader for CreditHeader<'_> {
    fn check(&self) -> Result<(), EncodeError> {
        data::check_endpoint(self.endpoint)?;
        subscription::check_filter(self.filter)
    }

    fn write<B: EncodeBuf>(&self, out: &mut B) {
        let mut map = Writer::new(out);
        map.map(count_present(&[self.instance.is_some(), self.is_standby]).saturating_add(3));
        map.text_key(0, self.endpoint);
        map.text_key(1, self.filter);
        map.uint_key(2, self.limit);
        if let Some(instance) = self.instance {
            map.text_key(INSTANCE, instance);
        }
        if self.is_standby {
            map.uint_key(STANDBY, 1);
        }
    }
}
