//! Repeats a route's declarations while it runs.
//!
//! The broker does not report a binding that disappears with its exchange, and returns no message
//! that still reaches some other queue. Repeating the declarations is the only way to notice.

use std::convert::Infallible;
use std::time::Duration;

use tracing::warn;
use weida_engine::RouteId;

use super::Topology;
use crate::amqp091::{ClientError, Connection};

const INTERVAL: Duration = Duration::from_secs(3);

impl Topology {
    /// Returns whether the route has to repeat its declarations. A queue that is only declared if
    /// it is missing needs no repetition: its loss cancels the consumer, or returns a message.
    pub(crate) fn needs_watching(&self) -> bool {
        match self {
            Self::Off | Self::Passive => false,
            Self::Declare(_) => true,
            Self::IfMissing(declared) => !declared.bindings.is_empty(),
        }
    }

    /// Refers to a queue that the broker has named by that name, so that it is not declared again.
    pub(crate) fn with_generated_name(mut self, name: &str) -> Self {
        if let Self::Declare(declared) = &mut self {
            declared.queues.retain(|queue| !queue.name.is_empty());
            let unnamed = declared
                .bindings
                .iter_mut()
                .filter(|binding| binding.queue.is_empty());
            unnamed.for_each(|binding| binding.queue = name.into());
        }
        self
    }

    /// Declares everything again at an interval. Failures are logged, and do not stop the route.
    ///
    /// The requests end with the connection. They have no timeout, because each abandoned request
    /// would occupy a channel for as long as the broker blocks the connection.
    pub(crate) async fn watch(&self, connection: &Connection, route: &RouteId) -> Infallible {
        let mut previous = Ok(());
        loop {
            tokio::time::sleep(INTERVAL).await;
            let result = Box::pin(self.declare_again(connection)).await;
            if let Err(error @ ClientError::Exception { .. }) = &result
                && result != previous
            {
                warn!(%route, %error, "cannot declare a queue, exchange or binding again");
            }
            previous = result;
        }
    }

    async fn declare_again(&self, connection: &Connection) -> Result<(), ClientError> {
        self.if_missing().declare_missing(connection).await?;
        if let Self::Declare(declared) = self {
            declared.declare_on_new_channel(connection).await?;
        }
        Ok(())
    }
}
