//! A blocking API for synchronous code. Requires the `blocking` feature.
//!
//! The types in this module wrap the asynchronous endpoints and give the same guarantees. Streams
//! implement [`std::io::Read`] and [`std::io::Write`]. Identities, addresses, metadata and errors
//! are shared with the asynchronous API.
//!
//! ```
//! use weida::blocking::Runtime;
//! use weida::{Identity, RuntimeConfig, Trust};
//!
//! # fn main() -> weida::Result<()> {
//! let runtime = Runtime::new(RuntimeConfig::default())?;
//! let identity = Identity::generate()?;
//! let key = identity.fingerprint()?;
//! let listener = runtime.listener();
//! let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), identity)?;
//! let replier = listener.replier("/echo")?;
//!
//! let server = std::thread::spawn(move || -> weida::Result<()> {
//!     let mut request = replier.accept()?;
//!     let body = request.read_body(1024)?;
//!     request.answer(&body)
//! });
//!
//! let requester = runtime.requester(Trust::by_address());
//! requester.connect(&format!("weida://{key}@{}/echo", binding.local_addr()))?;
//! assert_eq!(requester.request(b"hello")?.collect(1024)?, b"hello");
//! server.join().expect("the server thread")?;
//! # Ok(())
//! # }
//! ```
//!
//! # Timeouts
//!
//! Every blocking call has a timeout: [`DEFAULT_WAIT`], unless changed with [`Runtime::with_wait`]
//! or the handle's own `with_wait`. When it expires, the call fails with
//! [`Error::Io`](crate::Error::Io) of kind `TimedOut`, and the operation is canceled as if its
//! future had been dropped. Methods that can lose data this way document it. For reads and writes,
//! the timeout restarts whenever bytes are transferred. With a zero timeout, a call polls once.
//!
//! # Use in asynchronous code
//!
//! Blocking a tokio thread could deadlock, so on any thread of a tokio runtime every blocking call
//! fails immediately with [`Error::Runtime`](crate::Error::Runtime). This includes `block_on` and
//! the blocking pool, which cannot be distinguished from a worker. Use the asynchronous endpoints
//! there.

mod endpoint;
mod message;
mod pubsub;
mod pushpull;
mod queue;
mod reqrep;
mod runtime;
mod transfer;
mod wait;

pub use message::Message;
pub use pubsub::{FanOut, Publisher, Subscriber};
pub use pushpull::{Puller, Pusher};
pub use queue::{QueueConsumer, QueueProducer};
pub use reqrep::{Replier, Requester};
pub use runtime::{Binding, Listener, PeerEvents, Runtime};
pub use transfer::{Delivery, IncomingRequest, IncomingTransfer, OutgoingTransfer, ReplyStream};
pub use wait::DEFAULT_WAIT;
