//! The gateway adapters for HTTP: one for listeners and one for servers.

mod broker;
mod listener;
mod probe;

use weida_engine::adapter::AnyAdapter;

pub(crate) use self::broker::HttpBroker;
pub(crate) use self::listener::HttpListener;
#[cfg(test)]
pub(crate) use self::listener::ListenerHandle;

/// Returns the adapters for HTTP listeners and HTTP servers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<HttpListener>(),
        AnyAdapter::new::<HttpBroker>(),
    ]
}
