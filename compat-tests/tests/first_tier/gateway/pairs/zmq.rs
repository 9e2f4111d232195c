//! PUSH and PULL sockets of the `zeromq` crate, connected to sockets that the gateway binds.

use weida_testkit::free_address;
use zeromq::{PullSocket, PushSocket, Socket as _, SocketRecv as _, SocketSend as _};

use super::{Incoming, Outgoing, RouteEndFixture};

fn listener(name: &str, pattern: &str, permission: &str) -> (String, String) {
    let endpoint = format!("tcp://{}", free_address());
    let tables = format!(
        "[[listener]]\nname = '{name}'\nprotocol = 'zmq'\nbind = '{endpoint}'\n\
         pattern = '{pattern}'\nauth = ['anonymous']\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = '{name}'\n{permission} = ['']"
    );
    (tables, endpoint)
}

pub(crate) async fn source(mut outgoing: Outgoing) -> RouteEndFixture {
    let (tables, endpoint) = listener("source", "pull", "publish");
    let end = RouteEndFixture::new(tables, "{ socket = 'source' }", async move {
        let mut socket = PushSocket::new();
        socket.connect(&endpoint).await.unwrap();
        while let Some(payload) = outgoing.recv().await {
            socket.send(payload.into()).await.unwrap();
        }
    });
    RouteEndFixture {
        acknowledges: false,
        ..end
    }
}

pub(crate) async fn destination(incoming: Incoming) -> RouteEndFixture {
    let (tables, endpoint) = listener("destination", "push", "subscribe");
    let end = RouteEndFixture::new(tables, "{ socket = 'destination' }", async move {
        let mut socket = PullSocket::new();
        socket.connect(&endpoint).await.unwrap();
        loop {
            let frames = socket.recv().await.unwrap().into_vec();
            incoming
                .send(frames.last().unwrap().to_vec())
                .await
                .unwrap();
        }
    });
    RouteEndFixture {
        acknowledges: false,
        ..end
    }
}
