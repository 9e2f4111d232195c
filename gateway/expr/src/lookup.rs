//! The constant values that a route's configuration gives to its expressions.

use std::sync::Arc;

use cel::common::value::Val;

use crate::document::{self, Projection};
use crate::error::EvalProblem;

/// The value of the variable `lookup`. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Lookup(pub(crate) Arc<dyn Val>);

impl Lookup {
    /// Converts a JSON value.
    ///
    /// # Errors
    /// Fails if the value exceeds the limits of a payload.
    pub fn new(value: &serde_json::Value) -> Result<Self, EvalProblem> {
        let value = document::json(value.to_string().as_bytes(), &Projection::Whole)?;
        Ok(Self(value.into()))
    }
}

impl PartialEq for Lookup {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(&*other.0)
    }
}
