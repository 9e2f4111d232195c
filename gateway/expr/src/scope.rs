//! The variables of one message.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use cel::common::types::{CelBool, CelBytes, CelList, CelMap, CelMapKey, CelString};
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use cel::{Context, ExecutionError};
use weida_engine::message::envelope::Claims;
use weida_engine::message::json;
use weida_engine::message::payload::compression;
use weida_engine::message::reserved::QUERY_HEADER;
use weida_engine::{Envelope, Principal};

use crate::copies::MAX_UNCHARGED_PAYLOAD_BYTES;
use crate::document::{self, Document, Projection};
use crate::error::EvalProblem;
use crate::functions::{ENV, Pattern, with_step_limit};
use crate::interpreter::interpret;
use crate::memory::{Evaluation, with_copies};
use crate::sharing::PayloadReader;
use crate::{Expression, Lookup, MessageType, REQUEST_PREFIX, failure, time};

/// The variables of one message. Each is built when an expression first reads it.
pub(crate) struct Scope<'a> {
    envelope: &'a Envelope,
    /// Whether the destination keeps only the microseconds of `received_at`.
    pub(crate) has_microsecond_times: bool,
    /// The variables of the request, if the message is a reply.
    pub(crate) request: Option<Box<Self>>,
    /// The previous result of `on_change`.
    pub(crate) last: Option<Arc<dyn Val>>,
    /// Shares the decoded payload with other routes.
    pub(crate) reader: Option<&'a Arc<PayloadReader>>,
    /// The variables and fields that any of the route's expressions reads.
    reads: &'a Projection,
    /// The names of message fields that the route's expressions mention.
    field_names: &'a [&'static str],
    lookup: Option<&'a Lookup>,
    message_type: Option<&'a MessageType>,
    protobuf: OnceLock<Document>,
    json: OnceLock<Document>,
    is_json: OnceLock<Document>,
    cbor: OnceLock<Document>,
    form: OnceLock<Document>,
    query: OnceLock<Document>,
    claims: OnceLock<Document>,
    segments: OnceLock<CelList<'static>>,
    headers: OnceLock<CelMap<'a>>,
    /// The last field, so that it is dropped after the values.
    _evaluation: Evaluation,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(
        envelope: &'a Envelope,
        reads: &'a Projection,
        field_names: &'a [&'static str],
        lookup: Option<&'a Lookup>,
        message_type: Option<&'a MessageType>,
    ) -> Self {
        Self {
            envelope,
            has_microsecond_times: false,
            request: None,
            last: None,
            reader: None,
            reads,
            field_names,
            lookup,
            message_type,
            protobuf: OnceLock::new(),
            json: OnceLock::new(),
            is_json: OnceLock::new(),
            cbor: OnceLock::new(),
            form: OnceLock::new(),
            query: OnceLock::new(),
            claims: OnceLock::new(),
            segments: OnceLock::new(),
            headers: OnceLock::new(),
            _evaluation: Evaluation::begin(),
        }
    }

    /// Evaluates `expression`, and passes the result to `convert`.
    pub(crate) fn evaluate<T>(
        &self,
        expression: &Expression,
        convert: impl FnOnce(&dyn Val) -> Result<T, EvalProblem>,
    ) -> Result<T, EvalProblem> {
        if expression.0.reads_local_time {
            time::with_arrival(self.arrival_nanos(), || self.run(expression, convert))
        } else {
            self.run(expression, convert)
        }
    }

    fn run<T>(
        &self,
        expression: &Expression,
        convert: impl FnOnce(&dyn Val) -> Result<T, EvalProblem>,
    ) -> Result<T, EvalProblem> {
        let resolver = Resolver {
            scope: self,
            patterns: &expression.0.patterns,
        };
        let mut context = Context::with_env(Arc::clone(&ENV));
        context.set_variable_resolver(&resolver);
        let is_large = |scope: &Self| scope.envelope.payload.len() > MAX_UNCHARGED_PAYLOAD_BYTES;
        let tree = if expression.0.has_loop
            || is_large(self)
            || self.request.as_deref().is_some_and(is_large)
        {
            &expression.0.charged
        } else {
            &expression.0.optimized
        };
        let evaluate = || {
            let result = with_step_limit(|| interpret(tree, &context));
            result.map(|result| result.map(|value| convert(value.as_ref())))
        };
        match with_copies(evaluate)? {
            Some(Ok(converted)) => converted,
            // The key names the field, unless it is that of a table.
            Some(Err(error @ ExecutionError::NoSuchKey(_)))
                if expression.0.reads.field("lookup").is_none() && !expression.0.is_reordered =>
            {
                Err(error.into())
            }
            Some(Err(error)) => {
                // The error must be that of the expression that the user wrote.
                let tree = &expression.0.tree;
                let written = with_step_limit(|| interpret(tree, &context).err());
                let error = written.flatten().unwrap_or(error);
                Err(match self.payload_problem(&error) {
                    Some(problem) => problem.clone(),
                    None => failure::explain(tree, &context, &error),
                })
            }
            None => Err(EvalProblem::TooExpensive),
        }
    }

    /// A resolver cannot return an error, so the interpreter reports a payload that cannot be
    /// decoded as an undeclared variable.
    fn payload_problem(&self, error: &ExecutionError) -> Option<&EvalProblem> {
        match error {
            ExecutionError::UndeclaredReference(name) => {
                let (scope, name) = self.owner_of(name);
                scope.document(name)?.as_ref().err()
            }
            _ => None,
        }
    }

    /// Returns the scope that has a variable, and the variable's name there.
    fn owner_of<'n>(&self, name: &'n str) -> (&Self, &'n str) {
        let request = self.request.as_deref();
        request
            .zip(name.strip_prefix(REQUEST_PREFIX))
            .unwrap_or((self, name))
    }

    fn document(&self, name: &str) -> Option<&Document> {
        let payload = &self.envelope.payload;
        match name {
            "json" => {
                self.reads.field(name)?;
                let decode = |fields: &Projection| document::json(payload, fields);
                Some(self.json.get_or_init(|| self.decode(name, decode)))
            }
            "is_json" => Some(self.is_json.get_or_init(|| self.is_json())),
            "cbor" => {
                let decode = |_: &Projection| document::cbor(payload);
                Some(self.cbor.get_or_init(|| self.decode(name, decode)))
            }
            "form" => {
                let projection = self.reads.field(name)?;
                Some(self.form.get_or_init(|| {
                    if is_deletion(self.envelope) {
                        Err(document::invalid("a form", payload, ""))
                    } else if is_other_format(payload.trim_ascii())
                        || compression(payload).is_some()
                    {
                        let reason = "it is not URL-encoded (`a=1&b=2`); for JSON, use `json`";
                        Err(document::invalid("a form", payload, reason))
                    } else {
                        document::form(payload.trim_ascii(), projection)
                    }
                }))
            }
            "query" => {
                let projection = self.reads.field(name)?;
                let query = self.envelope.headers.get(QUERY_HEADER).unwrap_or_default();
                Some(
                    self.query
                        .get_or_init(|| document::form(query.as_bytes(), projection)),
                )
            }
            "claims" => {
                let projection = self.reads.field(name)?;
                Some(self.claims.get_or_init(|| self.claims(projection)))
            }
            "protobuf" => {
                let message_type = self.message_type?;
                // No bytes are a valid message, but a deletion is not one.
                Some(self.protobuf.get_or_init(|| {
                    if is_deletion(self.envelope) {
                        Err(document::invalid("Protobuf", payload, ""))
                    } else {
                        self.decode(name, |_| message_type.decode(payload))
                    }
                }))
            }
            _ => None,
        }
    }

    /// Decodes the payload for `variable`, unless an earlier route has done so.
    fn decode(&self, variable: &str, decode: impl Fn(&Projection) -> Document) -> Document {
        match self.reader {
            Some(reader) if reader.variable == variable => {
                reader.read(&self.envelope.payload, decode)
            }
            Some(_) | None => decode(self.reads.field(variable).unwrap_or(&Projection::Whole)),
        }
    }

    fn is_json(&self) -> Document {
        let payload = &self.envelope.payload;
        // `false` would filter a deletion that `when` lets pass where it reads `json`.
        if is_deletion(self.envelope) {
            return Err(document::invalid("JSON", payload, ""));
        }
        // This saves a second pass over a valid payload if the route reads `json` too.
        let is_decoded = self.document("json").is_some_and(Result::is_ok);
        let is_json = is_decoded || json::is_json(payload);
        Ok(Arc::new(CelBool::from(is_json)))
    }

    fn sender_claims(&self) -> Option<&Claims> {
        self.envelope.session.as_ref()?.claims.as_deref()
    }

    /// Makes stores keep the claims that the route reads, for a replay and for `to.columns`.
    pub(crate) fn keep_claims(&self) {
        match self.reads.field("claims").zip(self.sender_claims()) {
            Some((Projection::Whole, claims)) => {
                claims.json().for_each(|(name, _)| claims.record_use(name));
            }
            Some((Projection::Fields(fields), claims)) => {
                fields.iter().for_each(|(name, _)| claims.record_use(name));
            }
            None => {}
        }
    }

    fn claims(&self, projection: &Projection) -> Document {
        let claims = self.sender_claims();
        // To treat such a claim as absent could let a message pass that the claim would stop.
        if let (Projection::Fields(fields), Some(claims)) = (projection, claims)
            && let Some((name, _)) = fields.iter().find(|(name, _)| !claims.knows(name))
        {
            let reason = format!("the claim {name:?} was not stored with the message");
            return Err(EvalProblem::Operation(reason));
        }
        let members = claims.into_iter().flat_map(Claims::json);
        let members = members.filter(|(name, _)| projection.field(name).is_some());
        let members =
            members.map(|(name, json)| format!("{}:{json}", serde_json::Value::from(name)));
        let object = format!("{{{}}}", Vec::from_iter(members).join(","));
        // The parser's error would quote the claims.
        document::json(object.as_bytes(), projection)
            .map_err(|_| EvalProblem::Operation("the claims nest too deeply".to_owned()))
    }

    fn segments(&self) -> CelList<'static> {
        let name = self.envelope.topic.as_str();
        let syntax = self.envelope.topic.syntax();
        let segments = syntax.split(name).map(|segment| {
            let mut decoded = String::new();
            syntax.decode(segment, &mut decoded);
            Box::new(CelString::from(decoded)) as Box<dyn Val>
        });
        segments.collect::<Vec<_>>().into()
    }

    fn headers(&self) -> CelMap<'a> {
        let mut headers = HashMap::<CelMapKey<'a>, Box<dyn Val + 'a>>::new();
        for (name, value) in self.envelope.headers.iter() {
            if name == QUERY_HEADER {
                continue;
            }
            headers
                .entry(name.into())
                .or_insert_with(|| Box::new(CelString::from(value)));
        }
        for &name in self.field_names {
            if let Some(value) = self.envelope.headers.resolve(name) {
                headers.insert(name.into(), Box::new(CelString::from(value.into_owned())));
            }
        }
        headers.into()
    }

    fn arrival_nanos(&self) -> u64 {
        let nanos = self.envelope.arrival_nanos();
        if !self.has_microsecond_times {
            return nanos;
        }
        // The messages of one millisecond differ in their last digits. If those were cut off, a
        // unique index on the time would take a burst for duplicates.
        let counter = nanos % 1_000_000;
        nanos - counter + counter % 1000 * 1000
    }

    fn principal(&self) -> String {
        let session = self.envelope.session.as_ref();
        let client = session.and_then(|session| session.principal.as_ref());
        match self.envelope.peer_text() {
            Some(peer) => format!("peer:{peer}"),
            None => client.map_or("", Principal::as_str).to_owned(),
        }
    }
}

