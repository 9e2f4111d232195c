//! Applies the current ACL to what clients have left behind: offline sessions and retained
//! messages. A connected client's driver applies it to the connection.

use std::collections::HashMap;
use std::sync::Arc;

use tracing::info;

use super::context::ServerContext;

/// Returns the listener with this name in `group`. If it no longer exists, returns the group's
/// first listener.
pub(super) fn find_listener<'a>(
    servers: &'a [Arc<ServerContext>],
    group: &str,
    name: &str,
) -> Option<&'a Arc<ServerContext>> {
    let members = servers.iter().filter(|server| *server.group == *group);
    members.min_by_key(|server| *server.name != *name)
}

/// Gives every session the permissions that its last client has under the configuration of
/// `servers`.
pub(crate) fn reauthorize_sessions(servers: &[Arc<ServerContext>]) {
    let Some(first) = servers.first() else {
        return;
    };
    for session in first.sessions.all() {
        session.reauthorize(|login| {
            let listener = &login.session_ref.listener;
            let server = find_listener(servers, &session.key().listener, listener);
            let access = server.and_then(|server| server.permissions_of(login).ok());
            access.unwrap_or_default()
        });
    }
}

/// Withholds the retained messages whose publishers were removed or may no longer retain them, and
/// releases all others.
pub(crate) fn reauthorize_retained(servers: &[Arc<ServerContext>]) {
    let groups = servers.iter().map(|server| (&server.group, &server.router));
    for (group, router) in HashMap::<_, _>::from_iter(groups) {
        // Neighbouring topics often have the same publisher.
        let mut last = None;
        let messages = router.retained().withhold(|publisher, topic| {
            let session_ref = &publisher.session_ref;
            let server = find_listener(servers, group, &session_ref.listener);
            let Some(server) = server.filter(|server| server.mqtt().check_retain_source) else {
                return false;
            };
            last.take_if(|(last, _)| !Arc::ptr_eq(last, session_ref));
            let (_, access) = last.get_or_insert_with(|| {
                let access = if server.knows(&server.group_auth, &publisher.identity) {
                    server.permissions_of(publisher).ok()
                } else {
                    None
                };
                (Arc::clone(session_ref), access.unwrap_or_default())
            });
            let may_publish = access.may_publish(topic) && access.may_retain(topic);
            !may_publish && !access.may_set_will(topic, true)
        });
        if messages > 0 {
            info!(%group, messages, "withholding retained messages of unauthorized publishers");
        }
    }
}
