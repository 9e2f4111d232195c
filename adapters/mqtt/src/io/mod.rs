//! Sockets: accept loop, TLS, one driver per connection. Floor 4; knows no route and no weida.

mod acks;
mod admit;
mod close;
mod door;
mod driver;
mod frames;
mod gate;
mod host;
mod intake;
mod listener;
mod proxy;
mod rate;
mod read;
mod refusal;
mod restore;
mod site;
mod stream;
mod upgrade;
mod websocket;
mod will;
mod write;

pub(crate) use acks::{RefusedPublish, Verdict};
pub(crate) use close::close;
pub(crate) use gate::Gate;
pub(crate) use host::{Finisher, Host, terms};
pub(crate) use intake::{Intake, Intakes, Offered};
pub(crate) use listener::{Listener, Opened};
pub(crate) use read::ReadBuffer;
pub(crate) use restore::restore;
pub(crate) use site::Site;
pub(crate) use weida_bridge::newcomers::Newcomers;
pub(crate) use write::WriteBuffer;
