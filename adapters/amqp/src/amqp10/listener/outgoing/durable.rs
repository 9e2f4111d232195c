//! Sends on a durable link, whose messages are stored first.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::{LinkFeed, OutgoingLinks};
use crate::amqp10::codec::ErrorBody;
use crate::amqp10::listener::durable_link::{LocalUnsettled, ReadyTransfer, StoreWrite};
use crate::amqp10::listener::shared::ListenerShared;
use crate::amqp10::routes::listener::{DeliveryResult, OutgoingAddress};
use crate::amqp10::state::{Connection, LinkId};

impl OutgoingLinks {
    /// Sends the next ready transfer of a durable link.
    pub(super) fn send_stored(
        &mut self,
        link: LinkId,
        connection: &mut Connection,
        shared: &ListenerShared,
    ) {
        let Some(LinkFeed::Durable(durable)) =
            self.links.get_mut(&link).map(|state| &mut state.feed)
        else {
            return;
        };
        let (delivery, tag) = match durable.ready.pop_front() {
            None => return,
            Some(ReadyTransfer::Settle(tag)) => {
                let sent = connection.send_tagged(link, Bytes::new(), true, Some(tag.clone()));
                if sent.is_none() {
                    durable.ready.push_front(ReadyTransfer::Settle(tag));
                }
                return;
            }
            Some(ReadyTransfer::Message(delivery, tag)) => (*delivery, tag),
        };
        let address = Arc::clone(&durable.address);
        let Some(message) = OutgoingAddress::encode(&delivery, Instant::now()) else {
            self.stored_bytes -= delivery.bytes();
            return address.expire(delivery);
        };
        if !connection.fits(link, message.len()) {
            self.stored_bytes -= delivery.bytes();
            return address.reject_too_large(delivery, message.len());
        }
        match connection.send_tagged(link, message, false, Some(tag.clone())) {
            Some(id) => {
                shared.metrics.sent.inc();
                self.stored_bytes -= delivery.bytes() - delivery.stored_bytes();
                self.in_flight.insert((link, id), (address, delivery));
            }
            // The client has withdrawn its credit.
            None => durable
                .ready
                .push_front(ReadyTransfer::Message(Box::new(delivery), tag)),
        }
    }

    /// Handles a completed store write. If it failed, returns the error to detach the link with.
    pub(super) fn on_stored(&mut self, written: StoreWrite) -> Option<ErrorBody> {
        let StoreWrite {
            link,
            generation,
            mut delivery,
            tag,
            result,
        } = written;
        let feed = self.links.get_mut(&link).map(|state| &mut state.feed);
        if let Some(LinkFeed::Durable(durable)) = feed
            && durable.generation == generation
        {
            durable.writing -= 1;
            match result {
                Ok(row) => durable.address.mark_stored(&mut delivery, row),
                // The message may come from a spool that fills the store. Its route keeps it until
                // the client settles it, as on a link that is not durable.
                Err(error) if error.kind() == "full" => {}
                Err(error) => {
                    self.stored_bytes -= delivery.bytes();
                    let address = &durable.address;
                    address.on_settled(delivery, &DeliveryResult::Unsent, self.client);
                    return Some(LocalUnsettled::store_error(&error));
                }
            }
            let transfer = ReadyTransfer::Message(Box::new(delivery), tag);
            durable.ready.push_back(transfer);
            return None;
        }
        self.stored_bytes -= delivery.bytes();
        let mut detached = self.detached.iter();
        let index = detached.position(|(durable, _)| durable.generation == generation)?;
        let (durable, is_closed) = &mut self.detached[index];
        durable.writing -= 1;
        let is_retained = result.is_ok() && !*is_closed;
        if let Ok(row) = result {
            durable.address.mark_stored(&mut delivery, row);
        }
        if !is_retained {
            let address = &durable.address;
            address.on_settled(delivery, &DeliveryResult::Unsent, self.client);
        }
        if durable.writing == 0 {
            let (durable, is_closed) = self.detached.swap_remove(index);
            if is_closed {
                durable.close();
            }
        }
        None
    }
}
