//! Macros that generate the methods common to the blocking endpoints.

/// Generates `new` and `with_wait` for a struct with the fields `inner` and `wait`.
macro_rules! endpoint {
    ($inner:ty) => {
        pub(super) fn new(inner: $inner, wait: &$crate::blocking::wait::BlockingExecutor) -> Self {
            Self {
                inner: ::std::sync::Arc::new(inner),
                wait: wait.clone(),
            }
        }

        /// Sets the timeout of this handle's blocking calls.
        #[must_use]
        pub fn with_wait(self, limit: ::std::time::Duration) -> Self {
            Self {
                inner: self.inner,
                wait: self.wait.with_limit(limit),
            }
        }
    };
}

/// Generates the connection methods of a client endpoint.
macro_rules! impl_client_methods {
    (
        $(#[$connect:meta])* connect;
        $(#[$disconnect:meta])* disconnect;
    ) => {
        $(#[$connect])*
        pub fn connect(&self, url: &str) -> ::weida_core::Result<()> {
            self.wait.run(self.inner.connect(url))
        }

        /// Connects in the background, so the peer need not be running yet.
        ///
        /// # Errors
        ///
        /// See [`weida::Pusher::connect_lazy`](crate::Pusher::connect_lazy).
        pub fn connect_lazy(&self, url: &str) -> ::weida_core::Result<()> {
            self.inner.connect_lazy(url)
        }

        $(#[$disconnect])*
        pub fn disconnect(&self, url: &str) -> bool {
            self.inner.disconnect(url)
        }

        /// Returns the number of connected peers.
        pub fn peer_count(&self) -> usize {
            self.inner.peer_count()
        }

        /// Returns statistics for each open connection.
        pub fn connection_stats(&self) -> Vec<$crate::stats::ConnectionStats> {
            self.inner.connection_stats()
        }

        /// Subscribes to this endpoint's future connection events.
        pub fn events(&self) -> $crate::blocking::PeerEvents {
            $crate::blocking::PeerEvents::new(self.inner.events(), &self.wait)
        }
    };
}

pub(super) use {endpoint, impl_client_methods};
