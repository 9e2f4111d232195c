//! Values that a key accepts in more than one form.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{self, IntoDeserializer as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use weida_engine::config::{Time, YEAR, invalid};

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

/// The load balancers whose PROXY header is trusted: a list of IP addresses, or `false`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyProtocol(pub Vec<IpAddr>);

impl<'de> Deserialize<'de> for ProxyProtocol {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        const HELP: &str = "list the load balancers, as in `$KEY = [\"10.0.0.5\"]`";
        struct AddressesVisitor;

        impl<'de> Visitor<'de> for AddressesVisitor {
            type Value = Vec<IpAddr>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of IP addresses")
            }

            fn visit_bool<E: de::Error>(self, is_on: bool) -> Result<Self::Value, E> {
                let message = "with `$KEY = true`, any client could claim any address";
                if is_on {
                    Err(invalid("E005", message, HELP))
                } else {
                    Ok(Vec::new())
                }
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
                let mut addresses = Vec::new();
                while let Some(text) = items.next_element::<String>()? {
                    let Ok(address) = text.parse::<IpAddr>() else {
                        let message = format!("{text:?} is not an IP address");
                        return Err(invalid("E020", message, HELP));
                    };
                    addresses.push(address.to_canonical());
                }
                Ok(addresses)
            }
        }

        deserializer.deserialize_any(AddressesVisitor).map(Self)
    }
}

impl JsonSchema for ProxyProtocol {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "ProxyProtocol".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["array", "boolean"], "items": { "type": "string" } })
    }
}