/// Returns whether a payload starts like JSON, XML or a multipart body. Read as a form, it would
/// have garbled names, so that `without` would not remove a secret.
fn is_other_format(payload: &[u8]) -> bool {
    let mut first_name = payload.iter().take_while(|&&byte| byte != b'=');
    payload.starts_with(b"[") || first_name.any(|&byte| matches!(byte, b'{' | b'"' | b'<' | b'\n'))
}

/// Returns whether a message deletes a retained message or a key.
pub(crate) fn is_deletion(envelope: &Envelope) -> bool {
    // An empty value of a bucket deletes the retained message that mirrors it.
    let is_empty_value =
        envelope.payload.is_empty() && envelope.headers.get("nats.kv-op").is_some();
    is_empty_value || envelope.is_deletion()
}

struct Resolver<'s, 'a> {
    scope: &'s Scope<'a>,
    patterns: &'s [Pattern],
}

impl VariableResolver for Resolver<'_, '_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        let (scope, name) = self.scope.owner_of(name);
        let envelope = scope.envelope;
        let text = |text: &'b str| CowVal::owned(CelString::from(text));
        Some(match name {
            "json" | "is_json" | "cbor" | "form" | "query" | "claims" | "protobuf" => {
                CowVal::Borrowed(&**scope.document(name)?.as_ref().ok()?)
            }
            "payload" => CowVal::owned(CelBytes::from(&envelope.payload[..])),
            "topic" => text(envelope.topic.as_str()),
            "segments" => CowVal::Borrowed(scope.segments.get_or_init(|| scope.segments())),
            "headers" => CowVal::Borrowed(scope.headers.get_or_init(|| scope.headers())),
            "content_type" => text(envelope.content_type.as_deref().unwrap_or_default()),
            "principal" => CowVal::owned(CelString::from(scope.principal())),
            "lookup" => CowVal::Borrowed(&*scope.lookup?.value),
            crate::LAST => CowVal::Borrowed(&**scope.last.as_ref()?),
            "received_at" => CowVal::owned(time::from_nanos(scope.arrival_nanos())),
            _ => {
                let index: usize = name.strip_prefix('@')?.parse().ok()?;
                CowVal::Borrowed(self.patterns.get(index)?)
            }
        })
    }
}
