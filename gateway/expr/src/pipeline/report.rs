//! The expressions of a route with `report`: `on_change`, and the names of summaries.

use std::sync::Arc;

use cel::common::types::CelNull;
use cel::common::value::Val;
use serde::Deserialize;
use serde_json::value::RawValue;
use weida_engine::{Envelope, Headers};

use super::{Pipeline, Run, Step};
use crate::error::EvalError;
use crate::{Expression, LAST, ReportedValue, document, output};

const ON_CHANGE: &str = "report.on_change";

/// The part of a summary that stands in for its readings.
#[derive(Deserialize)]
struct Summary<'a> {
    #[serde(borrow)]
    last: &'a RawValue,
}

impl Pipeline {
    /// Returns the text of `on_change` if that reads `last`. [`evaluate`](Self::evaluate) then leaves
    /// it to [`evaluate_with_last`](Self::evaluate_with_last), because the message's names choose
    /// the value of `last`.
    #[must_use]
    pub fn reads_last(&self) -> Option<&str> {
        let on_change = self.expressions.on_change.as_ref()?;
        on_change.0.reads.field(LAST).map(|_| on_change.as_str())
    }

    /// Evaluates `on_change` for a message as it arrived. Returns the result, and its form as `last`
    /// for the next call. Returns `None` for a deletion.
    ///
    /// # Errors
    /// Fails if the expression does.
    pub fn evaluate_with_last(
        &self,
        envelope: &Envelope,
        last: Option<&[u8]>,
        steps: Option<&mut Vec<Step>>,
    ) -> Result<Option<(ReportedValue, Vec<u8>)>, EvalError> {
        let mut run = self.run(envelope, steps);
        let Some(on_change) = self.on_change(&run) else {
            return Ok(None);
        };
        // A value that nests deeper than a payload may is forgotten.
        let last = last.and_then(|last| document::cbor(last).ok());
        run.scope.last = Some(last.unwrap_or_else(|| Arc::new(CelNull)));
        run.step(&ON_CHANGE, on_change, |value: &dyn Val| {
            let reported = output::comparable(value, self.expressions.has_deadband)?;
            Ok((reported, output::cbor(value)?))
        })
    }

    /// Returns `on_change`, unless the message is a deletion.
    fn on_change(&self, run: &Run<'_, '_>) -> Option<&Expression> {
        if run.is_deletion {
            return None;
        }
        self.expressions.on_change.as_ref()
    }

    /// Evaluates an `on_change` that does not read `last`.
    pub(super) fn reported_value(
        &self,
        run: &mut Run<'_, '_>,
    ) -> Result<Option<ReportedValue>, EvalError> {
        match self.on_change(run) {
            Some(on_change) if self.reads_last().is_none() => {
                run.step(&ON_CHANGE, on_change, |value: &dyn Val| {
                    output::comparable(value, self.expressions.has_deadband)
                })
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Returns the name values that a summary has from its readings. An expression that was added
    /// to `to` since then reads the newest value of each field.
    pub(super) fn values_of_readings(&self, summary: &Envelope) -> Result<Headers, EvalError> {
        let names = &self.expressions.of_readings;
        if names.is_empty() {
            return Ok(Headers::new());
        }
        let mut values = summary.name_values.clone();
        if names.iter().any(|name| values.get(name.as_str()).is_none()) {
            let mut reading = summary.clone();
            if let Ok(Summary { last }) = serde_json::from_slice(&summary.payload) {
                reading.payload = summary.payload.slice_ref(last.get().as_bytes());
            }
            self.run(&reading, None)
                .name_values("to", names, &mut values)?;
        }
        Ok(values)
    }
}
