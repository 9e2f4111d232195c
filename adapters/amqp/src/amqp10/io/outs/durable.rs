//! Sending on a link whose messages are written down first. [amqp 8]

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::Outcome;

use super::{Feed, Outs};
use crate::amqp10::codec::ErrorBody;
use crate::amqp10::io::host::Host;
use crate::amqp10::io::kept::{Ready, Unsettled, Written};
use crate::amqp10::state::{Connection, LinkId};
use crate::bridge::{Outflow, Said};

impl Outs {
    /// Sends what a link that is kept has ready.
    pub(super) fn send_kept(&mut self, link: LinkId, connection: &mut Connection, host: &Host) {
        let Some(Feed::Keep(kept)) = self.links.get_mut(&link).map(|out| &mut out.feed) else {
            return;
        };
        let (owed, tag) = match kept.ready.pop_front() {
            None => return,
            Some(Ready::Over(tag)) => {
                let sent = connection.send_as(link, Bytes::new(), true, Some(tag.clone()));
                if sent.is_none() {
                    kept.ready.push_front(Ready::Over(tag));
                }
                return;
            }
            Some(Ready::Message(owed, tag)) => (*owed, tag),
        };
        let outlet = Arc::clone(&kept.outlet);
        let Some(message) = Outflow::encode(&owed, Instant::now()) else {
            self.owed_bytes -= owed.bytes();
            return outlet.finish(owed, Outcome::Expired);
        };
        if !connection.fits(link, message.len()) {
            self.owed_bytes -= owed.bytes();
            return outlet.too_large(owed, message.len());
        }
        match connection.send_as(link, message, false, Some(tag.clone())) {
            Some(id) => {
                host.metrics.sent.inc();
                self.owed.insert((link, id), (outlet, owed));
            }
            // Its credit is gone meanwhile.
            None => kept.ready.push_front(Ready::Message(Box::new(owed), tag)),
        }
    }

    /// A message is on the disk, or cannot be; then its link has to go, with this error.
    pub(super) fn written(&mut self, written: Written, host: &Host) -> Option<ErrorBody> {
        let Written {
            link,
            kept: number,
            mut owed,
            tag,
            result,
        } = written;
        let here = self.links.get_mut(&link).map(|out| &mut out.feed);
        if let Some(Feed::Keep(kept)) = here
            && kept.number == number
        {
            kept.writing -= 1;
            match result {
                Ok(row) => {
                    kept.outlet.keep(&mut owed, row);
                    kept.ready.push_back(Ready::Message(Box::new(owed), tag));
                    return None;
                }
                Err(error) => {
                    self.owed_bytes -= owed.bytes();
                    let outlet = &kept.outlet;
                    outlet.settled(owed, &Said::Unsent, self.client, &host.metrics);
                    return Some(Unsettled::refused(&error));
                }
            }
        }
        self.owed_bytes -= owed.bytes();
        let mut leaving = self.leaving.iter();
        let at = leaving.position(|(kept, _)| kept.number == number)?;
        let (kept, ended) = &mut self.leaving[at];
        kept.writing -= 1;
        let waits = result.is_ok() && !*ended;
        if let Ok(row) = result {
            kept.outlet.keep(&mut owed, row);
        }
        if !waits {
            let outlet = &kept.outlet;
            outlet.settled(owed, &Said::Unsent, self.client, &host.metrics);
        }
        if kept.writing == 0 {
            let (kept, ended) = self.leaving.swap_remove(at);
            if ended {
                kept.end();
            }
        }
        None
    }
}
