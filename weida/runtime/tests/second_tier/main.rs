//! Tests of the runtime and of the `weida` command that need a quiet machine.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;

#[path = "../integration"]
#[expect(unused, reason = "the first tier uses the other fixtures")]
mod fixtures {
    pub(crate) mod common;
    pub(crate) mod cli {
        pub(crate) mod process;
    }
    pub(crate) mod transports {
        pub(crate) mod fixture;
        pub(crate) mod raw;
        pub(crate) mod unix {
            pub(crate) mod server;
        }
    }
    pub(crate) mod quic {
        pub(crate) mod pubsub {
            pub(crate) mod fixture;
        }
    }
}

use fixtures::{cli, common, quic, transports};
