//! Tests of publish/subscribe between two runtimes, and between a runtime and a raw peer.

mod admission;
mod drops;
mod filters;
pub(crate) mod fixture;
mod lifecycle;
pub(crate) mod raw;
mod streamed;
mod subscribe;
