//! Proxies: two sockets that feed each other. [zmq 13]

use std::future::Future;
use std::pin::Pin;

use tokio::sync::{mpsc, oneshot};

use crate::error::Error;
use crate::message::Message;
use crate::socket::handle::{Handle, message};
use crate::socket::{
    DealerSocket, PairSocket, PubSocket, PullSocket, PushSocket, RepSocket, RouterSocket,
    SubSocket, XPubSocket, XSubSocket,
};
use crate::zmtp::SocketType;

/// A socket that can stand at one end of a proxy.
///
/// Sealed: the types that make sense are known. PULL, SUB and the like only feed, PUSH and PUB only take.
pub trait ProxySocket: sealed::Sealed {}

mod sealed {
    use crate::socket::handle::Handle;

    /// Gives the socket below its type.
    #[expect(unnameable_types, reason = "sealed")]
    pub trait Sealed {
        #[doc(hidden)]
        #[expect(private_interfaces, reason = "sealed")]
        fn handle(&self) -> &Handle;
    }
}

/// A socket that can tell a proxy what to do: REP, PAIR, PULL or SUB. Sealed.
pub trait ControlSocket: sealed::Sealed {}

impl sealed::Sealed for RepSocket {
    #[expect(private_interfaces, reason = "sealed")]
    fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl ControlSocket for RepSocket {}
impl ControlSocket for PairSocket {}
impl ControlSocket for PullSocket {}
impl ControlSocket for SubSocket {}

macro_rules! proxied {
    ($($name:ident),*) => {
        $(
            impl sealed::Sealed for $name {
                #[expect(private_interfaces, reason = "sealed")]
                fn handle(&self) -> &Handle {
                    &self.handle
                }
            }
            impl ProxySocket for $name {}
        )*
    };
}

proxied!(
    DealerSocket,
    PairSocket,
    PubSocket,
    PullSocket,
    PushSocket,
    RouterSocket,
    SubSocket,
    XPubSocket,
    XSubSocket
);

/// A proxy that runs while it is polled.
pub type ProxyFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>>;

/// What a steered proxy is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProxyCommand {
    /// Take nothing more from either side.
    Pause,
    /// Go on.
    Resume,
    /// End; the proxy returns.
    Terminate,
}

/// Messages and octets that passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ProxyStatistics {
    /// Messages received by the front.
    pub front_in: u64,
    /// Octets received by the front.
    pub front_in_bytes: u64,
    /// Messages sent by the front.
    pub front_out: u64,
    /// Octets sent by the front.
    pub front_out_bytes: u64,
    /// Messages received by the back.
    pub back_in: u64,
    /// Octets received by the back.
    pub back_in_bytes: u64,
    /// Messages sent by the back.
    pub back_out: u64,
    /// Octets sent by the back.
    pub back_out_bytes: u64,
}

impl ProxyStatistics {
    fn to_message(self) -> Message {
        let numbers = [
            self.front_in,
            self.front_in_bytes,
            self.front_out,
            self.front_out_bytes,
            self.back_in,
            self.back_in_bytes,
            self.back_out,
            self.back_out_bytes,
        ];
        Message::multipart(numbers.map(|number| number.to_ne_bytes().to_vec()))
    }
}

enum Order {
    Command(ProxyCommand),
    Statistics(oneshot::Sender<ProxyStatistics>),
}

/// Steers a proxy from outside.
#[derive(Debug, Clone)]
pub struct ProxyControl(mpsc::Sender<Order>);

impl ProxyControl {
    /// Tells the proxy what to do.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`] when it has ended.
    pub async fn send(&self, command: ProxyCommand) -> Result<(), Error> {
        self.0
            .send(Order::Command(command))
            .await
            .map_err(|_| Error::Terminated)
    }

    /// Asks what has passed.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`] when it has ended.
    pub async fn statistics(&self) -> Result<ProxyStatistics, Error> {
        let (answer, asked) = oneshot::channel();
        self.0
            .send(Order::Statistics(answer))
            .await
            .map_err(|_| Error::Terminated)?;
        asked.await.map_err(|_| Error::Terminated)
    }
}

/// Moves messages between two sockets, both ways at once, until the context ends.
///
/// A message is taken from one side only to be given to the other: what the other cannot take yet holds this direction
/// back, and not the opposite one. A capture socket gets a copy of everything; when it is full it misses copies.
///
/// # Errors
///
/// What ended it, usually [`Error::Terminated`], or [`Error::Refused`] if either socket was refused.
///
/// # Cancel safety
///
/// One message per direction that was taken and not given yet is lost.
pub async fn proxy(
    front: &impl ProxySocket,
    back: &impl ProxySocket,
    capture: Option<&dyn ProxySocket>,
) -> Result<(), Error> {
    let (_control, orders) = mpsc::channel(1);
    run(
        front.handle(),
        back.handle(),
        capture.map(sealed::Sealed::handle),
        orders,
    )
    .await
}

/// As [`proxy`], with a handle to pause, resume, end and ask it. Dropping the handle leaves it running.
pub fn proxy_steerable<'a>(
    front: &'a impl ProxySocket,
    back: &'a impl ProxySocket,
    capture: Option<&'a dyn ProxySocket>,
) -> (ProxyControl, ProxyFuture<'a>) {
    let (control, orders) = mpsc::channel(16);
    let capture = capture.map(sealed::Sealed::handle);
    (
        ProxyControl(control),
        Box::pin(run(front.handle(), back.handle(), capture, orders)),
    )
}

