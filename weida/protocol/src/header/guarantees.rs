//! Encoding of guarantee sets in HELLO: a map of the dimensions that differ from the core set.

use weida_core::{
    Acknowledgement, Backpressure, Deduplication, DeliveryLevel, Durability, GuaranteeSet,
    OrderingMode, ProducerNaming,
};

use super::EncodeBuf;
use crate::{
    cbor::{Reader, Writer},
    error::DecodeError,
};

/// Reads the set that is the value of `hello_key`. Unknown dimensions are skipped.
pub(super) fn read(reader: &mut Reader<'_>, hello_key: u64) -> Result<GuaranteeSet, DecodeError> {
    let mut keys = reader.value_map(hello_key)?;
    let mut set = GuaranteeSet::CORE;
    while let Some(key) = reader.key(&mut keys)? {
        if key > 9 {
            reader.skip(key)?;
            continue;
        }
        let value = reader.uint(key)?;
        match key {
            0 => {
                set.delivery =
                    require_known_level(DeliveryLevel::from_wire(value), "delivery", value)?
            }
            1 => {
                set.acknowledgement = require_known_level(
                    Acknowledgement::from_wire(value),
                    "acknowledgement",
                    value,
                )?;
            }
            2 => {
                set.durability = Some(require_known_level(
                    Durability::from_wire(value),
                    "durability",
                    value,
                )?)
            }
            3 => set.replicas = Some(value),
            4 => {
                set.ordering =
                    require_known_level(OrderingMode::from_wire(value), "ordering", value)?
            }
            5 => {
                set.deduplication =
                    require_known_level(Deduplication::from_wire(value), "deduplication", value)?;
            }
            6 => set.dedup_window_ms = Some(value),
            7 => {
                set.backpressure =
                    require_known_level(Backpressure::from_wire(value), "backpressure", value)?
            }
            8 => {
                set.producer_naming = require_known_level(
                    ProducerNaming::from_wire(value),
                    "producer_naming",
                    value,
                )?;
            }
            _ => {
                set.control_isolated =
                    require_known_level(decode_bool(value), "control_isolated", value)?
            }
        }
    }
    set.check_wire().map_err(DecodeError::InvalidGuarantees)?;
    Ok(set)
}

/// Appends the dimensions of `set` that differ from the core set.
pub(super) fn write<B: EncodeBuf>(set: &GuaranteeSet, map: &mut Writer<'_, B>) {
    let core = GuaranteeSet::CORE;
    let differs = |value: u64, core: u64| (value != core).then_some(value);
    let dimensions = [
        differs(set.delivery.to_wire(), core.delivery.to_wire()),
        differs(
            set.acknowledgement.to_wire(),
            core.acknowledgement.to_wire(),
        ),
        set.durability.map(Durability::to_wire),
        set.replicas,
        differs(set.ordering.to_wire(), core.ordering.to_wire()),
        differs(set.deduplication.to_wire(), core.deduplication.to_wire()),
        set.dedup_window_ms,
        differs(set.backpressure.to_wire(), core.backpressure.to_wire()),
        differs(
            set.producer_naming.to_wire(),
            core.producer_naming.to_wire(),
        ),
        set.control_isolated.then_some(1),
    ];
    map.map(dimensions.iter().flatten().count());
    for (key, value) in (0..).zip(dimensions) {
        if let Some(value) = value {
            map.uint_key(key, value);
        }
    }
}

fn require_known_level<T>(
    found: Option<T>,
    dimension: &'static str,
    value: u64,
) -> Result<T, DecodeError> {
    found.ok_or(DecodeError::UnknownLevel { dimension, value })
}

const fn decode_bool(value: u64) -> Option<bool> {
    match value {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}
