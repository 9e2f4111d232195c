//! A broker, socket or listener that has an adapter of its own, as the protocols describe it to whoever opens and replaces them: `opened`.

use std::net::TcpListener;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_bridge::{BoxFuture, Fabric};
use weida_zmq::bridge::ReloadHandle;

use crate::config::valid::Bind;
use crate::state::{AdapterSample, BrokerView};

/// Protocol and name of a broker, socket or listener.
pub(crate) type Key = (&'static str, Arc<str>);

/// What an adapter counts now.
pub(crate) type Sampler = Arc<dyn Fn() -> Vec<AdapterSample> + Send + Sync>;

/// How a broker is; told whether it is required.
pub(crate) type View = Arc<dyn Fn(bool) -> BrokerView + Send + Sync>;

/// Reads files again; what comes of it puts them into force.
pub(crate) type Files = Arc<dyn Fn() -> Result<Box<dyn FnOnce() + Send>, String> + Send + Sync>;

/// Opens an adapter with the sockets that it may use.
pub(crate) type Open = Box<dyn FnOnce(Doors) -> BoxFuture<'static, Result<Run, String>> + Send>;

/// Serves until it is told to stop, and returns when everything is settled.
pub(crate) type Run = Box<dyn FnOnce(CancellationToken) -> BoxFuture<'static, ()> + Send>;

/// Makes an adapter with the routes that it is to serve.
pub(crate) type Make = Box<dyn FnOnce(Arc<dyn Fabric>) -> Result<Made, String> + Send>;

/// One place as a configuration wants it. Nothing is opened yet.
pub(crate) struct Plan {
    pub(crate) key: Key,
    /// All that the adapter is told, as text: another text wants another adapter.
    pub(crate) told: String,
    /// Of a broker: whether it is required.
    pub(crate) dialled: Option<bool>,
    /// Where it listens.
    pub(crate) at: Vec<Address>,
    pub(crate) make: Make,
    pub(crate) in_place: Option<InPlace>,
}

/// The configuration with which a running ZeroMQ socket takes other routes and stays open.
pub(crate) struct InPlace {
    /// Everything that needs a new socket when it changes, as text.
    pub(crate) fixed: Arc<str>,
    pub(crate) config: weida_zmq::bridge::Config,
}

/// Where an adapter accepts peers.
pub(crate) struct Address {
    /// As the adapter asks for it.
    pub(crate) name: String,
    /// As it is shown where no TCP socket says better.
    pub(crate) bind: Bind,
    pub(crate) open: Box<dyn Fn() -> Result<Option<TcpListener>, String> + Send>,
}

/// An adapter that has checked everything and opened nothing.
pub(crate) struct Made {
    pub(crate) view: Option<View>,
    pub(crate) samples: Sampler,
    /// Dials anew, whatever the connection looks like.
    pub(crate) reconnect: Option<Arc<dyn Fn() + Send + Sync>>,
    pub(crate) files: Option<Files>,
    pub(crate) reload: Option<ReloadHandle>,
    pub(crate) open: Open,
}

/// TCP sockets that listen already, by the names that the adapter has for them. They are copies: the gateway keeps the addresses.
#[derive(Debug, Default)]
pub(crate) struct Doors(Vec<(String, TcpListener)>);

impl Doors {
    /// Keeps a socket under the name that its adapter has for it.
    pub(crate) fn add(&mut self, name: &str, door: TcpListener) {
        self.0.push((name.to_owned(), door));
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<TcpListener> {
        let at = self.0.iter().position(|(it, _)| it == name)?;
        Some(self.0.swap_remove(at).1)
    }

    /// The same sockets once more.
    pub(crate) fn copy(&self) -> Result<Self, String> {
        let each = self.0.iter();
        let copies = each.map(|(name, door)| Ok((name.clone(), door.try_clone()?)));
        let copies = copies.collect::<std::io::Result<_>>();
        copies.map(Self).map_err(|error| error.to_string())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&TcpListener> {
        let found = self.0.iter().find(|(it, _)| it == name);
        found.map(|(_, door)| door)
    }
}
