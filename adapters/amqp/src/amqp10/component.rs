//! The gateway's handle to a running listener.

use std::net::SocketAddr;
use std::sync::Arc;

use weida_bridge::Component;
use weida_bridge::adapter::{
    ClientSession, ComponentContext, ComponentError, PreparedReload, ReloadPlan,
};
use weida_bridge::clients::ClientLoad;
use weida_bridge::config::Bind;
use weida_net::ServerTls;

use super::adapter::Amqp10Listener;
use super::termini::TerminusRegistry;

/// The handle to a running listener. Any configuration change except new certificates restarts the
/// listener.
#[derive(Debug)]
pub struct ListenerHandle {
    pub(super) name: Arc<str>,
    pub(super) address: SocketAddr,
    pub(super) tls: Option<ServerTls>,
    pub(super) termini: Option<Arc<TerminusRegistry>>,
}

impl Component<Amqp10Listener> for ListenerHandle {
    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, Amqp10Listener>,
        _cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        let (Some(tls), Some(files)) = (&self.tls, &plan.next.instance().common.tls) else {
            return Ok(None);
        };
        let prepared = tls.prepare_reload(files)?;
        Ok(Some(Box::new(move || prepared.commit())))
    }

    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        vec![(Arc::clone(&self.name), Bind::Ip(self.address))]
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

    fn end_session(&self, number: u64, purge: bool) -> bool {
        purge
            && self
                .termini
                .iter()
                .any(|termini| termini.delete_by_number(number) > 0)
    }
}
