//! The cryptography that the Cargo features select. Both libraries have the same interface.

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("enable the feature `aws-lc-rs` or `ring` of the crate `weida`");

#[cfg(feature = "aws-lc-rs")]
pub(crate) use {aws_lc_rs as primitives, rustls::crypto::aws_lc_rs as provider};
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
pub(crate) use {ring as primitives, rustls::crypto::ring as provider};
