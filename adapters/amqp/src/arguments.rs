//! The configuration values that both AMQP versions pass to a broker.

use std::fmt;

use schemars::JsonSchema;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer};
use weida_engine::config::invalid;

/// A string, an integer, a boolean or a list of strings.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum Argument {
    /// A string.
    Text(String),
    /// An integer.
    Integer(i64),
    /// A boolean.
    Bool(bool),
    /// A list of strings.
    List(Vec<String>),
}

impl<'de> Deserialize<'de> for Argument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ArgumentVisitor;

        impl<'de> Visitor<'de> for ArgumentVisitor {
            type Value = Argument;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, an integer, a boolean or a list of strings")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Argument, E> {
                Ok(Argument::Text(text.to_owned()))
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Argument, E> {
                Ok(Argument::Integer(number))
            }

            fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Argument, E> {
                Ok(Argument::Bool(flag))
            }

            fn visit_seq<A: de::SeqAccess<'de>>(self, items: A) -> Result<Argument, A::Error> {
                Vec::deserialize(de::value::SeqAccessDeserializer::new(items)).map(Argument::List)
            }
        }

        deserializer.deserialize_any(ArgumentVisitor)
    }
}

/// The first message to read from a stream queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema)]
#[schemars(rename_all = "kebab-case")]
pub enum StreamOffset {
    /// The oldest message.
    First,
    /// The start of the newest chunk.
    Last,
    /// The next message that is published.
    Next,
    /// The message at this offset.
    #[schemars(untagged)]
    At(u64),
}

impl<'de> Deserialize<'de> for StreamOffset {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Argument::deserialize(deserializer)? {
            Argument::Text(word) if word == "first" => Ok(Self::First),
            Argument::Text(word) if word == "last" => Ok(Self::Last),
            Argument::Text(word) if word == "next" => Ok(Self::Next),
            Argument::Integer(offset @ 0..) => Ok(Self::At(offset.unsigned_abs())),
            _ => Err(invalid(
                "E008",
                "`$KEY` is not a position in a stream",
                "write \"first\", \"last\", \"next\", or an offset of 0 or more",
            )),
        }
    }
}
