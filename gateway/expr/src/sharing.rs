//! Lets the routes of one source decode a payload once.
//!
//! A source passes a message to one route after the other, on one thread. So each thread keeps the
//! last payload that it has decoded, until it decodes another one or [goes idle](release_document).
//! No message refers to that document, so a message that waits has only its own bytes.
//!
//! A route decodes only the fields that it reads. The first route to get a message cannot know the
//! later ones, so it adds the fields that they have read from its previous message.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cel::common::value::Val;

use crate::MessageType;
use crate::document::{Document, Projection};
use crate::memory::{
    KeptBytes, charge_decoded, decoded_bytes, refunding_errors, remember_size, try_keep,
};

thread_local! {
    static LAST: Cell<Option<Box<KeptDocument>>> = const { Cell::new(None) };
}

/// Frees the decoded payload that this thread keeps for the next route. Call it before a thread
/// that evaluates a [`Pipeline`](crate::Pipeline) goes idle.
pub fn release_document() {
    drop(LAST.take());
}

/// The way in which one route decodes payloads.
#[derive(Debug)]
pub(crate) struct PayloadReader {
    /// The variable that has the decoded payload.
    pub(crate) variable: &'static str,
    /// The digest of the message type, for `protobuf`.
    message_type: Option<[u8; 32]>,
    reads: Projection,
    /// `reads`, and what later routes have read from the last payload that this one got first.
    expected: Mutex<Arc<Projection>>,
}

impl PayloadReader {
    /// Creates the reader of a route that `reads` these variables. Returns `None` if the route
    /// decodes no payload.
    pub(crate) fn new(reads: &Projection, message_type: Option<&MessageType>) -> Option<Arc<Self>> {
        let mut variables = ["json", "cbor", "protobuf"].into_iter();
        let variable = variables.find(|variable| reads.field(variable).is_some())?;
        // Only the JSON decoder can skip fields.
        let reads = match variable {
            "json" => reads.field(variable)?.clone(),
            _ => Projection::Whole,
        };
        Some(Arc::new(Self {
            variable,
            message_type: message_type.map(MessageType::digest),
            expected: Mutex::new(Arc::new(reads.clone())),
            reads,
        }))
    }

    /// Returns a document that has at least the fields that the route reads. Calls `decode` unless
    /// an earlier route has left one.
    pub(crate) fn read(
        self: &Arc<Self>,
        payload: &[u8],
        decode: impl Fn(&Projection) -> Document,
    ) -> Document {
        let is_same = |last: &KeptDocument| {
            last.readers.first.has_format_of(self) && *last.payload == *payload
        };
        let Some(mut last) = LAST.take().filter(|last| is_same(last)) else {
            let readers = Readers {
                first: Arc::clone(self),
                later: Projection::default(),
                decoded: Arc::clone(&self.expected()),
            };
            return self.decode_and_keep(payload, readers, decode);
        };
        last.readers.later.merge(&self.reads);
        if !last.readers.decoded.covers(&self.reads) {
            let mut readers = last.into_readers();
            Arc::make_mut(&mut readers.decoded).merge(&self.reads);
            return self.decode_and_keep(payload, readers, decode);
        }
        // The outcome for a message must not depend on which route has decoded it.
        refunding_errors(|| charge_decoded(last.bytes))?;
        remember_size(&*last.document, last.bytes);
        let document = Arc::clone(&last.document);
        LAST.set(Some(last));
        Ok(document)
    }

    fn decode_and_keep(
        &self,
        payload: &[u8],
        mut readers: Readers,
        decode: impl Fn(&Projection) -> Document,
    ) -> Document {
        let before = decoded_bytes();
        let document = match decode(&readers.decoded) {
            Ok(document) => document,
            // The fields of other routes may have exceeded the limit for values.
            Err(_) if !self.reads.covers(&readers.decoded) => return decode(&self.reads),
            Err(problem) => return Err(problem),
        };
        let bytes = decoded_bytes() - before;
        remember_size(&*document, bytes);
        match try_keep(payload.len() + bytes) {
            Some(memory) => LAST.set(Some(Box::new(KeptDocument {
                payload: payload.into(),
                document: Arc::clone(&document),
                bytes,
                readers,
                _memory: memory,
            }))),
            // Without a kept document, the first route would decode the fields of others in vain.
            None => readers.later = Projection::default(),
        }
        Ok(document)
    }

    fn has_format_of(&self, other: &Self) -> bool {
        self.variable == other.variable && self.message_type == other.message_type
    }

