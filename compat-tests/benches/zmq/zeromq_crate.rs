//! The benchmark roles implemented with the `zeromq` crate. PUB/SUB is omitted, because one of
//! eight concurrent subscribers occasionally receives nothing.

use std::time::Duration;

use bytes::Bytes;
use zeromq::{
    PullSocket, PushSocket, RepSocket, ReqSocket, Socket, SocketRecv, SocketSend, ZmqError,
    ZmqMessage,
};

use super::role::{self, RateMeter, Role, RoundTripTimer};

/// Runs a role. Measuring roles return their result, and the others run forever.
pub(crate) async fn run(
    role: Role,
    endpoint: &str,
    bytes: usize,
    window: Duration,
) -> Result<f64, ZmqError> {
    // The crate accepts only 0 as a wildcard port.
    let endpoint = endpoint.replace(":*", ":0");
    let body = Bytes::from_static(vec![0; bytes].leak());
    let message = || ZmqMessage::from(body.clone());
    match role {
        Role::Pull { curve: false } => {
            let mut pull = PullSocket::new();
            role::print_endpoint(pull.bind(&endpoint).await?);
            let mut meter = RateMeter::new(bytes, window);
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
            role::print_endpoint(rep.bind(&endpoint).await?);
            loop {
                let request = rep.recv().await?;
                rep.send(request).await?;
            }
        }
        Role::Req => {
            let mut req = ReqSocket::new();
            req.connect(&endpoint).await?;
            let mut timer = RoundTripTimer::new(window);
            loop {
                req.send(message()).await?;
                req.recv().await?;
                if let Some(median) = timer.lap() {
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
