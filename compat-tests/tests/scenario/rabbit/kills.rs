//! The broker and the gateway are killed while numbered messages go from a queue to a weida peer, from a weida peer to a queue, and from a
//! 1.0 client to a queue. [amqp 21 A-2] [amqp 5]

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio::time::timeout;
use weida::{Runtime, RuntimeConfig};
use weida_testkit::{Ready, eventually};

use super::{Client, World, proton};
use crate::killed::{pusher, told};
use crate::world::{PATIENCE, is_long, report};

/// Messages without an answer, of the pusher and of the script.
const WINDOW: usize = 32;
/// The default of a route.
const PREFETCH: usize = 128;
/// So that no way is done with its share before the others have begun.
const PACE: &str = "rate = { per_second = 400, burst = 32 }";

/// As a weida peer does that hears of no success: the same number again, at the next gateway if need be.
async fn push_all(numbers: Range<usize>, mut at: watch::Receiver<String>) {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let mut left: BTreeSet<usize> = numbers.collect();
    while !left.is_empty() {
        let url = at.borrow_and_update().clone();
        let work = async {
            let pusher = pusher(&runtime, &url).await.unwrap();
            let push = async |number| told(&pusher, number).await.then_some(number);
            let mut pushes = stream::iter(left.clone())
                .map(push)
                .buffer_unordered(WINDOW);
            while let Some(Some(number)) = pushes.next().await {
                left.remove(&number);
            }
        };
        tokio::select! {
            () = work => {}
            moved = at.changed() => moved.unwrap(),
        }
    }
}

/// Every number is in the queue, persistent; how many copies there are besides.
async fn doubled(client: &Client, queue: &str, messages: usize) -> usize {
    let all = client.ready(queue).await as usize;
    let mut missing: BTreeSet<usize> = (0..messages).collect();
    for taken in client.take_many(queue, all).await {
        assert_eq!(*taken.properties.delivery_mode(), Some(2));
        missing.remove(&std::str::from_utf8(&taken.data).unwrap().parse().unwrap());
    }
    assert!(missing.is_empty(), "{queue} lacks {missing:?}");
    all - messages
}

/// None is missing, and what comes twice was on its way when something died, or forgotten by the broker. Each death has its share of the
/// numbers, and comes when all three ways are at it.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_scenario_3_amqp_a02_kills_on_both_sides_lose_nothing() {
    let (messages, kills, crashes) = match is_long() {
        true => (10_000, 5, 3),
        false => (1500, 2, 1),
    };
    let mut world = World::start().await;
    let mut gateway = world.gateway(PACE).await;
    let (moved, at) = watch::channel(gateway.weida.clone());
    let deaths = kills + crashes;
    let mut forgotten = 0;
    for death in 1..=deaths {
        let numbers = (death - 1) * messages / deaths..death * messages / deaths;
        let mut marks = Vec::new();
        for route in ["in", "down", "up"] {
            let series = format!(r#"weida_gateway_route_delivered_total{{route="{route}"}}"#);
            marks.push((gateway.metric(&series).await.unwrap() + 50.0, series));
        }
        let client = world.rabbit.client().await;
        let uploads = proton("insist", world.port, "up", numbers.end)
            .arg(numbers.start.to_string())
            .ready(Ready::Line("begun".to_owned()));
        let uploads = uploads.spawn().await.unwrap();
        let dying = async {
            client.put_range("in", numbers.clone()).await;
            for (mark, series) in &marks {
                gateway.metric_reaches(series, *mark).await;
            }
            // The broker dies in the middle, with gateways before and after it.
            if death % 2 == 0 && death / 2 <= crashes {
                world.rabbit.crash_and_return().await;
                // It writes acknowledgements down when it has nothing else to do, so it delivers again what it was told before.
                forgotten += world.peer.distinct();
            } else {
                gateway.process.kill().unwrap();
                gateway = world.gateway(PACE).await;
                moved.send(gateway.weida.clone()).unwrap();
            }
        };
        let both = async { tokio::join!(push_all(numbers.clone(), at.clone()), dying) };
        timeout(PATIENCE * 8, Box::pin(both)).await.unwrap();
        let sent = uploads.line("done", PATIENCE).await;
        assert!(sent.is_some(), "{:?}", uploads.stderr());
        let all = || world.peer.distinct() == numbers.end;
        assert!(eventually(all, PATIENCE).await, "{}", world.peer.distinct());
    }
    let client = world.rabbit.client().await;
    assert!(client.is_settled("in").await);
    gateway.process.stop(PATIENCE).await.unwrap();
    assert!(client.is_settled("in").await, "no message was requeued");

    let read = world.peer.order().len() - messages;
    let pushed = doubled(&client, "down", messages).await;
    let sent = doubled(&client, "up", messages).await;
    let said = format!(
        "{messages} each: none missing; duplicates: {read} from a queue, {pushed} from weida, {sent} from the 1.0 client"
    );
    assert!(read <= deaths * PREFETCH + forgotten, "{said}");
    assert!(pushed.max(sent) <= deaths * WINDOW, "{said}");
    let what = format!(
        "AMQP: numbered messages on three routes, gateway killed {kills} times and broker {crashes}"
    );
    report(&what, &said);
}
