//! The public socket types. Each wraps the same untyped handle and exposes only the methods that
//! are valid for it.

#[cfg(feature = "draft")]
mod draft;
mod halves;
pub(crate) mod handle;
mod macros;
mod patterns;
mod poll;
mod pubsub;
mod reqrep;
mod traits;

#[cfg(feature = "draft")]
pub use draft::{
    ChannelSocket, ClientSocket, DishSocket, GatherSocket, PeerSocket, RadioSocket, ScatterSocket,
    ServerSocket,
};
pub use halves::{RecvHalf, RouterEvent, RouterEvents, SendHalf};
pub use handle::{BoundEndpoint, CloseReport, EndpointStatus, Unbinding};
pub use patterns::{DealerSocket, PairSocket, PullSocket, PushSocket, RouterSocket};
pub use pubsub::{
    EventToken, PubSocket, RefuseOutcome, SubSocket, XPubEvent, XPubSocket, XSubSocket,
};
pub use reqrep::{RepSocket, ReqSocket};
pub use traits::{SocketRecv, SocketSend};
