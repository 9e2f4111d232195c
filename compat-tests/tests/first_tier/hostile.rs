//! Tests of malformed and hostile input, sent to a live runtime by a raw quinn peer.
//!
//! The expected behaviour is specified in `docs/internals/wire-protocol.md#malformed-input`.
//! Datagram flows and path reports are disabled unless a test enables them.
//!
//! Most tests run four times: with this workspace's runtime as server and as client, and likewise
//! with alpha.11, which confirms that both behave the same. In identifiers, "ours" is this
//! workspace's runtime and "published" is alpha.11 from crates.io.

mod admission;
mod bounds;
mod cursors;
mod fixture;
mod floods;
mod frames;
mod headers;
mod heads;
mod hello;
mod identity;
mod implementation;
mod memory;
mod ordering;
mod raw;
mod relay;
mod replies;
mod restart;
mod segments;
mod subscribe;
mod vectors;

/// Runs each listed function against both runtimes in both roles.
macro_rules! test_both_runtimes_and_roles {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn server() {
                super::$name(crate::hostile::OUR_SERVER).await;
            }

            #[tokio::test]
            async fn client() {
                super::$name(crate::hostile::OUR_CLIENT).await;
            }

            #[tokio::test]
            async fn published_server() {
                super::$name(crate::hostile::PUBLISHED_SERVER).await;
            }

            #[tokio::test]
            async fn published_client() {
                super::$name(crate::hostile::PUBLISHED_CLIENT).await;
            }
        }
    )*};
}

/// Runs each listed function against this workspace's runtime in both roles.
macro_rules! test_our_runtime {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn server() {
                super::$name(crate::hostile::OUR_SERVER).await;
            }

            #[tokio::test]
            async fn client() {
                super::$name(crate::hostile::OUR_CLIENT).await;
            }
        }
    )*};
}

/// Runs each listed function against both runtimes; the function selects the role.
macro_rules! test_both_runtimes {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn ours() {
                super::$name(crate::hostile::implementation::Implementation::Ours).await;
            }

            #[tokio::test]
            async fn published() {
                super::$name(crate::hostile::implementation::Implementation::Published).await;
            }
        }
    )*};
}

use {test_both_runtimes, test_both_runtimes_and_roles, test_our_runtime};

use fixture::Case;
use fixture::Role::{Client, Server};
use implementation::Implementation::{Ours, Published};

const OUR_SERVER: Case = Case {
    implementation: Ours,
    role: Server,
};
const OUR_CLIENT: Case = Case {
    implementation: Ours,
    role: Client,
};
const PUBLISHED_SERVER: Case = Case {
    implementation: Published,
    role: Server,
};
const PUBLISHED_CLIENT: Case = Case {
    implementation: Published,
    role: Client,
};
