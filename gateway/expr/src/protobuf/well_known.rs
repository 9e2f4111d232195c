//! The message types of `google.protobuf` that CEL treats as plain values.

use prost_reflect::MessageDescriptor;

/// The numbers of the fields of `google.protobuf.Value`.
pub(super) const NULL: u32 = 1;
pub(super) const NUMBER: u32 = 2;
pub(super) const STRING: u32 = 3;
pub(super) const BOOL: u32 = 4;
pub(super) const STRUCT: u32 = 5;
pub(super) const LIST: u32 = 6;

/// The number of the only field of a [`WellKnown::Wrapper`].
pub(super) const CONTENT: u32 = 1;

/// A message type that stands for a plain value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WellKnown {
    Timestamp,
    /// A type that stands for its only field. That includes `Struct` and `ListValue`.
    Wrapper,
    /// Any JSON value.
    Value,
}

impl WellKnown {
    pub(super) fn of(message: &MessageDescriptor) -> Option<Self> {
        Some(
            match message.full_name().strip_prefix("google.protobuf.")? {
                "Timestamp" => Self::Timestamp,
                "Value" => Self::Value,
                "Struct" | "ListValue" | "BoolValue" | "BytesValue" | "DoubleValue"
                | "FloatValue" | "Int32Value" | "Int64Value" | "StringValue" | "UInt32Value"
                | "UInt64Value" => Self::Wrapper,
                _ => return None,
            },
        )
    }
}
