//! Sockets as `Stream` and `Sink`, and behind the `SocketSend` and `SocketRecv` traits.

use std::time::Duration;

use futures_util::{FutureExt, SinkExt, StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_zmq::{
    Context, DealerSocket, Error, Message, PullSocket, PushSocket, RepSocket, ReqSocket,
    RouterSocket, SocketOptions, SocketRecv, SocketSend, XPubEvent, XPubSocket, XSubSocket,
};

use crate::sockets::support::with_timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_and_stream_keep_the_order_under_backpressure() {
    let context = Context::new();
    let options = SocketOptions::new().send_hwm(2).recv_hwm(2);
    let pull = PullSocket::with_options(&context, options.clone()).unwrap();
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect(pull.bind("inproc://numbers").unwrap())
        .unwrap();
    let numbers = || (0..2000_u32).map(|number| Message::from(number.to_be_bytes()));
    let mut sending = JoinSet::new();
    sending.spawn(stream::iter(numbers()).map(Ok).forward(push));
    let received: Vec<_> = with_timeout(pull.take(2000).try_collect()).await.unwrap();
    assert!(received.into_iter().eq(numbers()));
    sending.join_next().await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn timeouts_apply_to_each_item() {
    let limit = Duration::from_secs(3);
    let options = SocketOptions::new().send_timeout(limit).recv_timeout(limit);
    let context = Context::new();
    let mut dealer = DealerSocket::with_options(&context, options).unwrap();
    let start = Instant::now();
    for _ in 0..2 {
        assert_eq!(dealer.next().await, Some(Err(Error::Again)));
        let sent = SinkExt::send(&mut dealer, "late".into()).await;
        assert_eq!(sent, Err(Error::Again));
    }
    assert_eq!(start.elapsed(), limit * 4);

    let mut peer = DealerSocket::new(&context).unwrap();
    dealer.connect(peer.bind("inproc://peer").unwrap()).unwrap();
    SinkExt::send(&mut dealer, "in time".into()).await.unwrap();
    assert_eq!(peer.next().await, Some(Ok("in time".into())));
}

#[tokio::test]
async fn stream_ends_when_the_context_shuts_down() {
    let context = Context::new();
    let mut pull = PullSocket::new(&context).unwrap();
    assert_eq!(pull.next().now_or_never(), None);
    let both = async { tokio::join!(pull.next(), context.shutdown(Duration::ZERO)) };
    assert_eq!(with_timeout(both).await.0, None);
}

#[tokio::test]
async fn stream_ends_after_it_has_reported_a_refusal() {
    let context = Context::new();
    let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new()).unwrap();
    let subscriber = XSubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("inproc://feed").unwrap();
    subscriber.connect(endpoint).unwrap();
    subscriber.try_send("\x01secret").unwrap();
    let event = with_timeout(publisher.next()).await;
    assert!(matches!(event, Some(Ok(XPubEvent::Subscribe { .. }))));
    publisher.refuse("no").unwrap();
    let items: Vec<_> = with_timeout(subscriber.collect()).await;
    assert!(
        matches!(items[..], [Err(Error::Refused { .. })]),
        "{items:?}"
    );
}

async fn echo_once(mut socket: impl SocketRecv + SocketSend) -> Result<(), Error> {
    let message = socket.recv().await?;
    socket.send(message).await
}

#[tokio::test]
async fn generic_code_serves_different_socket_types() {
    let context = Context::new();
    let rep = RepSocket::new(&context).unwrap();
    let mut router = RouterSocket::new(&context).unwrap();
    let mut req = ReqSocket::new(&context).unwrap();
    req.connect(rep.bind("inproc://rep").unwrap()).unwrap();
    req.connect(router.bind("inproc://router").unwrap())
        .unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(echo_once(rep));
    req.send("to REP").await.unwrap();
    assert_eq!(with_timeout(req.recv()).await.unwrap()[0], "to REP");
    req.send("to ROUTER").await.unwrap();
    with_timeout(echo_once(&mut router)).await.unwrap();
    assert_eq!(with_timeout(req.recv()).await.unwrap()[0], "to ROUTER");
}
