//! The gateway's handle to a running listener.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::Component;
use weida_engine::adapter::clients::ClientLoad;
use weida_engine::adapter::{
    ClientSession, ComponentContext, ComponentError, Incident, PreparedReload, Reload, ReloadPlan,
    Reloadable,
};
use weida_engine::config::Bind;
use weida_net::{PreparedTls, ServerTls};

use super::Amqp10Listener;
use crate::amqp10::adapter::server::AccessHandle;
use crate::amqp10::termini::TerminusRegistry;

/// The handle to a running listener. New certificates, ACL rules and connection limits apply in
/// place. Any other change restarts the listener.
#[derive(Debug)]
pub struct ListenerHandle {
    pub(crate) name: Arc<str>,
    pub(crate) address: SocketAddr,
    pub(crate) tls: Option<ServerTls>,
    pub(crate) access: AccessHandle,
    pub(crate) termini: Option<Arc<TerminusRegistry>>,
}

impl Reloadable<Amqp10Listener> for ListenerHandle {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, Amqp10Listener>) -> Reload {
        let mut current = plan.current.clone();
        current.acl.clone_from(&plan.next.acl);
        let apart_from_acl = ReloadPlan {
            current: &current,
            next: plan.next,
            recreated_routes: plan.recreated_routes,
        };
        if apart_from_acl.is_unchanged() {
            Reload::InPlace
        } else {
            Reload::Restart
        }
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, Amqp10Listener>,
        _cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        let tls = self
            .tls
            .as_ref()
            .zip(plan.next.instance().common.tls.as_ref());
        let tls = tls
            .map(|(tls, files)| tls.prepare_reload(files))
            .transpose()?;
        let access = self.access.clone();
        let acl = plan.next.acl.clone();
        let settings = Arc::clone(&plan.next.settings);
        Ok(Some(Box::new(move || {
            tls.into_iter().for_each(PreparedTls::commit);
            access.reload(acl, &settings.limits);
        })))
    }
}

impl Component for ListenerHandle {
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        vec![(Arc::clone(&self.name), Bind::Ip(self.address))]
    }

    fn incidents(&self) -> Vec<Incident> {
        self.access.incidents(&self.name)
    }

    /// Returns the durable links.
    fn sessions(&self) -> Vec<ClientSession> {
        let links = self.termini.iter().flat_map(|termini| termini.links());
        let listener_links = links.filter(|link| *link.listener == *self.name);
        let sessions = listener_links.map(|link| ClientSession {
            number: link.number,
            listener: Some(link.listener.into()),
            client_id: link.container_id.into(),
            principal: link.principal.into(),
            connected: link.is_attached,
            absence: link.absence,
            load: ClientLoad {
                filters: 1,
                queued: usize::try_from(link.messages).unwrap_or(usize::MAX),
                queued_bytes: usize::try_from(link.bytes).unwrap_or(usize::MAX),
                ..ClientLoad::default()
            },
            ..ClientSession::default()
        });
        sessions.collect()
    }

    fn subscriptions(&self, number: u64) -> Vec<String> {
        let links = self.termini.iter().flat_map(|termini| termini.links());
        let found = links.filter(|link| link.number == number);
        found.map(|link| link.address.into()).collect()
    }

    fn delete_absent_sessions(&self, numbers: &HashSet<u64>, absence: Duration) -> usize {
        let registries = self.termini.iter();
        registries
            .map(|termini| termini.delete_absent(numbers, absence))
            .sum()
    }

    fn end_session(&self, number: u64, purge: bool) -> bool {
        purge
            && self
                .termini
                .iter()
                .any(|termini| termini.delete_by_number(number) > 0)
    }
}