    fn expected(&self) -> MutexGuard<'_, Arc<Projection>> {
        self.expected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for PayloadReader {
    fn eq(&self, other: &Self) -> bool {
        self.has_format_of(other) && self.reads == other.reads
    }
}

struct KeptDocument {
    /// A copy, because a message's own bytes may count toward the memory of its sender.
    payload: Box<[u8]>,
    document: Arc<dyn Val>,
    /// The memory that was charged for decoding `document`.
    bytes: usize,
    readers: Readers,
    _memory: KeptBytes<'static>,
}

impl KeptDocument {
    /// Frees the document.
    fn into_readers(self) -> Readers {
        self.readers
    }
}

/// The routes that have read one payload. Dropping it tells the first what to decode next time.
struct Readers {
    first: Arc<PayloadReader>,
    /// The fields that the other routes have read.
    later: Projection,
    /// The fields that the document has.
    decoded: Arc<Projection>,
}

impl Drop for Readers {
    fn drop(&mut self) {
        let own = &self.first.reads;
        if own.covers(&self.later) && own.covers(&self.decoded) {
            return;
        }
        let mut all = std::mem::take(&mut self.later);
        all.merge(own);
        let mut expected = self.first.expected();
        if **expected != all {
            *expected = Arc::new(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::{Envelope, Topic, WEIDA};

    use super::*;
    use crate::{Expression, Expressions, MAX_VALUES, Pipeline, document};

    fn reader(expression: &str) -> Arc<PayloadReader> {
        PayloadReader::new(&Expression::compile(expression).unwrap().0.reads, None).unwrap()
    }

    /// Passes a payload to each reader. Returns the number of times that it was decoded.
    fn decodings(readers: &[Arc<PayloadReader>], payload: &str) -> usize {
        let count = Cell::new(0);
        for reader in readers {
            let decode = |fields: &Projection| {
                count.set(count.get() + 1);
                document::json(payload.as_bytes(), fields)
            };
            reader.read(payload.as_bytes(), decode).unwrap();
        }
        count.get()
    }

    fn kept() -> Option<String> {
        let last = LAST.take()?;
        Some(crate::output::display(&*last.document))
    }

    #[test]
    fn routes_that_read_the_same_fields_decode_a_payload_once() {
        let readers = ["json.a > 1 && json.b", "json.a < 1", "json.b"].map(reader);
        assert_eq!(decodings(&readers, r#"{"a": 1, "b": true}"#), 1);
        assert_eq!(decodings(&readers, r#"{"a": 2, "b": true}"#), 1);
        assert_eq!(kept().unwrap(), r#"{"a":2,"b":true}"#);
    }

    #[test]
    fn pipeline_leaves_its_document_and_does_not_hold_the_message() {
        let expressions = Expressions {
            when: Expression::compile("json.a == 1").ok(),
            ..Expressions::default()
        };
        let pipeline = Pipeline::new(expressions, None, usize::MAX).unwrap();
        for (payload, is_selected) in [(r#"{"a": 1}"#, true), (r#"{"a": 2}"#, false)] {
            let bytes = payload.to_owned().into();
            let envelope = Envelope::new(Topic::new(&WEIDA, "a"), bytes, Instant::now());
            assert_eq!(pipeline.selects(&envelope).unwrap(), is_selected);
            assert!(envelope.payload.is_unique());
            assert_eq!(decodings(&[reader("json.a")], payload), 0);
        }
    }

    #[test]
    fn first_route_decodes_what_the_others_have_read_from_the_previous_payload() {
        let readers = ["json.a", "json.b.x", "json.b.y"].map(reader);
        let payload = |a: u8| format!(r#"{{"a": {a}, "b": {{"x": 1, "y": 2}}, "c": 3}}"#);
        assert_eq!(decodings(&readers, &payload(1)), 3);
        assert_eq!(decodings(&readers, &payload(2)), 1);
        release_document();
        assert_eq!(decodings(&readers, &payload(3)), 1);
        assert_eq!(kept().unwrap(), r#"{"a":3,"b":{"x":1,"y":2}}"#);
        decodings(&readers[..1], &payload(4));
        decodings(&readers[..1], &payload(5));
        assert_eq!(kept().unwrap(), r#"{"a":5}"#);
    }

    #[test]
    fn values_that_another_route_reads_do_not_count_toward_the_limit() {
        let readers = ["json.a", "json.list"].map(reader);
        decodings(&readers, r#"{"a": 1, "list": []}"#);
        let large = format!(r#"{{"a": 2, "list": [{}0]}}"#, "0,".repeat(MAX_VALUES));
        assert_eq!(decodings(&readers[..1], &large), 2);
        assert_eq!(decodings(&readers[..1], &large), 1);
    }

    #[test]
    fn same_bytes_are_decoded_again_in_another_format() {
        decodings(&[reader("json")], "1");
        let as_cbor = reader("cbor").read(b"1", |_| document::cbor(b"1"));
        assert_eq!(crate::output::display(&*as_cbor.unwrap()), "-18");
    }

    #[test]
    fn released_document_is_freed() {
        let document = reader("json").read(b"[1]", |fields| document::json(b"[1]", fields));
        let document = Arc::downgrade(&document.unwrap());
        assert!(document.upgrade().is_some());
        release_document();
        assert!(document.upgrade().is_none());
    }
}
