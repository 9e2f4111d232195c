//! The gateway adapters for HTTP: one for listeners and one for servers.

mod broker;
mod listener;

use weida_engine::adapter::AnyAdapter;

pub use self::broker::HttpBroker;
pub use self::listener::{HttpListener, ListenerHandle};

/// Returns the adapters for HTTP listeners and HTTP servers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<HttpListener>(),
        AnyAdapter::new::<HttpBroker>(),
    ]
}
