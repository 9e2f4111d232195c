//! Subscriptions at a raw acceptor's path, for building message queues.

use std::sync::Arc;

use weida_core::{PeerIdentity, Result};

use crate::connection::{Connection, ConnectionId, start_stream};
use crate::cursor::RequestedReport;
use crate::extension_keys::SUBSCRIPTION_TAG;
use crate::transfer::{OutgoingTransfer, TransferMeta};

/// Identifies a consumer by its [`ConnectionId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub(crate) ConnectionId);

impl From<ConnectionId> for ConsumerId {
    fn from(id: ConnectionId) -> Self {
        Self(id)
    }
}

/// One subscription at an acceptor's path, with a handle for delivering messages to it.
#[derive(Clone, Debug)]
pub struct Consumer {
    connection: Connection,
    path: Arc<str>,
    filter: Arc<str>,
    tag: Option<u64>,
}

impl Consumer {
    pub(crate) fn new(connection: Connection, path: &str, filter: &str, tag: Option<u64>) -> Self {
        Self {
            connection,
            path: path.into(),
            filter: filter.into(),
            tag,
        }
    }

    /// Returns the ID of the subscribing connection.
    pub fn id(&self) -> ConsumerId {
        self.connection.id().into()
    }

    /// Returns the authenticated peer, or `None` if it is anonymous.
    pub fn peer(&self) -> Option<PeerIdentity> {
        self.connection.peer()
    }

    /// Returns whether the consumer announced this runtime's
    /// [`private_capability`](crate::RuntimeConfig::private_capability).
    #[doc(hidden)]
    pub fn has_capability(&self) -> bool {
        self.connection.shares_capability()
    }

    /// Returns whether the subscribing connection is closed.
    pub fn is_connection_lost(&self) -> bool {
        self.connection.link().is_closed()
    }

    /// Returns the subscription's filter.
    pub fn filter(&self) -> &str {
        &self.filter
    }

    /// Returns the subscription's path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Opens a one-way transfer to this consumer, on the connection that subscribed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`](crate::Error::LimitExceeded) if the metadata exceeds a size
    /// limit, or the connection error.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Peer::open`](crate::Peer::open).
    pub async fn open(&self, mut meta: TransferMeta) -> Result<OutgoingTransfer> {
        if let Some(tag) = self.tag {
            // This fails only if the caller has set the key itself.
            let _: Result<(), _> = meta.extensions.insert(SUBSCRIPTION_TAG, &tag.into());
        }
        let report = RequestedReport::tracked(&self.connection, &meta.report)?;
        let head = meta.frame(&self.path, &report)?;
        let started = start_stream(&self.connection, &self.path, head, None).await;
        let stream = started.map_err(|error| error.into_error(&self.connection))?;
        Ok(OutgoingTransfer::new(
            stream,
            self.connection.clone(),
            meta.trace,
            report,
        ))
    }

    /// Sends `body` to this consumer as one transfer.
    ///
    /// # Errors
    ///
    /// Same as [`Consumer::open`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before the stream is opened, nothing is sent. After that, dropping
    /// it resets the transfer, which the consumer may have partly read.
    pub async fn deliver(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        let mut transfer = self.open(meta).await?;
        transfer.write_all(body.as_ref()).await?;
        drop(transfer.finish()?);
        Ok(())
    }

    /// Closes this consumer's entire connection. `code` should be one of [`codes`](crate::codes).
    pub fn close(&self, code: u64, reason: &str) {
        self.connection.close(code, reason);
    }
}

/// Message credit that a consumer granted for one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreditGrant {
    /// The consumer that granted the credit.
    pub id: ConsumerId,
    /// The filter to which the credit applies.
    pub filter: String,
    /// The cumulative number of messages that the consumer accepts. The highest grant applies.
    pub limit: u64,
    /// The consumer's [instance name](crate::ConsumerOptions::instance). It is not authenticated,
    /// so it has a meaning only together with the peer's key.
    pub instance: Option<String>,
    /// Whether the consumer was replaced by another one, and must not replace that in turn.
    pub is_standby: bool,
}

impl CreditGrant {
    /// Maximum length of [`instance`](Self::instance), in bytes.
    pub const MAX_INSTANCE_BYTES: usize = 128;
}
