//! The constant values that a route's configuration gives to its expressions.

use std::sync::Arc;

use cel::common::value::Val;
use data_encoding::BASE64_NOPAD;
use sha2::{Digest as _, Sha256};

use crate::document::{self, Projection};
use crate::error::EvalProblem;

const DIGEST_BYTES: usize = 9;

/// The value of the variable `lookup`. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Lookup {
    pub(crate) value: Arc<dyn Val>,
    /// Tells these tables from others, also after a restart.
    pub(crate) digest: String,
}

impl Lookup {
    /// Converts a JSON value.
    ///
    /// # Errors
    /// Fails if the value exceeds the limits of a payload.
    pub fn new(value: &serde_json::Value) -> Result<Self, EvalProblem> {
        let text = value.to_string();
        Ok(Self {
            value: document::json(text.as_bytes(), &Projection::Whole)?,
            digest: BASE64_NOPAD.encode(&Sha256::digest(&text)[..DIGEST_BYTES]),
        })
    }
}

impl PartialEq for Lookup {
    fn eq(&self, other: &Self) -> bool {
        self.value.equals(&*other.value)
    }
}
