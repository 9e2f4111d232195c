//! Passes client connects and disconnects to the routes of their listener.
//!
//! An event has the topic `$SYS/gateway/clients/CLIENT_ID/EVENT`. No client may publish below
//! `$SYS/gateway/`, so none can forge an event. Events go only to routes, so a client receives one
//! only where the operator routes it and an ACL rule allows it.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::SystemTime;

use bytes::Bytes;
use serde_json::json;
use tokio::time::Instant;
use weida_engine::{Envelope, Principal, SourceHandle, SourceMode, Topic};

use super::RouteSource;
use crate::broker::session::ConnectionHandle;
use crate::codec::TopicName;
use crate::metrics::CloseCause;
use crate::routes::topic::MQTT;

const PREFIX: &str = "$SYS/gateway/clients/";

/// A change of a client's connection that routes can receive.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClientEvent {
    Connected,
    Disconnected(CloseCause),
}

/// Returns whether `source` may receive events. A leading wildcard does not match `$SYS`.
pub(crate) fn may_receive(source: &RouteSource) -> bool {
    let mut filters = source.config.filters.iter();
    !source.config.route.is_request && filters.any(|filter| filter.as_str().starts_with("$SYS/"))
}

/// Offers an event to the matching `routes`. A client never waits for its event, so a route that is
/// full or paused counts it as dropped, once the returned handle of that route is dropped.
pub(crate) fn publish(
    routes: &[Arc<RouteSource>],
    client: &ConnectionHandle,
    event: ClientEvent,
) -> Vec<SourceHandle> {
    let mut waiting = Vec::new();
    if routes.is_empty() {
        return waiting;
    }
    let (name, reason) = match event {
        ClientEvent::Connected => ("connected", None),
        ClientEvent::Disconnected(cause) => ("disconnected", Some(cause.as_str())),
    };
    let session = client.session_ref();
    let client_id = &*client.session().key().client_id;
    let mut level = String::new();
    MQTT.encode(client_id, &mut level);
    // This fails only for a client ID of nearly 64 KiB.
    let Ok(topic) = TopicName::parse(&format!("{PREFIX}{level}/{name}")) else {
        return waiting;
    };
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut payload = json!({
        "event": name,
        "client_id": client_id,
        "principal": session.principal.as_ref().map(Principal::as_str),
        "listener": &*session.listener,
        "address": session.address,
        "timestamp_ms": u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
    });
    if let Some(reason) = reason {
        payload["reason"] = reason.into();
    }
    let name = Topic::new(&MQTT, topic.as_str());
    let payload = payload.to_string();
    let mut envelope = Envelope::new(name, payload.into(), Instant::now());
    envelope.content_type = Some("application/json".into());
    envelope.session = Some(Arc::clone(session));
    // The two events of a client have different topics, but must keep their order.
    envelope.ordering_key = Some(Bytes::from(level));
    for source in routes {
        if source
            .config
            .filters
            .iter()
            .any(|filter| filter.matches(&topic))
        {
            let mut handle = source.handle.fork();
            let mut envelope = envelope.clone();
            if source.config.qos_cap == 0 {
                envelope.source_mode = SourceMode::Unacknowledged;
            }
            handle.push(None, envelope);
            let mut cx = Context::from_waker(Waker::noop());
            while handle.poll_acks(&mut cx, &mut Vec::new()).is_ready() {}
            if handle.backlog() > 0 {
                waiting.push(handle);
            }
        }
    }
    waiting
}
