//! Checks that decoded MQTT packets survive encoding and decoding again.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_mqtt::codec::fuzzing::mqtt_roundtrip(data));
