//! The MQTT broker behind the gateway's listeners.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `io` | The read and write buffers of a connection |
//! | `auth`, `acl` | Authentication and authorization |
//! | `session` | Sessions, queues, wills and takeover |
//! | `router` | Subscription matching, shared subscriptions and retained messages |
//! | `settlement`, `waiting_sinks` | The outcomes of routed messages, and the routes that wait |
//! | `verdict` | The result of a client's publish |
//! | `replies` | Routed requests that wait for a client's reply |
//! | [`store`] | Persistence of sessions and retained messages |
//! | `quota` | A limit that all listeners share |
//! | `sys` | The `$SYS` topics |

pub(crate) mod acl;
pub(crate) mod auth;
pub(crate) mod io;
pub(crate) mod quota;
pub(crate) mod replies;
pub(crate) mod router;
pub(crate) mod session;
pub(crate) mod settlement;
pub mod store;
pub(crate) mod sys;
pub(crate) mod verdict;
pub(crate) mod waiting_sinks;

use std::sync::Arc;

use self::replies::GroupRequests;
use self::router::Router;
use self::session::Journal;
use crate::metrics::ListenerMetrics;

/// The parts of a listener group that are needed to deliver messages to its sessions.
#[derive(Debug, Clone)]
pub(crate) struct GroupHandle {
    pub(crate) router: Arc<Router>,
    pub(crate) replies: Arc<GroupRequests>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) metrics: Arc<ListenerMetrics>,
}
