//! Tests that need a quiet machine.
#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[path = "../integration/reload.rs"]
mod reload;

#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../integration/nodes"]
mod nodes {
    pub(crate) mod broker;
    pub(crate) mod harness;
}

#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../integration/scripted"]
mod scripted {
    pub(crate) mod broker;
    pub(crate) mod harness;
}
