//! Evaluates `reply.transform`, which computes a payload from a reply and its request.

use weida_engine::Envelope;
use weida_engine::message::fields;

use crate::document::Projection;
use crate::error::{CompileError, EvalError, shorten};
use crate::scope::Scope;
use crate::{Expression, Lookup, output};

/// An expression over a reply and the request that it answers.
#[derive(Debug, PartialEq)]
pub struct ReplyTransform {
    expression: Expression,
    lookup: Option<Lookup>,
    /// The names of message fields that the expression mentions.
    field_names: Vec<&'static str>,
}

impl ReplyTransform {
    /// The variables that the expression can read.
    pub const VARIABLES: [&str; 19] = [
        "json",
        "is_json",
        "cbor",
        "form",
        "payload",
        "content_type",
        "received_at",
        "topic",
        "segments",
        "principal",
        "lookup",
        "request.json",
        "request.is_json",
        "request.cbor",
        "request.form",
        "request.payload",
        "request.content_type",
        "request.received_at",
        "request.headers",
    ];

    /// Parses and validates an expression. `lookup` is the value of that variable.
    ///
    /// # Errors
    /// See [`Expression::compile`].
    pub fn compile(text: &str, lookup: Option<Lookup>) -> Result<Self, CompileError> {
        Ok(Self {
            expression: Expression::compile_with(text, &Self::VARIABLES)?,
            lookup,
            field_names: Vec::from_iter(fields::all_names().filter(|name| text.contains(name))),
        })
    }

    /// Returns the compiled expression.
    #[must_use]
    pub const fn expression(&self) -> &Expression {
        &self.expression
    }

    /// Replaces the payload and the content type of `reply`.
    ///
    /// # Errors
    /// Fails if the expression does. The reply is then unchanged.
    pub fn apply(&self, request: &Envelope, reply: &mut Envelope) -> Result<(), EvalError> {
        let (payload, content_type) = self.evaluate(request, reply)?;
        reply.payload = payload.into();
        reply.content_type = Some(content_type.into());
        Ok(())
    }

    fn evaluate(
        &self,
        request: &Envelope,
        reply: &Envelope,
    ) -> Result<(Vec<u8>, &'static str), EvalError> {
        let reads = &self.expression.0.reads;
        let nothing = Projection::default();
        let request_reads = reads.field("request").unwrap_or(&nothing);
        let request = Scope::new(request, request_reads, &self.field_names, None, None);
        let mut scope = Scope::new(reply, reads, &[], self.lookup.as_ref(), None);
        scope.request = Some(Box::new(request));
        let result = scope.evaluate(&self.expression, |value| output::payload(value, false));
        result.map_err(|problem| EvalError {
            key: "reply.transform".to_owned(),
            expression: shorten(self.expression.as_str()),
            problem,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::{Topic, WEIDA};

    use super::*;

    fn transform(text: &str, request: &'static str) -> String {
        let message = |payload: &'static str| {
            Envelope::new(Topic::new(&WEIDA, "a.7"), payload.into(), Instant::now())
        };
        let mut request = message(request);
        request.headers.push("unit", "bar").unwrap();
        let mut reply = message(r#"{"id": 2, "site": "ulm"}"#);
        let transform = ReplyTransform::compile(text, None).unwrap();
        match transform.apply(&request, &mut reply) {
            Ok(()) => String::from_utf8(reply.payload.to_vec()).unwrap(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn request_is_available_beside_the_reply() {
        let text =
            "[request.json.id, json.id, request.headers.unit, request.json.all.map(n, n + 1)]";
        assert_eq!(
            transform(text, r#"{"id": 1, "all": [5]}"#),
            r#"[1,2,"bar",[6]]"#
        );
        let text = "request.is_json ? request.json : string(request.payload) + json.site";
        assert_eq!(transform(text, "at "), "at ulm");
        let error = transform("request.json.id", "text");
        assert!(error.contains("cannot read the payload as JSON"), "{error}");
    }

    #[test]
    fn mistakes_with_the_request_are_found_before_a_message_arrives() {
        for text in [
            "request",
            "request.id",
            "request.payload.id",
            "[1].map(request, 2)",
        ] {
            assert!(ReplyTransform::compile(text, None).is_err(), "{text}");
        }
        assert!(Expression::compile("request.json").is_err());
    }
}
