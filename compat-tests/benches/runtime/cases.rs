//! The cases of the runtime benchmark, compiled once for this runtime and once for the released
//! crate. `imp` is the runtime under test. Client and server run in this process.

use super::imp;

#[path = "cases/connections.rs"]
mod connections;
#[path = "cases/one_way.rs"]
mod one_way;
#[path = "cases/pair.rs"]
mod pair;
#[path = "cases/publish.rs"]
mod publish;
#[path = "cases/request.rs"]
mod request;

pub(crate) use connections::{connect, idle};
pub(crate) use one_way::{push, stream};
pub(crate) use publish::fan_out;
pub(crate) use request::request_reply;

/// Maximum body size that a receiver reads.
const MAX_BODY_BYTES: usize = 1 << 20;
