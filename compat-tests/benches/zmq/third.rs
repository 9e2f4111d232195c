//! The `zeromq` crate in the roles that it is measured in. Of eight subscribers at once, now and then one never hears its publisher.

use std::time::Duration;

use bytes::Bytes;
use zeromq::{
    PullSocket, PushSocket, RepSocket, ReqSocket, Socket, SocketRecv, SocketSend, ZmqError,
    ZmqMessage,
};

use super::role::{self, Meter, Role, Watch};

/// Plays a role until it has measured, or for ever.
pub(crate) async fn play(
    role: Role,
    endpoint: &str,
    bytes: usize,
    window: Duration,
) -> Result<f64, ZmqError> {
    // It knows no wildcard for a port but 0.
    let endpoint = endpoint.replace(":*", ":0");
    let body = Bytes::from_static(vec![0; bytes].leak());
    let message = || ZmqMessage::from(body.clone());
    match role {
        Role::Pull { curve: false } => {
            let mut pull = PullSocket::new();
            role::say(pull.bind(&endpoint).await?);
            let mut meter = Meter::new(bytes, window);
            loop {
                pull.recv().await?;
                if let Some(rate) = meter.count() {
                    return Ok(rate);
                }
            }
        }
        Role::Push { curve: false } => {
            let mut push = PushSocket::new();
            push.connect(&endpoint).await?;
            loop {
                push.send(message()).await?;
            }
        }
        Role::Rep => {
            let mut rep = RepSocket::new();
            role::say(rep.bind(&endpoint).await?);
            loop {
                let request = rep.recv().await?;
                rep.send(request).await?;
            }
        }
        Role::Req => {
            let mut req = ReqSocket::new();
            req.connect(&endpoint).await?;
            let mut watch = Watch::new(window);
            loop {
                req.send(message()).await?;
                req.recv().await?;
                if let Some(median) = watch.lap() {
                    return Ok(median);
                }
            }
        }
        Role::Pull { .. }
        | Role::Push { .. }
        | Role::Pub
        | Role::Sub
        | Role::Inproc
        | Role::Idle => Err(ZmqError::Other("unsupported role")),
    }
}
