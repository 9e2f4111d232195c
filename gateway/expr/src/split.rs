//! Turns the result of `split` into messages.

use std::collections::HashMap;

use cel::common::types::{CelList, CelMap, CelMapKey};
use cel::common::value::Val;
use weida_engine::message::fields::canonical_name;
use weida_engine::{Envelope, HeadersError};

use crate::error::EvalProblem;
use crate::{MAX_PARTS, output};

/// The headers by which destinations discard duplicates. Each part needs its own value.
const ID_HEADERS: [&str; 9] = [
    "message-id",
    "nats.msg-id",
    "nats-msg-id",
    "idempotency-key",
    "_AMQ_DUPL_ID",
    "ce-id",
    "ce_id",
    "cloudEvents_id",
    "cloudEvents:id",
];
/// The number by which a weida queue discards duplicates. It cannot be subdivided.
const SEQUENCE_HEADER: &str = "gateway.producer-sequence";

/// A payload and its media type.
type Payload = (Vec<u8>, &'static str);

/// The parts of a message, in order.
#[derive(Debug)]
pub struct Parts {
    /// The message without the headers that do not apply to its parts.
    whole: Envelope,
    ids: Vec<(String, String)>,
    payloads: std::iter::Enumerate<std::vec::IntoIter<Payload>>,
}

/// Encodes the elements of a list, or the fields of a map in the order of their keys.
pub(crate) fn payloads(value: &dyn Val) -> Result<Vec<Payload>, EvalProblem> {
    let size = value.as_sizer().map_or(0, |sized| *sized.size().inner());
    if size > MAX_PARTS {
        return Err(EvalProblem::TooManyParts);
    }
    let encode = |element: &dyn Val| {
        let (mut payload, content_type) = output::payload(element, false)?;
        payload.shrink_to_fit();
        Ok::<_, EvalProblem>((payload, content_type))
    };
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        let payloads = list.inner().iter().map(|element| encode(element.as_ref()));
        // An empty part, as after a final line break, would delete a retained message.
        return payloads
            .filter(|part| !matches!(part, Ok((payload, _)) if payload.is_empty()))
            .collect();
    }
    let map = value.downcast_ref::<CelMap<'_>>();
    let map = map.ok_or_else(|| output::wrong_type(value, "a list or a map"))?;
    let mut fields: Vec<_> = map.inner().iter().collect();
    fields.sort_unstable_by_key(|(key, _)| *key);
    let parts = fields.into_iter().map(|(key, field)| {
        encode(&CelMap::from(HashMap::from([
            (CelMapKey::from("key"), key.inner().clone_as_boxed()),
            (CelMapKey::from("value"), field.clone_as_boxed()),
        ])))
    });
    parts.collect()
}

impl Parts {
    pub(crate) fn new(whole: &Envelope, payloads: Vec<Payload>, id_headers: &[String]) -> Self {
        let mut whole = whole.clone();
        let mut ids = Vec::new();
        // In MQTT, the attributes of a CloudEvent have no prefix.
        let event_id = whole.headers.get("specversion").map(|_| "id");
        whole.headers.retain(|name, value| {
            let mut known = ID_HEADERS
                .into_iter()
                .chain(event_id)
                .chain(id_headers.iter().map(String::as_str));
            let is_id =
                known.any(|known| canonical_name(known).eq_ignore_ascii_case(canonical_name(name)));
            ids.extend(is_id.then(|| (name.to_owned(), value.to_owned())));
            !is_id && name != SEQUENCE_HEADER && !output::describes_encoding(name)
        });
        Self {
            whole,
            ids,
            payloads: payloads.into_iter().enumerate(),
        }
    }
}

impl Iterator for Parts {
    type Item = Envelope;

    fn next(&mut self) -> Option<Envelope> {
        let (index, (payload, content_type)) = self.payloads.next()?;
        let mut part = self.whole.part(payload.into());
        part.content_type = Some(content_type.into());
        for (name, id) in &self.ids {
            // At the size limit, the part has no ID and is not deduplicated.
            let _: Result<(), HeadersError> = part.headers.push(name, format!("{id}#{index}"));
        }
        Some(part)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.payloads.size_hint()
    }
}

impl ExactSizeIterator for Parts {}
