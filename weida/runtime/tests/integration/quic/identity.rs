//! Tests of peer identity as seen by an application. Certificate verification is tested in
//! `src/tls.rs`.

mod incoming;
mod provider;
mod radio;
mod tls_config;
mod types;
