//! The source `$sites`: one retained message per site, whose topic is the site's name.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;
use tokio::time::Instant;
use weida_engine::{Envelope, Resent, SourceHandle, Topic, WEIDA};

use crate::sites::Sites;

/// Sends the state of every site, and then each change. Never returns.
///
/// While the route is full, only the latest state of a site waits.
pub(super) async fn run(sites: Arc<Sites>, mut source: SourceHandle) {
    let mut changes = sites.changes();
    let mut resync = source.resync_requests();
    let mut sent = BTreeMap::<String, (weida::Fingerprint, bool)>::new();
    let mut is_resync = false;
    let mut acks = Vec::new();
    loop {
        let mut current = sites.presence();
        // A site that was removed, renamed or given another key must not stay online.
        for (name, (key, is_online)) in &sent {
            if *is_online {
                current.entry(name.clone()).or_insert((*key, false));
            }
        }
        for (name, state) in &current {
            let (key, is_online) = state;
            let is_unchanged = sent.get(name) == Some(state);
            if is_unchanged && !is_resync {
                continue;
            }
            let payload = json!({ "site": name, "key": key.to_string(), "online": is_online });
            let mut event = Envelope::new(
                Topic::new(&WEIDA, name.as_str()),
                payload.to_string().into(),
                Instant::now(),
            );
            event.content_type = Some("application/json".into());
            let _: Result<(), _> = event.headers.push("mqtt.retain", "1");
            if is_unchanged {
                Resent::Value.mark(&mut event);
            }
            source.push(None, event);
        }
        sent = current;
        while source.backlog() > 0 {
            source.acks(&mut acks).await;
        }
        is_resync = tokio::select! {
            _ = changes.changed() => false,
            () = resync.next() => true,
        };
    }
}
