//! Connections a subscriber parks at a publisher on a local socket, for the
//! copies to come. `[wire 20.4]`, `[weida TR-5, TR-6]`

use std::io;
use std::time::Duration;

use weida_core::{Error, Result};

use super::Connection;
use super::link::Link;
use crate::local::unix::{Group, Inbound, Socket};
use crate::transfer::TransferMeta;

/// Waits before a connection that was closed unused is replaced.
const FIRST_WAIT: Duration = Duration::from_millis(20);
const LAST_WAIT: Duration = Duration::from_secs(1);
/// What the first read of a copy takes.
const READ_BYTES: usize = 4 << 10;

impl Connection {
    /// Makes sure that copies can reach this side. Where the peer opens streams
    /// itself there is nothing to do.
    ///
    /// # Errors
    ///
    /// [`Error::Unsupported`] when this side parks none, before anything
    /// crosses the socket `[weida S17-24]`; the system's when none could be
    /// parked.
    pub(crate) async fn make_way_for_copies(&self) -> Result<()> {
        let Link::Unix(group) = self.link() else {
            return Ok(());
        };
        let max = self.shared().config.limits.max_parked_reverse;
        if max == 0 {
            return Err(Error::Unsupported);
        }
        let Some(parking) = group.parking() else {
            return Ok(());
        };
        // One caller does it and the others wait for that. Given up half way, it is
        // the next one's to do.
        let parked = parking.get_or_try_init(|| self.park(group, max)).await;
        parked.copied()
    }

    /// Parks up to `max` connections, at least one.
    async fn park(&self, group: &Group, max: usize) -> Result<()> {
        let mut parked = Vec::new();
        while parked.len() < max {
            match group.park_one().await {
                Ok(socket) => parked.push(socket),
                Err(error) if parked.is_empty() => return Err(error.into()),
                Err(error) => {
                    let parked = parked.len();
                    tracing::debug!(%error, parked, "failed to open all spare connections");
                    break;
                }
            }
        }
        // Not before all are there: a caller that gives up takes its own along.
        for socket in parked {
            let keep = keep(group.clone(), Some(socket));
            self.shared().tasks.spawn(keep);
        }
        Ok(())
    }

    /// Makes sure that the reports `meta` orders can reach this side, as far as
    /// that is possible: an order is not a guarantee.
    pub(crate) async fn make_way_for_reports(&self, meta: &TransferMeta) {
        if !meta.report.is_empty()
            && let Err(error) = Box::pin(self.make_way_for_copies()).await
        {
            tracing::debug!(%error, "failed to open a spare connection for reports");
        }
    }
}

/// Keeps one connection parked until the group is over.
async fn keep(group: Group, parked: Option<Socket>) {
    tokio::select! {
        biased;
        _ = group.closed() => {}
        () = park_again(&group, parked) => {}
    }
}

/// At the first byte on a connection it is handed on and another one parked.
async fn park_again(group: &Group, mut parked: Option<Socket>) {
    let exec = &group.shared().exec;
    let mut wait = FIRST_WAIT;
    loop {
        let socket = match parked.take() {
            Some(socket) => Ok(socket),
            None => group.park_one().await,
        };
        let taken = match socket {
            Ok(socket) => first_bytes(socket).await,
            Err(error) => Err(error),
        };
        match taken {
            Ok(copy) => {
                wait = FIRST_WAIT;
                // Waits while too many copies wait to be read: then the
                // publisher finds none parked, and counts its drops.
                if group.inbox().send(copy).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "spare connection lost");
                exec.sleep(wait).await;
                wait = (wait * 2).min(LAST_WAIT);
            }
        }
    }
}

async fn first_bytes(socket: Socket) -> io::Result<Inbound> {
    // Not before something is there: it may be parked for long.
    loop {
        socket.readable().await?;
        let mut early = Vec::with_capacity(READ_BYTES);
        match socket.try_read(&mut early) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => return Ok(Inbound::Stream(socket, early.into())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}
