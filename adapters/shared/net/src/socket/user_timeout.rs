//! Lets the kernel end a connection whose peer no longer acknowledges the bytes in flight.
//!
//! TCP keepalive runs only on an idle connection, and Linux otherwise retransmits for a quarter of
//! an hour. `TCP_USER_TIMEOUT` shortens that, but it also ends a connection whose peer is alive and
//! keeps its window closed, as RabbitMQ does during an alarm. So the option is off while bytes wait
//! to be sent. Then, and on systems without the option, only the clients' own deadlines apply.

use std::io;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use tracing::debug;

use crate::WakeFilter;

/// The time after which keepalive gives up too. Linux then uses this option for both.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Short enough to notice a closed window long before `TIMEOUT`.
const CHECK_INTERVAL: Duration = Duration::from_secs(TIMEOUT.as_secs() / 4);

/// The timer that turns the option of one socket on and off.
#[derive(Debug)]
pub(super) struct UserTimeout {
    timer: Pin<Box<Sleep>>,
    filter: WakeFilter,
}

impl UserTimeout {
    pub(super) fn new() -> Self {
        Self {
            timer: Box::pin(sleep(CHECK_INTERVAL)),
            filter: WakeFilter::default(),
        }
    }

    /// Updates the option if that is due, and wakes the task when it is due again.
    pub(super) fn poll(&mut self, socket: BorrowedFd<'_>, cx: &Context<'_>) {
        let Self { timer, filter } = self;
        while filter.poll(cx, |cx| timer.as_mut().poll(cx)).is_ready() {
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            if let Err(error) = update(socket) {
                debug!(%error, "failed to set TCP_USER_TIMEOUT");
            }
        }
    }
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn update(socket: BorrowedFd<'_>) -> io::Result<()> {
    let options = socket2::SockRef::from(&socket);
    // With this mark, the socket is writable only if it has no unsent bytes.
    let mark = options.tcp_notsent_lowat()?;
    options.set_tcp_notsent_lowat(1)?;
    let has_sent_all = super::is_writable(socket).unwrap_or(false);
    options.set_tcp_notsent_lowat(mark)?;
    options.set_tcp_user_timeout(has_sent_all.then_some(TIMEOUT))
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
const fn update(_socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use futures_util::FutureExt;
    use socket2::SockRef;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::Socket;

    /// Reads until the next check, and returns the option.
    async fn option(socket: &mut Socket) -> Option<Duration> {
        let silence = CHECK_INTERVAL + Duration::from_secs(1);
        timeout(silence, socket.read_u8()).await.unwrap_err();
        SockRef::from(&*socket.stream).tcp_user_timeout().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_off_while_the_peer_keeps_its_window_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let mut socket = Socket::from(stream.unwrap());
        let (mut peer, _) = listener.accept().await.unwrap();
        assert_eq!(option(&mut socket).await, Some(TIMEOUT));

        let mut sent = 0;
        let mut buffer = vec![0; 1 << 20];
        while option(&mut socket).await.is_some() {
            assert!(sent < 1 << 30, "the option stays on");
            while let Some(written) = socket.write(&buffer).now_or_never() {
                sent += written.unwrap();
            }
        }
        buffer.resize(sent, 0);
        peer.read_exact(&mut buffer).await.unwrap();
        assert_eq!(option(&mut socket).await, Some(TIMEOUT));
    }
}
