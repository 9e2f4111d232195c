//! Proxies that forward messages between two sockets, like `zmq_proxy`.

mod upstream;

use std::future::Future;
use std::pin::Pin;

use tokio::sync::{mpsc, oneshot};

use self::upstream::Upstream;
use crate::core::Received;
use crate::error::Error;
use crate::message::Message;
use crate::socket::handle::{SocketHandle, into_message};
use crate::socket::{
    DealerSocket, PairSocket, PubSocket, PullSocket, PushSocket, RepSocket, RouterSocket,
    SubSocket, XPubSocket, XSubSocket,
};
use crate::zmtp::SocketType;

/// A socket that can be the frontend, backend or capture socket of a proxy.
///
/// This trait is sealed. PULL and SUB sockets only receive, and PUSH and PUB sockets only send.
pub trait ProxySocket: sealed::Sealed {}

mod sealed {
    use crate::socket::handle::SocketHandle;

    /// Provides access to the untyped socket handle.
    #[expect(unnameable_types, reason = "sealed")]
    pub trait Sealed {
        #[doc(hidden)]
        #[expect(private_interfaces, reason = "sealed")]
        fn handle(&self) -> &SocketHandle;
    }
}

/// A socket that can receive proxy commands: REP, PAIR, PULL or SUB. This trait is sealed.
pub trait ControlSocket: sealed::Sealed {}

impl sealed::Sealed for RepSocket {
    #[expect(private_interfaces, reason = "sealed")]
    fn handle(&self) -> &SocketHandle {
        &self.handle
    }
}

impl ControlSocket for RepSocket {}
impl ControlSocket for PairSocket {}
impl ControlSocket for PullSocket {}
impl ControlSocket for SubSocket {}

macro_rules! impl_proxy_socket {
    ($($name:ident),*) => {
        $(
            impl sealed::Sealed for $name {
                #[expect(private_interfaces, reason = "sealed")]
                fn handle(&self) -> &SocketHandle {
                    &self.handle
                }
            }
            impl ProxySocket for $name {}
        )*
    };
}

impl_proxy_socket!(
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

/// A command for a steerable proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProxyCommand {
    /// Stop receiving from both sockets.
    Pause,
    /// Resume receiving.
    Resume,
    /// Stop the proxy, which then returns `Ok(())`.
    Terminate,
}

/// Message and byte counts of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ProxyStatistics {
    /// Messages received by the frontend.
    pub front_in: u64,
    /// Bytes received by the frontend.
    pub front_in_bytes: u64,
    /// Messages sent by the frontend.
    pub front_out: u64,
    /// Bytes sent by the frontend.
    pub front_out_bytes: u64,
    /// Messages received by the backend.
    pub back_in: u64,
    /// Bytes received by the backend.
    pub back_in_bytes: u64,
    /// Messages sent by the backend.
    pub back_out: u64,
    /// Bytes sent by the backend.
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

enum ControlRequest {
    Command(ProxyCommand),
    Statistics(oneshot::Sender<ProxyStatistics>),
}

/// A handle that controls a running proxy.
#[derive(Debug, Clone)]
pub struct ProxyControl(mpsc::Sender<ControlRequest>);

impl ProxyControl {
    /// Sends a command to the proxy.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the proxy has stopped.
    pub async fn send(&self, command: ProxyCommand) -> Result<(), Error> {
        self.0
            .send(ControlRequest::Command(command))
            .await
            .map_err(|_| Error::Terminated)
    }

    /// Returns the proxy's statistics.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the proxy has stopped.
    pub async fn statistics(&self) -> Result<ProxyStatistics, Error> {
        let (reply, response) = oneshot::channel();
        self.0
            .send(ControlRequest::Statistics(reply))
            .await
            .map_err(|_| Error::Terminated)?;
        response.await.map_err(|_| Error::Terminated)
    }
}

/// Forwards messages between two sockets in both directions until the context is shut down.
///
/// Backpressure in one direction does not block the other. The `capture` socket receives a copy of
/// every message; copies are dropped while it is full.
///
/// Between an XSUB and an XPUB socket, a publisher may [refuse](XPubSocket::refuse) a subscription.
/// If it has connected to the XSUB socket, it must be on the same machine or have a ZAP user ID;
/// otherwise only its own connection ends. The proxy then reconnects, and refuses the
/// subscribers of that prefix with the same reason, for a minute. The other subscribers stay
/// connected, but miss what is published while the proxy reconnects. Prefixes that can be the
/// cause are withheld for a few seconds, until the proxy has found the right one.
///
/// ```no_run
/// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
/// let clients = weida_zmq::RouterSocket::new(&context)?;
/// clients.bind("tcp://*:5559")?;
/// let workers = weida_zmq::DealerSocket::new(&context)?;
/// workers.bind("tcp://*:5560")?;
/// weida_zmq::proxy(&clients, &workers, None).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Returns the error that stopped the proxy: usually [`Error::Terminated`], or [`Error::Refused`]
/// if either socket was refused for another reason. Fails at once with [`Error::InvalidOption`] for
/// a socket from [`XPubSocket::with_admission`], whose subscriptions nothing would admit.
///
/// # Cancel safety
///
/// Dropping the future loses at most one message per direction.
pub async fn proxy(
    frontend: &impl ProxySocket,
    backend: &impl ProxySocket,
    capture: Option<&dyn ProxySocket>,
) -> Result<(), Error> {
    let (_control, requests) = mpsc::channel(1);
    run(
        frontend.handle(),
        backend.handle(),
        capture.map(sealed::Sealed::handle),
        requests,
    )
    .await
}

