//! Compiles and evaluates arbitrary text as an expression.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_expr::fuzzing::expression(data));
