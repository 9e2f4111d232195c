//! Values that a key accepts in more than one form.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{self, IntoDeserializer as _, Visitor};
use serde::{Deserialize, Deserializer};
use weida_engine::config::{Time, YEAR};

/// How long a session lasts after its client has disconnected: a duration or `"never"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionExpiry {
    /// This long. Zero ends the session with its connection.
    After(Duration),
    /// Until its client ends it.
    Never,
}

impl SessionExpiry {
    /// The session ends with its connection.
    pub const ZERO: Self = Self::After(Duration::ZERO);
}

impl<'de> Deserialize<'de> for SessionExpiry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ExpiryVisitor;

        impl Visitor<'_> for ExpiryVisitor {
            type Value = SessionExpiry;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration such as \"1h\", or \"never\"")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<SessionExpiry, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<SessionExpiry, E> {
                if text == "never" {
                    return Ok(SessionExpiry::Never);
                }
                let time = Time::<0, YEAR>::deserialize(text.into_deserializer());
                time.map(|time| SessionExpiry::After(time.get()))
            }
        }

        deserializer.deserialize_any(ExpiryVisitor)
    }
}

impl JsonSchema for SessionExpiry {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "SessionExpiry".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "x-type": "duration or \"never\"", "examples": ["1h"] })
    }
}
