//! Passes a transfer or a request to the endpoint at its path.

use weida_core::{ErrorCode, codes};

use super::ServedConnection;
use super::delivery::PendingDelivery;
use super::incoming::Incoming;
use super::table::EndpointHandler;
use crate::link::SendHalf;
use crate::transfer::{IncomingRequest, IncomingTransfer};

/// Delivers a one-way transfer to the endpoint that is currently registered at its path.
pub(super) fn deliver_by_path(
    connection: &ServedConnection,
    transfer: IncomingTransfer,
) -> Option<PendingDelivery> {
    let path = transfer.meta().endpoint.as_deref();
    let handler = path.and_then(|path| connection.table().get(path));
    deliver_one_way(handler, transfer)
}

/// Delivers or rejects a one-way transfer, depending on the endpoint type.
pub(super) fn deliver_one_way(
    handler: Option<EndpointHandler>,
    transfer: IncomingTransfer,
) -> Option<PendingDelivery> {
    let code = match handler {
        Some(EndpointHandler::Puller(queue)) => return queue.offer(transfer),
        Some(EndpointHandler::Raw(queue)) => return queue.offer(Incoming::Stream(transfer)),
        Some(EndpointHandler::Pair(slot)) if slot.try_claim(transfer.connection_handle()) => {
            return slot.queue.offer(transfer);
        }
        Some(EndpointHandler::Dish(inbox)) => {
            inbox.push_segment(transfer);
            return None;
        }
        Some(EndpointHandler::Pair(_)) => codes::LIMIT_EXCEEDED,
        Some(EndpointHandler::Replier(_) | EndpointHandler::Publisher) => codes::UNSUPPORTED,
        None => codes::UNKNOWN_ENDPOINT,
    };
    transfer.refuse(code);
    None
}

/// Returns whether there is an endpoint of a type that takes an exchange, or a one-way transfer.
pub(super) const fn is_served(handler: Option<&EndpointHandler>, is_exchange: bool) -> bool {
    match handler {
        Some(EndpointHandler::Raw(_)) => true,
        Some(EndpointHandler::Replier(_)) => is_exchange,
        Some(EndpointHandler::Puller(_) | EndpointHandler::Pair(_) | EndpointHandler::Dish(_)) => {
            !is_exchange
        }
        Some(EndpointHandler::Publisher) | None => false,
    }
}

/// Delivers or rejects an exchange, depending on the endpoint type.
pub(super) fn deliver_exchange(
    handler: Option<EndpointHandler>,
    transfer: IncomingTransfer,
    reply: SendHalf,
) -> Option<PendingDelivery> {
    let (stop, code) = match handler {
        Some(EndpointHandler::Replier(queue)) => {
            let is_refused = transfer.connection_handle().shared().refuses_requests();
            let request = IncomingRequest::new(transfer, reply);
            if is_refused {
                request.refuse_for_shutdown();
                return None;
            }
            return queue.offer(request);
        }
        Some(EndpointHandler::Raw(queue)) => {
            return queue.offer(Incoming::Exchange(IncomingRequest::new(transfer, reply)));
        }
        Some(
            EndpointHandler::Puller(_)
            | EndpointHandler::Pair(_)
            | EndpointHandler::Dish(_)
            | EndpointHandler::Publisher,
        ) => (codes::UNSUPPORTED, ErrorCode::Unsupported),
        None => (codes::UNKNOWN_ENDPOINT, ErrorCode::UnknownEndpoint),
    };
    // Sends ERROR and FIN on the reply half before stopping the request half, so that a requester
    // that sees both reports the typed error.
    IncomingRequest::new(transfer, reply).refuse_now(stop, code);
    None
}
