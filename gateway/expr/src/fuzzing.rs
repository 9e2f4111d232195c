//! The bodies of the fuzz targets. Each panics if its property does not hold.

use std::sync::LazyLock;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::{Envelope, Topic, WEIDA};

use crate::{CompileProblem, Expression, Expressions, Pipeline, Verdict};

const SAMPLE: &[u8] = br#"{"a":1,"b":-2.5,"s":"x\u00e9","l":[1,"",[null]],"m":{"a":true}}"#;

fn transform(expression: Expression, content_type: Option<&str>) -> Option<Pipeline> {
    let expressions = Expressions {
        transform: Some(expression),
        ..Expressions::default()
    };
    Pipeline::new(expressions, content_type, usize::MAX)
}

fn run(pipeline: Option<&Pipeline>, payload: &[u8]) -> Option<Bytes> {
    // Each pipeline must decode its own fields.
    crate::release_document();
    let payload = Bytes::copy_from_slice(payload);
    let mut envelope = Envelope::new(Topic::new(&WEIDA, "a.b"), payload, Instant::now());
    match pipeline?.evaluate(&envelope, Some(&mut Vec::new())).ok()? {
        Verdict::Forward(changes) => changes.apply(&mut envelope).ok()?,
        Verdict::Filter(_) | Verdict::Split(_) => return None,
    }
    Some(envelope.payload)
}

/// Any text compiles or gets an error with a valid position, and evaluating it does not panic.
pub fn expression(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match Expression::compile(&text) {
        Ok(expression) => drop(run(transform(expression, None).as_ref(), SAMPLE)),
        Err(error) => {
            assert_ne!(error.problem, CompileProblem::ParserFailed, "{text:?}");
            assert!(text.get(error.span).is_some(), "{text:?}");
        }
    }
}

/// No payload causes a panic, and decoding only some fields does not change a result.
pub fn payload(data: &[u8]) {
    static PIPELINES: LazyLock<[Option<Pipeline>; 4]> = LazyLock::new(|| {
        [
            ("[json.?a.?b, json.?l]", None),
            ("[dyn(json).?a.?b, dyn(json).?l]", None),
            (
                "json.l.map(x, x * json.a / x + math.round(x % json.b))",
                None,
            ),
            ("cbor", Some("application/cbor")),
        ]
        .map(|(text, content_type)| transform(Expression::compile(text).ok()?, content_type))
    });
    assert!(PIPELINES.iter().all(Option::is_some));
    let [projected, whole, ..] = PIPELINES
        .each_ref()
        .map(|pipeline| run(pipeline.as_ref(), data));
    assert!(whole.is_none() || projected == whole);
}