/// Like [`proxy`], but also returns a handle to control it. Dropping the handle does not stop the
/// proxy.
///
/// ```no_run
/// # async fn f(clients: weida_zmq::RouterSocket, workers: weida_zmq::DealerSocket)
/// # -> Result<(), weida_zmq::Error> {
/// let (control, proxy) = weida_zmq::proxy_steerable(&clients, &workers, None);
/// let stop = async {
///     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
///     control.send(weida_zmq::ProxyCommand::Terminate).await
/// };
/// tokio::try_join!(proxy, stop)?;
/// # Ok(()) }
/// ```
pub fn proxy_steerable<'a>(
    frontend: &'a impl ProxySocket,
    backend: &'a impl ProxySocket,
    capture: Option<&'a dyn ProxySocket>,
) -> (ProxyControl, ProxyFuture<'a>) {
    let (control, requests) = mpsc::channel(16);
    let capture = capture.map(sealed::Sealed::handle);
    (
        ProxyControl(control),
        Box::pin(run(frontend.handle(), backend.handle(), capture, requests)),
    )
}

/// Like [`proxy`], but accepts the commands `PAUSE`, `RESUME`, `TERMINATE` and `STATISTICS` on the
/// `control` socket.
///
/// The reply to `STATISTICS` has eight frames, each a native-endian `u64`, in the field order of
/// [`ProxyStatistics`]. A REP socket replies to any other command with an empty frame. A SUB socket
/// must subscribe to the commands.
///
/// ```no_run
/// # async fn f(context: weida_zmq::Context, clients: weida_zmq::RouterSocket,
/// # workers: weida_zmq::DealerSocket) -> Result<(), weida_zmq::Error> {
/// let control = weida_zmq::RepSocket::new(&context)?;
/// control.bind("inproc://control")?;
/// weida_zmq::proxy_controlled(&clients, &workers, None, &control).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// See [`proxy`]. Returns `Ok(())` after `TERMINATE`.
///
/// # Cancel safety
///
/// See [`proxy`].
pub async fn proxy_controlled(
    frontend: &impl ProxySocket,
    backend: &impl ProxySocket,
    capture: Option<&dyn ProxySocket>,
    control: &impl ControlSocket,
) -> Result<(), Error> {
    let (proxy_control, running) = proxy_steerable(frontend, backend, capture);
    tokio::select! {
        biased;
        result = running => result,
        result = serve_control(&proxy_control, control.handle()) => result,
    }
}

async fn serve_control(proxy_control: &ProxyControl, control: &SocketHandle) -> Result<(), Error> {
    let reply = |message: Message| {
        // PULL and SUB cannot reply. Errors are ignored because the requester may have
        // disconnected.
        if matches!(control.shared.kind, SocketType::Rep | SocketType::Pair) {
            let sent = control.try_send(message);
            drop(sent);
        }
    };
    let must_reply = control.shared.kind == SocketType::Rep;
    loop {
        let command_message = into_message(control.recv().await?);
        let command = match &command_message.first()[..] {
            b"PAUSE" => Some(ProxyCommand::Pause),
            b"RESUME" => Some(ProxyCommand::Resume),
            b"TERMINATE" => Some(ProxyCommand::Terminate),
            b"STATISTICS" => {
                reply(proxy_control.statistics().await?.to_message());
                continue;
            }
            _ => None,
        };
        if command == Some(ProxyCommand::Terminate) {
            // Reply first, because this future is dropped when the proxy stops.
            if must_reply {
                reply("".into());
            }
            proxy_control.send(ProxyCommand::Terminate).await?;
            return std::future::pending().await;
        }
        if let Some(command) = command {
            proxy_control.send(command).await?;
            // Requests are handled in order, so this round trip waits for the command to take
            // effect.
            proxy_control.statistics().await?;
        }
        if must_reply {
            reply("".into());
        }
    }
}

