//! Fuzzes the MQTT 5.0 decoder in the server and client roles.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_mqtt::codec::fuzzing::mqtt_decode_v5(data));
