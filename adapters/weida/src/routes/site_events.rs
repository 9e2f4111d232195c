//! The source `$sites`: one retained message for each site and each hub.
//!
//! The topic of a site is its name. That of a hub has two levels, which no name has.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;
use tokio::time::Instant;
use weida_engine::{Envelope, Resent, SourceHandle, Topic, WEIDA};

use crate::sites::{Presence, Sites};

/// Sends the state of every site and hub, and then each change. Never returns.
///
/// While the route is full, only the latest state of each waits.
pub(super) async fn run(sites: Arc<Sites>, mut source: SourceHandle) {
    let mut changes = sites.changes();
    let mut resync = source.resync_requests();
    let mut sent_sites = BTreeMap::<String, Presence>::new();
    let mut sent_hubs = BTreeMap::<String, bool>::new();
    let mut is_resync = false;
    let mut acks = Vec::new();
    loop {
        let mut current = sites.presence();
        // A site that was removed, renamed or given another key must not stay online.
        for (name, sent) in sent_sites.iter().filter(|(_, sent)| sent.is_online) {
            let entry = current.entry(name.clone());
            entry.or_insert_with(|| Presence::gone(sent.key));
        }
        push_changes(&mut source, &sent_sites, &current, is_resync, site_event);
        sent_sites = current;

        let hubs = sites.hubs();
        // No route names this address any more, or the peer there is not a gateway after all.
        for address in sent_hubs.keys().filter(|sent| !hubs.contains_key(*sent)) {
            source.push(None, event(&hub_topic(address), String::new()));
        }
        push_changes(&mut source, &sent_hubs, &hubs, is_resync, |hub, online| {
            let payload = json!({ "hub": hub, "online": online });
            event(&hub_topic(hub), payload.to_string())
        });
        sent_hubs = hubs;

        while source.backlog() > 0 {
            source.acks(&mut acks).await;
        }
        is_resync = tokio::select! {
            _ = changes.changed() => false,
            () = resync.next() => true,
        };
    }
}

fn push_changes<T: PartialEq>(
    source: &mut SourceHandle,
    sent: &BTreeMap<String, T>,
    current: &BTreeMap<String, T>,
    is_resync: bool,
    to_event: fn(&str, &T) -> Envelope,
) {
    for (name, state) in current {
        if sent.get(name) != Some(state) {
            source.push(None, to_event(name, state));
        } else if is_resync {
            let mut event = to_event(name, state);
            Resent::Value.mark(&mut event);
            source.push(None, event);
        }
    }
}

fn site_event(name: &str, site: &Presence) -> Envelope {
    let key = site.key.to_string();
    let mut payload = json!({ "site": name, "key": key, "online": site.is_online });
    if let Some(health) = site.health.as_deref() {
        payload["health"] = json!(health);
    }
    event(name, payload.to_string())
}

fn hub_topic(address: &str) -> String {
    let mut topic = "hub.".to_owned();
    WEIDA.encode(address, &mut topic);
    topic
}

fn event(topic: &str, payload: String) -> Envelope {
    let mut event = Envelope::new(Topic::new(&WEIDA, topic), payload.into(), Instant::now());
    event.content_type = Some("application/json".into());
    let _: Result<(), _> = event.headers.push("mqtt.retain", "1");
    event
}