async fn run(
    frontend: &SocketHandle,
    backend: &SocketHandle,
    capture: Option<&SocketHandle>,
    mut requests: mpsc::Receiver<ControlRequest>,
) -> Result<(), Error> {
    if [frontend, backend]
        .into_iter()
        .chain(capture)
        .any(|socket| socket.core().admission)
    {
        return Err(Error::InvalidOption {
            option: "with_admission",
            reason: "a proxy admits no subscription, so this socket would deliver nothing; use \
                     `XPubSocket::new`, or forward the messages in a loop that calls `admit`",
        });
    }
    let mut stats = ProxyStatistics::default();
    let mut paused = false;
    // The message in each direction that was received but not sent yet.
    let mut to_back = None::<Message>;
    let mut to_front = None::<Message>;
    // A socket that only sends or only receives disables one direction.
    let forwards_to_back = can_receive(frontend) && can_send(backend);
    let forwards_to_front = can_receive(backend) && can_send(frontend);
    let mut has_control = true;
    let mut upstream = Upstream::new(frontend, backend);
    loop {
        if let Some(upstream) = &mut upstream {
            let (pending, count, bytes) = match frontend.shared.kind {
                SocketType::XSub => (
                    &mut to_front,
                    &mut stats.front_out,
                    &mut stats.front_out_bytes,
                ),
                _ => (&mut to_back, &mut stats.back_out, &mut stats.back_out_bytes),
            };
            if let Some(message) = pending.take() {
                *count += 1;
                *bytes += message.size_bytes() as u64;
                upstream.forward(message);
            }
        }
        let may_read =
            |socket| !paused && !upstream.as_ref().is_some_and(|up| up.is_cut_off(socket));
        let read_front = may_read(frontend) && forwards_to_back && to_back.is_none();
        let read_back = may_read(backend) && forwards_to_front && to_front.is_none();
        tokio::select! {
            Some(()) = async {
                upstream.as_mut()?.run_once().await;
                Some(())
            } => {}
            request = requests.recv(), if has_control => match request {
                None => has_control = false,
                Some(ControlRequest::Command(ProxyCommand::Pause)) => paused = true,
                Some(ControlRequest::Command(ProxyCommand::Resume)) => paused = false,
                Some(ControlRequest::Command(ProxyCommand::Terminate)) => return Ok(()),
                Some(ControlRequest::Statistics(reply)) => {
                    // The caller may have been cancelled.
                    let _: Result<(), ProxyStatistics> = reply.send(stats);
                }
            },
            received = frontend.recv(), if read_front => {
                let Some(message) = accept(received, frontend, &mut upstream)? else {
                    continue;
                };
                stats.front_in += 1;
                stats.front_in_bytes += message.size_bytes() as u64;
                send_capture(capture, &message);
                to_back = Some(message);
            }
            received = backend.recv(), if read_back => {
                let Some(message) = accept(received, backend, &mut upstream)? else {
                    continue;
                };
                stats.back_in += 1;
                stats.back_in_bytes += message.size_bytes() as u64;
                send_capture(capture, &message);
                to_front = Some(message);
            }
            sent = send_pending(backend, to_back.as_ref()), if to_back.is_some() => {
                stats.back_out += 1;
                stats.back_out_bytes += sent? as u64;
                to_back = None;
            }
            sent = send_pending(frontend, to_front.as_ref()), if to_front.is_some() => {
                stats.front_out += 1;
                stats.front_out_bytes += sent? as u64;
                to_front = None;
            }
        }
    }
}

/// Returns the message that `socket` has received, or `None` after a refusal that is being handled.
fn accept(
    received: Result<Received, Error>,
    socket: &SocketHandle,
    upstream: &mut Option<Upstream<'_>>,
) -> Result<Option<Message>, Error> {
    let is_handled = matches!(received, Err(Error::Refused { .. }))
        && (upstream.as_mut()).is_some_and(|upstream| upstream.survives_refusal(socket));
    if is_handled {
        Ok(None)
    } else {
        received.map(into_message).map(Some)
    }
}

/// Sends a clone of `message`, so that the message survives if the future is dropped.
async fn send_pending(to: &SocketHandle, message: Option<&Message>) -> Result<usize, Error> {
    let Some(message) = message else {
        return Ok(0);
    };
    let bytes = message.size_bytes();
    to.send(message.clone()).await?;
    Ok(bytes)
}

fn send_capture(capture: Option<&SocketHandle>, message: &Message) {
    if let Some(capture) = capture {
        // Drop the copy if the capture socket is full or has no peer.
        let copied = capture.try_send(message.clone());
        drop(copied);
    }
}

fn can_receive(socket: &SocketHandle) -> bool {
    !matches!(socket.shared.kind, SocketType::Push | SocketType::Pub)
}

fn can_send(socket: &SocketHandle) -> bool {
    !matches!(socket.shared.kind, SocketType::Pull | SocketType::Sub)
}
