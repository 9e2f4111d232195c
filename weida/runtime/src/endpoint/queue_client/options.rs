//! The options of a queue consumer.

/// The settings of a [`QueueConsumer`](super::QueueConsumer).
///
/// ```
/// let options = weida::ConsumerOptions::default().with_prefetch(1).with_durable_name("billing");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerOptions {
    /// Maximum number of messages that the consumer holds unacknowledged. Defaults to 64. A lower
    /// value spreads slow work more evenly among consumers, and 0 counts as 1. Above
    /// [`MAX_PREFETCH`](Self::MAX_PREFETCH), connecting fails.
    pub prefetch: u32,
    /// The topic filter; see [`Subscriber::subscribe`](crate::Subscriber::subscribe). Defaults to
    /// the empty filter, which matches all messages.
    pub filter: String,
    /// The name of a durable subscription. If set, the dialed path is where a gateway registers
    /// such subscriptions. The consumer then gets its own copy of each matching message, including
    /// those sent while it is disconnected. This requires a client identity, because the
    /// subscription belongs to its key.
    pub durable_name: Option<String>,
    /// The name of this worker among those that consume a queue with the same key, at most 128
    /// bytes. When it connects, the queue closes an earlier connection with that key and name, and
    /// redelivers its messages at once instead of after the idle timeout.
    ///
    /// On Linux, the default is the lowest slot that no running worker on this machine holds. A
    /// restarted worker gets its old name only if no lower slot is free. Set a name if the number
    /// of workers varies, or if one can restart elsewhere, such as in a new container. Of two
    /// running workers with one name, only the later one gets messages.
    pub instance: Option<String>,
    /// Maximum payload size for [`QueueConsumer::recv`](super::QueueConsumer::recv), in bytes.
    /// Defaults to 64 MiB.
    pub max_message_bytes: usize,
}

impl ConsumerOptions {
    /// Maximum number of unacknowledged messages that a queue gives one consumer.
    pub const MAX_PREFETCH: u32 = 1024;

    /// Sets [`prefetch`](Self::prefetch).
    #[must_use]
    pub fn with_prefetch(mut self, prefetch: u32) -> Self {
        self.prefetch = prefetch;
        self
    }

    /// Sets [`filter`](Self::filter).
    #[must_use]
    pub fn with_filter(mut self, filter: impl Into<String>) -> Self {
        self.filter = filter.into();
        self
    }

    /// Sets [`durable_name`](Self::durable_name).
    #[must_use]
    pub fn with_durable_name(mut self, durable_name: impl Into<String>) -> Self {
        self.durable_name = Some(durable_name.into());
        self
    }

    /// Sets [`instance`](Self::instance).
    #[must_use]
    pub fn with_instance(mut self, instance: impl Into<String>) -> Self {
        self.instance = Some(instance.into());
        self
    }

    /// Sets [`max_message_bytes`](Self::max_message_bytes).
    #[must_use]
    pub fn with_max_message_bytes(mut self, max_message_bytes: usize) -> Self {
        self.max_message_bytes = max_message_bytes;
        self
    }
}

impl Default for ConsumerOptions {
    fn default() -> Self {
        Self {
            prefetch: 64,
            filter: String::new(),
            durable_name: None,
            instance: None,
            max_message_bytes: 64 << 20,
        }
    }
}
