//! Connections to NATS servers, one per route.
//!
//! Core subscriptions, requests and all publishing use a `Connection`, which its route polls
//! directly, without a task or channel per connection. Consumers and bucket watches use async-nats
//! (`LibraryConnection`).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `broker`, `login` | the servers of a broker, and the credentials for them |
//! | `connector` | runs one route's connections in the shared reconnect loop |
//! | `handler` | the interface between a connection and its route |
//! | `connection` | a direct connection and its handshake |
//! | `library` | a connection through async-nats |
//! | `notice` | parses the errors that a server reports |
//! | `reason` | the reasons for a disconnect |
//! | `jetstream` | streams, consumers and stored messages |

mod broker;
mod connection;
mod connector;
mod handler;
mod jetstream;
mod library;
mod login;
mod notice;
pub(crate) mod reason;
pub(crate) mod server_details;

pub(crate) use self::server_details::ServerDetails;
pub(crate) use broker::Broker;
pub(crate) use connection::{Connection, Event};
pub(crate) use connector::{RouteConnector, RouteHandler};
pub(crate) use handler::{ConnectionContext, ConnectionHandler, subscribe_denied};
pub(crate) use jetstream::{
    ApiError, BoundConsumer, ConsumerSpec, JetStreamApi, MirrorOrigin, PubAck, ResumePoint,
    Resumption, StoredMessage, bind_consumer, consumer_state, create_watch_consumer,
    fingerprint_in_stream, get_message, is_at_stream_limit, last_message, next_message,
    parse_pub_ack, parse_response, stated_limit, stored_key_prefix, unusable_setting,
    watch_consumer,
};
pub(crate) use library::{
    ClientHandle, ConnectionEvent, IncomingMessage, LibraryConnection, OutgoingMessage, Received,
    RequestError, SubscriptionReader,
};
pub(crate) use notice::ServerNotice;
