//! The DATA header, which precedes every transfer.

use weida_core::{Acknowledgement, CursorLevel, ReportMode};

use super::{EncodeBuf, FrameHeader, check_len, check_optional_len, count_present};
use crate::{
    caps,
    cbor::{Reader, Writer},
    error::{DecodeError, EncodeError},
    extension::Extensions,
};

/// Header of a DATA frame.
///
/// The decoder treats every key as optional. The endpoint path is required except in replies; use
/// [`initiating_endpoint`](Self::initiating_endpoint) to enforce this.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataHeader<'a> {
    /// Key 0: destination path. Required from the stream's initiator; ignored in a reply.
    pub endpoint: Option<&'a str>,
    /// Key 1: advisory payload length. Never used to size an allocation.
    pub content_len: Option<u64>,
    /// Key 2: content type; not interpreted.
    pub content_type: Option<&'a str>,
    /// Key 3: W3C `traceparent`. An invalid value is treated as absent.
    pub traceparent: Option<&'a str>,
    /// Key 4: W3C `tracestate`, opaque.
    pub tracestate: Option<&'a str>,
    /// Key 5: topic.
    pub topic: Option<&'a str>,
    /// Key 6: sequence number. Sent only if per-producer ordering was negotiated.
    pub sequence: Option<u64>,
    /// Key 7: ID of a producer other than the connection's peer. Not authenticated.
    pub producer: Option<[u8; caps::PRODUCER_BYTES]>,
    /// Key 8: acknowledgement level achieved. Only in replies.
    pub achieved: Option<Acknowledgement>,
    /// Key 9: ID of the requested cursor report. Present if and only if key 10 is.
    pub report_id: Option<u64>,
    /// Key 10: requested cursor levels, at most 16. Encoded in ascending order without duplicates.
    pub report: Vec<CursorLevel>,
    /// Key 11: how often cursor records are sent.
    pub report_mode: ReportMode,
    /// Key 13: segment number.
    pub segment: Option<u64>,
    /// Key 14: segment layer, 0 to 15. The default, 0, is omitted.
    pub layer: u8,
    /// Extension keys (64 and above).
    pub extensions: Extensions<'a>,
}

impl<'a> DataHeader<'a> {
    /// Creates a header for a message or request to `endpoint`.
    pub fn addressed(endpoint: &'a str) -> Self {
        Self {
            endpoint: Some(endpoint),
            ..Self::default()
        }
    }

    /// Creates an empty reply header. The stream itself correlates the reply with its request.
    pub fn reply() -> Self {
        Self::default()
    }

    /// Decodes a header.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the header is malformed.
    pub fn decode(header: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(header);
        let mut keys = reader.header_map()?;
        let mut data = Self::default();
        let mut has_layer = false;
        let mut extension_tail = (reader.rest(), 0usize);
        loop {
            let before = reader.rest();
            let Some(key) = reader.key(&mut keys)? else {
                break;
            };
            match key {
                0 => data.endpoint = Some(reader.text(key, caps::MAX_ENDPOINT_BYTES)?),
                1 => data.content_len = Some(reader.uint(key)?),
                2 => data.content_type = Some(reader.text(key, caps::MAX_CONTENT_TYPE_BYTES)?),
                3 => data.traceparent = Some(reader.text(key, caps::MAX_TRACEPARENT_BYTES)?),
                4 => data.tracestate = Some(reader.text(key, caps::MAX_TRACESTATE_BYTES)?),
                5 => data.topic = Some(reader.text(key, caps::MAX_TOPIC_BYTES)?),
                6 => data.sequence = Some(reader.uint(key)?),
                7 => data.producer = Some(reader.producer(key)?),
                8 => data.achieved = Some(decode_achieved(reader.uint(key)?)?),
                9 => data.report_id = Some(reader.uint(key)?),
                10 => data.report = read_report_levels(&mut reader, key)?,
                11 => data.report_mode = decode_report_mode(reader.uint(key)?)?,
                13 => data.segment = Some(reader.uint(key)?),
                14 => {
                    data.layer = decode_layer(reader.uint(key)?)?;
                    has_layer = true;
                }
                _ => {
                    reader.skip(key)?;
                    if key >= caps::FIRST_EXTENSION_KEY {
                        extension_tail.0 = if extension_tail.1 == 0 {
                            before
                        } else {
                            extension_tail.0
                        };
                        extension_tail.1 = extension_tail.1.saturating_add(1);
                    }
                }
            }
        }
        reader.end()?;
        if extension_tail.1 > 0 {
            data.extensions = Extensions::from_checked(extension_tail.0, extension_tail.1);
        }
        match (data.report_id, data.report.is_empty()) {
            (None, false) => return Err(DecodeError::ReportWithoutId),
            (Some(report_id), true) => return Err(DecodeError::IdWithoutReport { report_id }),
            _ => {}
        }
        if has_layer && data.segment.is_none() {
            return Err(DecodeError::LayerWithoutSegment { layer: data.layer });
        }
        Ok(data)
    }

    /// Returns the endpoint path, which the initiator of a stream must send.
    ///
    /// # Errors
    ///
    /// [`DecodeError::MissingKey`] if the path is absent.
    pub fn initiating_endpoint(&self) -> Result<&'a str, DecodeError> {
        super::require(self.endpoint, 0)
    }
}

