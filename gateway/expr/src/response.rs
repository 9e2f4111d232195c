//! Evaluates `to.outcome`, which reads the outcomes of messages from an HTTP response.

use std::sync::Arc;

use cel::common::types::{CelBool, CelInt, CelString};
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use cel::{Context, ExecutionError};
use weida_engine::{ResponseEvaluator, ResponseStatus};

use crate::document::{self, Document};
use crate::error::{CompileError, EvalProblem};
use crate::functions::{ENV, with_step_limit};
use crate::interpreter::interpret;
use crate::memory::Evaluation;
use crate::{Expression, output};

/// The status of an answer that does not say whether the message or the server is at fault.
const UNCERTAIN: u16 = 500;

/// An expression over the response to a request.
///
/// Its value is `true`, `false`, a status code, or a map with `status` and an optional `error`.
#[derive(Debug, PartialEq)]
pub struct OutcomeExpression(Expression);

impl OutcomeExpression {
    /// The variables that the expression can read.
    pub const VARIABLES: [&str; 4] = ["response", "body", "status", "index"];

    /// Parses and validates an expression.
    ///
    /// # Errors
    /// See [`Expression::compile`].
    pub fn compile(text: &str) -> Result<Self, CompileError> {
        Expression::compile_with(text, &Self::VARIABLES).map(Self)
    }

    fn reads(&self, variable: &str) -> bool {
        self.0.0.reads.field(variable).is_some()
    }
}

impl ResponseEvaluator for OutcomeExpression {
    fn evaluate(&self, status: u16, body: &[u8], messages: usize) -> Vec<ResponseStatus> {
        let is_success = (200..300).contains(&status);
        let failed = |error| ResponseStatus {
            code: if is_success { UNCERTAIN } else { status },
            error,
        };
        // An expression such as `!has(response.error)` is not meant for the page of a proxy.
        if !is_success && !self.reads("status") {
            return vec![failed(String::new())];
        }
        let _evaluation = Evaluation::begin();
        let fields = self.0.0.reads.field("response");
        let json = fields.map(|fields| document::json(body, fields));
        let text = String::from_utf8_lossy(if self.reads("body") { body } else { b"" });
        let evaluate = |index| {
            let response = Response {
                expression: &self.0,
                json: json.as_ref(),
                text: &text,
                status,
                index,
            };
            match response.evaluate() {
                Ok(Some(result)) => result,
                Ok(None) => failed(String::new()),
                Err(_) if !is_success => failed(String::new()),
                Err(problem) => failed(match problem {
                    EvalProblem::MissingField(name) => {
                        format!("the response has no field `{name}`")
                    }
                    EvalProblem::Payload { reason, .. } => {
                        format!("the response is not JSON: {reason}")
                    }
                    other => other.to_string(),
                }),
            }
        };
        let count = if self.reads("index") { messages } else { 1 };
        (0..).take(count).map(evaluate).collect()
    }
}

/// The variables for one message.
struct Response<'a> {
    expression: &'a Expression,
    json: Option<&'a Document>,
    text: &'a str,
    status: u16,
    index: i64,
}

impl Response<'_> {
    /// Returns `None` if the value is `false`.
    fn evaluate(&self) -> Result<Option<ResponseStatus>, EvalProblem> {
        let mut context = Context::with_env(Arc::clone(&ENV));
        context.set_variable_resolver(self);
        let result = with_step_limit(|| interpret(&self.expression.0.tree, &context));
        match (result.ok_or(EvalProblem::TooExpensive)?, self.json) {
            (Ok(value), _) => convert(value.as_ref()),
            (Err(ExecutionError::UndeclaredReference(_)), Some(Err(invalid))) => {
                Err(invalid.clone())
            }
            (Err(error), _) => Err(error.into()),
        }
    }
}

impl VariableResolver for Response<'_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        Some(match name {
            "response" => CowVal::Borrowed(&**self.json?.as_ref().ok()?),
            "body" => CowVal::owned(CelString::from(self.text)),
            "status" => CowVal::owned(CelInt::from(i64::from(self.status))),
            "index" => CowVal::owned(CelInt::from(self.index)),
            _ => {
                let index: usize = name.strip_prefix('@')?.parse().ok()?;
                CowVal::Borrowed(self.expression.0.patterns.get(index)?)
            }
        })
    }
}

fn convert(value: &dyn Val) -> Result<Option<ResponseStatus>, EvalProblem> {
    use serde_json::Value as Json;

    if value
        .downcast_ref::<CelBool>()
        .is_some_and(|flag| !*flag.inner())
    {
        return Ok(None);
    }
    let json: Json = serde_json::from_str(&output::display(value)).unwrap_or_default();
    let code = match json.get("status").unwrap_or(&json) {
        Json::Bool(accepted) => Some(if *accepted { 200 } else { UNCERTAIN }),
        other => other.as_u64().and_then(|code| code.try_into().ok()),
    };
    let code = code.filter(|code| (200..600).contains(code));
    let code = code.ok_or_else(|| EvalProblem::ResultType {
        got: value.get_type().name().to_owned(),
        expected: "true, false, a status code, or a map with `status`",
    })?;
    let error = match &json["error"] {
        Json::Null => String::new(),
        Json::String(text) => text.clone(),
        other => other.to_string(),
    };
    Ok(Some(ResponseStatus { code, error }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate(text: &str, status: u16, body: &str) -> Vec<String> {
        let expression = OutcomeExpression::compile(text).unwrap();
        let results = expression.evaluate(status, body.as_bytes(), 3).into_iter();
        let show = |result: ResponseStatus| format!("{} {}", result.code, result.error);
        results.map(show).map(|text| text.trim().into()).collect()
    }

    #[test]
    fn expression_with_index_has_a_result_for_each_message() {
        let body = r#"{"items": [{"status": 201}, {"status": 400, "error": {"a": 1}}]}"#;
        let results = evaluate("response.items[index]", 200, body);
        assert_eq!(results[..2], ["201", r#"400 {"a":1}"#]);
        assert!(results[2].starts_with("500 "), "{results:?}");
        assert_eq!(evaluate("index != 1", 200, ""), ["200", "500", "200"]);
    }

    #[test]
    fn response_that_the_expression_cannot_read_is_not_a_success() {
        for (body, result) in [
            (r#"{"ok": true}"#, "200"),
            (r#"{"ok": false}"#, "500"),
            (r#"{"ok": 0}"#, "500 the result has the type int"),
            (r#"{"ok": "200"}"#, "500 the result has the type string"),
            ("{}", "500 the response has no field `ok`"),
            ("<html>", "500 the response is not JSON"),
        ] {
            let results = evaluate("response.ok", 200, body);
            assert!(
                results.len() == 1 && results[0].starts_with(result),
                "{results:?}"
            );
        }
        assert_eq!(evaluate("body.matches('^OK')", 200, "OK 1"), ["200"]);
    }

    #[test]
    fn only_an_expression_that_reads_status_can_accept_an_error() {
        assert_eq!(evaluate("!has(response.error)", 503, "{}"), ["503"]);
        let text = "status == 409 || response.ok";
        assert_eq!(evaluate(text, 409, ""), ["200"]);
        assert_eq!(evaluate(text, 429, r#"{"ok": false}"#), ["429"]);
        assert_eq!(evaluate(text, 401, "<html>"), ["401"]);
    }

    #[test]
    fn variables_of_a_message_are_unknown() {
        assert!(OutcomeExpression::compile("json.ok").is_err());
        assert!(Expression::compile("response.ok").is_err());
    }
}
