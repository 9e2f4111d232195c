//! PUSH and PULL sockets. The gateway binds a socket for each route.

use std::collections::BTreeMap;

use bytes::Bytes;
use weida_testkit::free_address;
use zeromq::{PullSocket, PushSocket, Socket as _, SocketRecv as _, SocketSend as _, ZmqMessage};

use super::{DETAIL, Message, Peer, Places, Plan, ROUTE, Side, listener};

pub(super) const PLACES: Places = [
    "`{meta.message-deleted}`",
    "`{meta.reply-to}`",
    "`{meta.correlation-id}`",
    "`{content_type}`",
    "`{meta.message-expiry}`",
    "`{meta.message-time}`",
];

/// Returns the places in the order of their frames. The payload follows them.
fn places() -> impl Iterator<Item = &'static str> {
    PLACES.into_iter().chain([ROUTE, DETAIL])
}

/// Returns the sockets of one side, and the endpoint of each route.
fn side(routes: &[String], pattern: &str, permission: &str) -> (Side, BTreeMap<String, String>) {
    let mut tables = String::new();
    let mut endpoints = BTreeMap::new();
    for route in routes {
        let endpoint = format!("tcp://{}", free_address());
        let keys = format!("protocol = 'zmq'\nbind = '{endpoint}'\npattern = '{pattern}'");
        tables += &listener(&format!("{route}-{pattern}"), &keys, permission);
        endpoints.insert(route.clone(), endpoint);
    }
    let mut frames = Vec::from(PLACES.map(|place| place.trim_matches('`')));
    frames.extend(["{meta.route-name}", "{meta.detail}", "{payload}"]);
    let end = |route: &str| format!("socket = '{route}-{pattern}', frames = {frames:?}");
    (Side::new(tables, routes, end), endpoints)
}

pub(super) fn peer(plan: Plan<'_>) -> Peer<'_> {
    let (source, pulling) = side(&plan.sources, "pull", "publish = ['']");
    let (destination, pushing) = side(&plan.destinations, "push", "subscribe = ['']");
    Peer {
        source,
        destination,
        exchange: Box::pin(async move {
            let mut inbox = PullSocket::new();
            for endpoint in pushing.values() {
                inbox.connect(endpoint).await.unwrap();
            }
            let mut sockets = BTreeMap::new();
            for (route, endpoint) in pulling {
                let mut socket = PushSocket::new();
                socket.connect(&endpoint).await.unwrap();
                sockets.insert(route, socket);
            }
            plan.wait_for_routes().await;
            for message in &plan.outgoing {
                let socket = sockets.get_mut(&message.route()).unwrap();
                socket.send(write(message)).await.unwrap();
            }
            let mut received = Vec::new();
            while received.len() < plan.expected() {
                received.push(read(&inbox.recv().await.unwrap().into_vec()));
            }
            received
        }),
    }
}

fn write(message: &Message) -> ZmqMessage {
    let values = places().map(|place| message.get(place).unwrap_or_default());
    let frames = values
        .chain([&*message.payload])
        .map(Bytes::copy_from_slice);
    Vec::from_iter(frames).try_into().unwrap()
}

fn read(frames: &[Bytes]) -> Message {
    let mut message = Message::new(frames.last().unwrap());
    for (place, frame) in places().zip(frames) {
        message.set(place, (!frame.is_empty()).then_some(frame));
    }
    message
}
