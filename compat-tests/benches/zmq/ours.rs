//! The benchmark roles implemented with `weida-zmq`.

use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_zmq::{
    Context, CurveAuth, CurveSecret, Error, PubSocket, PullSocket, PushSocket, RepSocket,
    ReqSocket, Security, SocketOptions, SubSocket,
};

use super::role::{self, RateMeter, Role, RoundTripTimer, SUBSCRIBERS, SubscriberGroup};

/// Runs a role. Measuring roles return their result, and the others run forever.
pub(crate) async fn run(
    role: Role,
    endpoint: &str,
    bytes: usize,
    window: Duration,
) -> Result<f64, Error> {
    let context = Context::new();
    // Use static data like the other implementations, to avoid contention on a reference count.
    let body = Bytes::from_static(vec![0; bytes].leak());
    match role {
        Role::Pull { curve } => {
            let pull = PullSocket::with_options(&context, security_options(curve, role))?;
            role::print_endpoint(pull.bind(endpoint)?);
            rate(&pull, RateMeter::new(bytes, window)).await
        }
        Role::Push { curve } => {
            let push = PushSocket::with_options(&context, security_options(curve, role))?;
            push.connect(endpoint)?;
            loop {
                push.send(body.clone()).await?;
            }
        }
        Role::Inproc => {
            let pull = PullSocket::new(&context)?;
            let push = PushSocket::new(&context)?;
            pull.bind("inproc://bench")?;
            push.connect("inproc://bench")?;
            let mut sending = JoinSet::new();
            sending.spawn(async move { while push.send(body.clone()).await.is_ok() {} });
            rate(&pull, RateMeter::new(bytes, window)).await
        }
        Role::Pub => {
            let publisher = publisher(&context)?;
            role::print_endpoint(publisher.bind(endpoint)?);
            publisher.wait_for_subscribers(b"", SUBSCRIBERS).await?;
            loop {
                publisher.send(body.clone()).await?;
            }
        }
        Role::Idle => {
            let publisher = publisher(&context)?;
            role::print_endpoint(publisher.bind(endpoint)?);
            std::future::pending().await
        }
        Role::Sub => {
            let (group, rates) = SubscriberGroup::new();
            let mut subscribers = JoinSet::new();
            for _ in 0..SUBSCRIBERS {
                let subscriber = SubSocket::new(&context)?;
                subscriber.subscribe("")?;
                subscriber.connect(endpoint)?;
                let group = group.clone();
                subscribers.spawn(async move {
                    let mut meter = RateMeter::new(bytes, window);
                    if subscriber.recv().await.is_ok() {
                        group.wait_for_all().await;
                    }
                    while subscriber.recv().await.is_ok() {
                        if let Some(rate) = meter.count() {
                            group.report(rate).await;
                            meter = RateMeter::new(bytes, Duration::MAX);
                        }
                    }
                });
            }
            Ok(role::sum(rates).await)
        }
        Role::Rep => {
            let mut rep = RepSocket::new(&context)?;
            role::print_endpoint(rep.bind(endpoint)?);
            loop {
                let request = rep.recv().await?;
                rep.send(request).await?;
            }
        }
        Role::Req => {
            let mut req = ReqSocket::new(&context)?;
            req.connect(endpoint)?;
            let mut timer = RoundTripTimer::new(window);
            loop {
                req.send(body.clone()).await?;
                req.recv().await?;
                if let Some(median) = timer.lap() {
                    return Ok(median);
                }
            }
        }
    }
}

async fn rate(pull: &PullSocket, mut meter: RateMeter) -> Result<f64, Error> {
    loop {
        pull.recv().await?;
        if let Some(rate) = meter.count() {
            return Ok(rate);
        }
    }
}

fn publisher(context: &Context) -> Result<PubSocket, Error> {
    let mut options = SocketOptions::default();
    options.xpub_nodrop = true;
    options.max_peers = 20_000;
    options.backlog = 1000;
    PubSocket::with_options(context, options)
}

/// Returns the options for a role. PULL is the CURVE server and accepts any client, like libzmq
/// without a ZAP handler.
fn security_options(curve: bool, role: Role) -> SocketOptions {
    let mut options = SocketOptions::default();
    if curve {
        let server = CurveSecret::from_bytes([7; 32]);
        options.security = if role == (Role::Pull { curve }) {
            Security::CurveServer {
                secret: server,
                auth: CurveAuth::Any,
            }
        } else {
            Security::CurveClient {
                secret: CurveSecret::from_bytes([9; 32]),
                server: server.public(),
            }
        };
    }
    options
}
