//! The clients of a message queue, which a gateway or a broker serves at a path. See
//! `docs/internals/wire-protocol.md#queues`.
//!
//! ```text
//! producer ──exchange──▶ queue ◀──SUBSCRIBE, CREDIT── consumer
//!          ◀──`Stored`──       ──one-way transfer───▶
//!                              ◀──`Processed` report──
//! ```

mod consumer;
mod instance;
mod options;
mod producer;
mod session;

pub use self::options::ConsumerOptions;
pub use consumer::QueueConsumer;
pub use producer::QueueProducer;

/// The content type of a request that registers a durable subscription. The request's payload is
/// the subscription's name, and its topic is the filter. The reply's payload is the queue's path.
pub const SUBSCRIPTION_CONTENT_TYPE: &str = "application/vnd.weida.subscription";

/// The content type of a request that deletes a durable subscription. The request's payload is the
/// subscription's name, and the reply is empty.
pub const DELETE_SUBSCRIPTION_CONTENT_TYPE: &str = "application/vnd.weida.subscription-delete";
