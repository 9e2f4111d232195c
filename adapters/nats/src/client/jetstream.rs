//! The JetStream API, used through ordinary requests.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `api` | API requests and their errors |
//! | `bucket` | the subjects of a bucket's keys |
//! | `consumer` | finds, creates and validates a durable consumer |
//! | `limits` | keeps requests within the server's limits |
//! | `resume` | decides where a consumer starts that replaces a lost one |
//! | `stored` | reads individual messages, such as the value of a key |

mod api;
mod bucket;
mod consumer;
mod limits;
mod resume;
mod stored;

pub(crate) use api::{ApiError, JetStreamApi, PubAck, parse_pub_ack, parse_response};
pub(crate) use bucket::{MirrorOrigin, stored_key_prefix};
pub(crate) use consumer::{
    BoundConsumer, ConsumerSpec, bind_consumer, consumer_state, create_watch_consumer,
    unusable_setting, watch_consumer,
};
pub(crate) use limits::{is_at_stream_limit, stated_limit};
pub(crate) use resume::{ResumePoint, Resumption, fingerprint_in_stream};
pub(crate) use stored::{StoredMessage, get_message, last_message, next_message};
