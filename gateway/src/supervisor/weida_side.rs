//! The weida runtime as the configuration wants it: identity, trust, bounds, bindings.

use std::sync::Arc;

use tracing::info;
use weida::{
    Binding, ClientTls, ClientTrust, Identity, Runtime, RuntimeConfig, ServerTls, Trust,
    TrustSource,
};

use crate::config::Config;
use crate::config::valid::{self, Bind, TrustEntry};
use crate::fabric::{GatewayFabric, WeidaSide};
use crate::sockets::Sockets;
use crate::state::Bound;

/// Who we are and whom we accept, for both directions.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    identity: Identity,
    trust: TrustSource,
}

/// Whom the configuration names.
pub(super) fn trust(config: &valid::Identity) -> Trust {
    let entries = config.trust.iter();
    entries.fold(Trust::by_address(), |trust, entry| match entry {
        TrustEntry::Pin(key) => trust.and_pin(*key),
        TrustEntry::Anchors(file) => trust.and_anchor_file(file),
    })
}

impl Terms {
    pub(super) fn new(config: &valid::Identity, identity: Identity) -> Self {
        let trust = TrustSource::external(trust(config));
        Self { identity, trust }
    }

    /// Whom we accept; a reload may say somebody else.
    pub(super) const fn trust(&self) -> &TrustSource {
        &self.trust
    }

    /// How we dial: as ourselves, whom the address or the trust list names.
    pub(super) fn client(&self) -> ClientTls {
        ClientTls::new(self.trust.clone()).with_identity(self.identity.clone())
    }

    /// How we are dialled. An empty trust list lets in any key that is proved: the grants decide then.
    fn server(&self, listen: &valid::WeidaListen) -> ServerTls {
        let identity = self.identity.clone();
        if !listen.require_client_identity {
            // Nobody is asked: whoever has a key is `anonymous` like the others, and `identity.trust` lets no stranger become a peer.
            return identity.into();
        }
        let trust = if self.trust.is_empty() {
            ClientTrust::AnyKey
        } else {
            self.trust.clone().into()
        };
        ServerTls::new(identity).require_client(trust)
    }
}

/// A runtime on the current reactor, with its own bounds: `[limits]` speaks of foreign clients, and the keys of a route bound
/// what the runtime is asked to carry.
pub(super) fn runtime() -> Result<Runtime, weida::Error> {
    Runtime::new(RuntimeConfig {
        // Sources wait for them, and on a route that keeps an order so does the next message.
        prompt_receipts: true,
        private_capability: Some(crate::fabric::CAPABILITY),
        ..RuntimeConfig::default()
    })
}

/// The bindings of weida listeners, by name.
pub(super) type Bindings = Vec<(Arc<str>, Arc<Binding>)>;

/// A weida listener that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("listener {name:?} cannot bind {address}")]
pub(super) struct BindError {
    pub(super) name: Arc<str>,
    address: std::net::SocketAddr,
    source: weida::Error,
}

/// Binds every weida listener; everything behind them is registered already.
pub(super) async fn bind(
    config: &Config,
    fabric: &GatewayFabric,
    terms: &Terms,
    sockets: &mut Sockets,
) -> Result<(Vec<Bound>, Bindings), BindError> {
    let mut bindings = Bindings::new();
    for ((name, listen), side) in config.weida_listeners().zip(fabric.sides()) {
        let tls = terms.server(listen);
        let binding = match sockets.datagram(name) {
            Some(socket) => side.listener.bind_quic_socket(socket, tls).await,
            None => side.listener.bind_quic(listen.bind, tls).await,
        };
        let binding = binding.map_err(|source| BindError {
            name: name.clone(),
            address: listen.bind,
            source,
        })?;
        info!(listener = &**name, addr = %binding.local_addr(), "listening");
        bindings.push((name.clone(), Arc::new(binding)));
    }
    Ok((bound(&bindings), bindings))
}

/// Weida listeners as the pages show them.
pub(super) fn bound(bindings: &Bindings) -> Vec<Bound> {
    let each = bindings.iter().map(|(name, binding)| Bound {
        name: name.clone(),
        protocol: "weida",
        address: Bind::Ip(binding.local_addr()),
    });
    each.collect()
}

/// The bindings of another configuration.
#[derive(Debug, Default)]
pub(super) struct Rebound {
    /// All of them, in file order.
    pub(super) bindings: Bindings,
    /// Those that were not there before; closed when nothing comes of it.
    new: Vec<Arc<Binding>>,
}

impl Rebound {
    /// Binds listeners that are new, or at another address; the others stay as they are.
    ///
    /// # Errors
    /// An address that cannot be bound; nothing new is bound then.
    pub(super) async fn prepare(
        [before, after]: [&Config; 2],
        sides: &[WeidaSide],
        terms: &Terms,
        now: &Bindings,
    ) -> Result<Self, BindError> {
        let mut rebound = Self::default();
        for ((name, listen), side) in after.weida_listeners().zip(sides) {
            let old = before.weida_listeners().find(|(it, _)| *it == name);
            let stays = old.is_some_and(|(_, old)| old.bind == listen.bind);
            let known = now.iter().find(|(it, _)| it == name).filter(|_| stays);
            if let Some((_, binding)) = known {
                rebound.bindings.push((name.clone(), Arc::clone(binding)));
                continue;
            }
            match side
                .listener
                .bind_quic(listen.bind, terms.server(listen))
                .await
            {
                Ok(binding) => {
                    let binding = Arc::new(binding);
                    rebound.new.push(Arc::clone(&binding));
                    rebound.bindings.push((name.clone(), binding));
                }
                Err(source) => {
                    rebound.undo().await;
                    return Err(BindError {
                        name: name.clone(),
                        address: listen.bind,
                        source,
                    });
                }
            }
        }
        Ok(rebound)
    }

    /// Gives up what was bound for a configuration that is not put into force.
    async fn undo(self) {
        for binding in self.new {
            binding.close().await;
        }
    }
}