/// As [`proxy`], and obeys the words that a socket brings: `PAUSE`, `RESUME`, `TERMINATE` and `STATISTICS`.
///
/// `STATISTICS` is answered with 8 frames of 64 bits in the order of the host, as [`ProxyStatistics`] lists them. A REP
/// answers everything else with an empty frame, once it is done. A SUB must be subscribed to the words.
///
/// # Errors
///
/// As [`proxy`]; none after `TERMINATE`.
///
/// # Cancel safety
///
/// As [`proxy`].
pub async fn proxy_controlled(
    front: &impl ProxySocket,
    back: &impl ProxySocket,
    capture: Option<&dyn ProxySocket>,
    control: &impl ControlSocket,
) -> Result<(), Error> {
    let (steer, running) = proxy_steerable(front, back, capture);
    tokio::select! {
        biased;
        ended = running => ended,
        failed = obey(&steer, control.handle()) => failed,
    }
}

async fn obey(steer: &ProxyControl, control: &Handle) -> Result<(), Error> {
    let answer = |message: Message| {
        // Who asked may have left, and PULL and SUB have no way to answer.
        if matches!(control.shared.kind, SocketType::Rep | SocketType::Pair) {
            let answered = control.try_send(message);
            drop(answered);
        }
    };
    let owes = control.shared.kind == SocketType::Rep;
    loop {
        let word = message(control.recv().await?);
        let command = match &word.first()[..] {
            b"PAUSE" => Some(ProxyCommand::Pause),
            b"RESUME" => Some(ProxyCommand::Resume),
            b"TERMINATE" => Some(ProxyCommand::Terminate),
            b"STATISTICS" => {
                answer(steer.statistics().await?.to_message());
                continue;
            }
            _ => None,
        };
        if command == Some(ProxyCommand::Terminate) {
            // Afterwards nobody is left to say it.
            if owes {
                answer("".into());
            }
            steer.send(ProxyCommand::Terminate).await?;
            return std::future::pending().await;
        }
        if let Some(command) = command {
            steer.send(command).await?;
            // Orders are carried out in turn: when this one is answered, the other is done.
            steer.statistics().await?;
        }
        if owes {
            answer("".into());
        }
    }
}

async fn run(
    front: &Handle,
    back: &Handle,
    capture: Option<&Handle>,
    mut orders: mpsc::Receiver<Order>,
) -> Result<(), Error> {
    let mut passed = ProxyStatistics::default();
    let mut paused = false;
    // What was taken and waits for room on the other side.
    let (mut to_back, mut to_front) = (None, None);
    // A side that only feeds, or only takes, has one direction.
    let goes_back = receives(front) && sends(back);
    let goes_front = receives(back) && sends(front);
    let mut steered = true;
    loop {
        let take_front = !paused && goes_back && to_back.is_none();
        let take_back = !paused && goes_front && to_front.is_none();
        tokio::select! {
            order = orders.recv(), if steered => match order {
                None => steered = false,
                Some(Order::Command(ProxyCommand::Pause)) => paused = true,
                Some(Order::Command(ProxyCommand::Resume)) => paused = false,
                Some(Order::Command(ProxyCommand::Terminate)) => return Ok(()),
                Some(Order::Statistics(answer)) => {
                    // Whoever asked may have left.
                    let _: Result<(), ProxyStatistics> = answer.send(passed);
                }
            },
            received = front.recv(), if take_front => {
                let message = message(received?);
                passed.front_in += 1;
                passed.front_in_bytes += message.size_bytes() as u64;
                copy(capture, &message);
                to_back = Some(message);
            }
            received = back.recv(), if take_back => {
                let message = message(received?);
                passed.back_in += 1;
                passed.back_in_bytes += message.size_bytes() as u64;
                copy(capture, &message);
                to_front = Some(message);
            }
            given = give(back, to_back.as_ref()), if to_back.is_some() => {
                passed.back_out += 1;
                passed.back_out_bytes += given? as u64;
                to_back = None;
            }
            given = give(front, to_front.as_ref()), if to_front.is_some() => {
                passed.front_out += 1;
                passed.front_out_bytes += given? as u64;
                to_front = None;
            }
        }
    }
}

/// Sends a copy of a message: when the future is dropped the message is still there.
async fn give(to: &Handle, message: Option<&Message>) -> Result<usize, Error> {
    let Some(message) = message else {
        return Ok(0);
    };
    let bytes = message.size_bytes();
    crate::socket::pubsub::forward(to, message.clone()).await?;
    Ok(bytes)
}

fn copy(capture: Option<&Handle>, message: &Message) {
    if let Some(capture) = capture {
        // Full or without a peer: the copy is missed, the message is not held back.
        let copied = capture.try_send(message.clone());
        drop(copied);
    }
}

fn receives(socket: &Handle) -> bool {
    !matches!(socket.shared.kind, SocketType::Push | SocketType::Pub)
}

fn sends(socket: &Handle) -> bool {
    !matches!(socket.shared.kind, SocketType::Pull | SocketType::Sub)
}
