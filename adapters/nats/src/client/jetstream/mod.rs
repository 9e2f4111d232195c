//! Streams and their consumers, asked over ordinary requests.
//!
//! | File | Job |
//! | --- | --- |
//! | `api` | a request to JetStream, and the error it answers with |
//! | `consumer` | a durable consumer: found or made, and compared with what was asked for |
//! | `default_consumer` | finds the consumer of a route that does not name one |
//! | `values` | the last message of a subject, which is the value of a key |

mod api;
mod consumer;
mod default_consumer;
mod values;

pub(crate) use api::{Api, ApiError, api_prefix, code, read_ack, read_answer};
pub(crate) use consumer::{Bound, StreamOrigin, bind, consumer_state, watch};
pub(crate) use values::{Value, last_value, message, message_from};