impl FrameHeader for DataHeader<'_> {
    fn check(&self) -> Result<(), EncodeError> {
        check_optional_len("endpoint", self.endpoint, caps::MAX_ENDPOINT_BYTES)?;
        check_optional_len(
            "content type",
            self.content_type,
            caps::MAX_CONTENT_TYPE_BYTES,
        )?;
        check_optional_len("traceparent", self.traceparent, caps::MAX_TRACEPARENT_BYTES)?;
        check_optional_len("tracestate", self.tracestate, caps::MAX_TRACESTATE_BYTES)?;
        check_optional_len("topic", self.topic, caps::MAX_TOPIC_BYTES)?;
        if self.report_id.is_some() == self.report.is_empty() {
            return Err(EncodeError::ReportIdMismatch);
        }
        if !self.report.is_empty() {
            check_report(&canonical_levels(&self.report))?;
        }
        if self.layer > caps::MAX_LAYER {
            return Err(EncodeError::LayerTooHigh { layer: self.layer });
        }
        if self.layer > 0 && self.segment.is_none() {
            return Err(EncodeError::LayerWithoutSegment);
        }
        Ok(())
    }

    fn write<B: EncodeBuf>(&self, out: &mut B) {
        let final_only = self.report_mode == ReportMode::FinalOnly;
        let pairs = count_present(&[
            self.endpoint.is_some(),
            self.content_len.is_some(),
            self.content_type.is_some(),
            self.traceparent.is_some(),
            self.tracestate.is_some(),
            self.topic.is_some(),
            self.sequence.is_some(),
            self.producer.is_some(),
            self.achieved.is_some(),
            self.report_id.is_some(),
            !self.report.is_empty(),
            final_only,
            self.segment.is_some(),
            self.layer > 0,
        ]);
        let mut map = Writer::new(out);
        map.map(pairs.saturating_add(self.extensions.len()));
        write_text(&mut map, 0, self.endpoint);
        write_uint(&mut map, 1, self.content_len);
        write_text(&mut map, 2, self.content_type);
        write_text(&mut map, 3, self.traceparent);
        write_text(&mut map, 4, self.tracestate);
        write_text(&mut map, 5, self.topic);
        write_uint(&mut map, 6, self.sequence);
        if let Some(producer) = &self.producer {
            map.uint(7);
            map.bytes(producer);
        }
        write_uint(&mut map, 8, self.achieved.map(Acknowledgement::to_wire));
        write_uint(&mut map, 9, self.report_id);
        if !self.report.is_empty() {
            let levels = canonical_levels(&self.report);
            map.uint(10);
            map.array(levels.len());
            levels.iter().for_each(|level| map.uint(level.to_wire()));
        }
        write_uint(&mut map, 11, final_only.then_some(1));
        write_uint(&mut map, 13, self.segment);
        write_uint(&mut map, 14, (self.layer > 0).then_some(self.layer.into()));
        map.raw(self.extensions.raw());
    }
}

fn write_text<B: EncodeBuf>(map: &mut Writer<'_, B>, key: u64, value: Option<&str>) {
    if let Some(text) = value {
        map.text_key(key, text);
    }
}

fn write_uint<B: EncodeBuf>(map: &mut Writer<'_, B>, key: u64, value: Option<u64>) {
    if let Some(value) = value {
        map.uint_key(key, value);
    }
}

/// Returns the levels sorted and deduplicated, without copying if they already are.
fn canonical_levels(levels: &[CursorLevel]) -> std::borrow::Cow<'_, [CursorLevel]> {
    if levels.is_sorted_by(|a, b| a < b) {
        return levels.into();
    }
    let mut sorted = levels.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    sorted.into()
}

fn check_report(levels: &[CursorLevel]) -> Result<(), EncodeError> {
    if levels.len() > caps::MAX_REPORT_LEVELS {
        let got = levels.len();
        let max = caps::MAX_REPORT_LEVELS;
        return Err(EncodeError::TooMany {
            field: "report levels",
            got,
            max,
        });
    }
    let reserved = |level: &&CursorLevel| CursorLevel::from_wire(level.to_wire()).is_none();
    match levels.iter().find(reserved) {
        Some(level) => Err(EncodeError::ReservedLevel {
            level: level.to_wire(),
        }),
        None => Ok(()),
    }
}

fn decode_achieved(value: u64) -> Result<Acknowledgement, DecodeError> {
    Acknowledgement::from_wire(value).ok_or(DecodeError::UnknownLevel {
        dimension: "achieved",
        value,
    })
}

fn decode_report_mode(value: u64) -> Result<ReportMode, DecodeError> {
    ReportMode::from_wire(value).ok_or(DecodeError::UnknownLevel {
        dimension: "report_mode",
        value,
    })
}

pub(super) fn decode_layer(value: u64) -> Result<u8, DecodeError> {
    u8::try_from(value)
        .ok()
        .filter(|layer| *layer <= caps::MAX_LAYER)
        .ok_or(DecodeError::LayerTooHigh { layer: value })
}

fn read_report_levels(reader: &mut Reader<'_>, key: u64) -> Result<Vec<CursorLevel>, DecodeError> {
    let len = reader.array(key, caps::MAX_REPORT_LEVELS)?;
    let mut levels = Vec::with_capacity(len.min(reader.rest().len()));
    let mut last = None;
    for _ in 0..len {
        let level = reader.uint(key)?;
        if last.is_some_and(|last| level <= last) {
            return Err(DecodeError::LevelNotAscending { level });
        }
        last = Some(level);
        levels.push(CursorLevel::from_wire(level).ok_or(DecodeError::ReservedLevel { level })?);
    }
    Ok(levels)
}

/// Checks the length of a required endpoint path.
pub(super) fn check_endpoint(endpoint: &str) -> Result<(), EncodeError> {
    check_len("endpoint", endpoint, caps::MAX_ENDPOINT_BYTES)
}
