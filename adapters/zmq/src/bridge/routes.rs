//! Connects a socket to its routes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `forwarder` | the task that runs a socket's source, its sink or both |
//! | `source`, `sink` | one module per socket type |
//! | `duplex` | sockets that carry one-way messages in both directions |

pub(crate) mod duplex;
pub(crate) mod forwarder;
pub(crate) mod sink;
pub(crate) mod source;
