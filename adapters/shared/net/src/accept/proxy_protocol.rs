//! The `proxy_protocol` key of a listener.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use weida_engine::config::invalid;

/// The load balancers whose PROXY header is trusted: a list of IP addresses and ranges, or `false`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyProtocol(pub Vec<IpNet>);

impl ProxyProtocol {
    /// Returns whether `address` is that of a load balancer.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|range| range.contains(&address))
    }
}

impl<'de> Deserialize<'de> for ProxyProtocol {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        const HELP: &str = "list the load balancers, as in `$KEY = [\"10.0.0.5\"]`";
        struct AddressesVisitor;

        impl<'de> Visitor<'de> for AddressesVisitor {
            type Value = Vec<IpNet>;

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
                    let range = match text.parse::<IpAddr>() {
                        Ok(address) => Ok(IpNet::from(address.to_canonical())),
                        Err(_) => text.parse(),
                    };
                    let Ok(range) = range else {
                        let message = format!("{text:?} is not an IP address or a range");
                        return Err(invalid("E020", message, HELP));
                    };
                    if range.prefix_len() == 0 {
                        let message = format!("with {text:?}, any client could claim any address");
                        return Err(invalid("E020", message, HELP));
                    }
                    addresses.push(range);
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
