//! The JetStream API, used through ordinary requests.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `api` | API requests and their errors |
//! | `consumer` | finds, creates and validates a durable consumer |
//! | `stored` | reads individual messages, such as the value of a key |

mod api;
mod consumer;
mod stored;

pub(crate) use api::{ApiError, JetStreamApi, parse_pub_ack, parse_response};
pub(crate) use consumer::{
    BoundConsumer, ConsumerSpec, bind_consumer, consumer_state, create_watch_consumer,
    watch_consumer,
};
pub(crate) use stored::{StoredMessage, get_message, last_message, next_message};
