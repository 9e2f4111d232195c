//! A macro for the methods that all dialing endpoints share.

/// Generates `connect`, `connect_lazy`, `disconnect`, `connection_stats`, `events` and optionally
/// `peer_count` for an endpoint with a private `fn dialer(&self) -> &Dialer`. The caller supplies
/// the docs of `connect` and `disconnect`.
macro_rules! impl_client_methods {
    (
        $(#[$connect:meta])* connect;
        $(#[$disconnect:meta])* disconnect;
        $($peer_count:ident;)?
    ) => {
        $(#[$connect])*
        /// # Cancel safety
        ///
        /// Dropping the future aborts the connection attempt and does not store the address.
        pub async fn connect(&self, url: &str) -> ::weida_core::Result<()> {
            self.dialer().connect(url).await
        }

        /// Like [`connect`](Self::connect), but returns at once and connects in the background, so
        /// the peer need not be running yet. Until then, the endpoint behaves as it does while it
        /// reconnects. [`events`](Self::events) reports the attempts.
        ///
        /// ```
        /// # #[tokio::main(flavor = "current_thread")]
        /// # async fn main() -> weida::Result<()> {
        /// # let runtime = weida::Runtime::new(weida::RuntimeConfig::default())?;
        /// let pusher = runtime.pusher(weida::Trust::by_address());
        /// pusher.connect_lazy("weida+inproc://late/jobs")?;
        /// pusher.send(b"early").await?;
        ///
        /// let listener = runtime.listener();
        /// let puller = listener.puller("/jobs")?;
        /// let _binding = listener.bind_inproc("late")?;
        /// assert_eq!(puller.recv_message(64).await?.payload(), b"early");
        /// # Ok(())
        /// # }
        /// ```
        ///
        /// # Errors
        ///
        /// Fails if `url` is invalid or the runtime has shut down. An error that a retry would
        /// repeat, such as an untrusted key, ends the attempts and fails later operations.
        pub fn connect_lazy(&self, url: &str) -> ::weida_core::Result<()> {
            self.dialer().connect_lazy(url)
        }

        $(#[$disconnect])*
        pub fn disconnect(&self, url: &str) -> bool {
            self.dialer().disconnect(url)
        }

        $(
            /// Returns the number of addresses with an open connection.
            pub fn $peer_count(&self) -> usize {
                self.dialer().peer_count()
            }
        )?

        /// Returns whether a peer is connected, and all connected peers have announced this
        /// runtime's [`private_capability`](crate::RuntimeConfig::private_capability).
        #[doc(hidden)]
        pub fn peers_have_capability(&self) -> bool {
            let live = self.dialer().live();
            let mut connections = live.iter().map(|(connection, _)| connection);
            !live.is_empty() && connections.all(|connection| connection.shares_capability())
        }

        /// Returns whether a connected peer has announced that it is a gateway.
        #[doc(hidden)]
        pub fn has_gateway_peer(&self) -> bool {
            let live = self.dialer().live();
            live.iter().any(|(connection, _)| connection.is_peer_gateway())
        }

        /// Returns statistics for each open connection.
        pub fn connection_stats(&self) -> Vec<$crate::stats::ConnectionStats> {
            self.dialer().stats()
        }

        /// Subscribes to this endpoint's connection events.
        pub fn events(&self) -> $crate::reconnect::PeerEvents {
            self.dialer().events()
        }
    };
}

pub(crate) use impl_client_methods;
