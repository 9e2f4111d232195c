//! Senders that want their links to outlive their connections. [amqp 8]

use weida_amqp::amqp10::Termini;
use weida_amqp::amqp10::codec::{Attach, DeliveryState, Expiry, Role, Source, Target, Value};
use weida_amqp::amqp10::config::DurableTerminus;
use weida_bridge::Pattern;

use crate::client::{Client, message};
use crate::limits::fabric;
use crate::resuming::store;
use crate::world::{World, config};

async fn start(keeps: bool, strict: bool) -> World {
    let mut config = config(&[("in", Pattern::Push)]);
    if keeps {
        config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
    }
    config.listener.options.anonymous_sessions = keeps;
    config.listener.options.amqp.strict_terminus = strict;
    config.termini = Some(Termini::load(store()).await.unwrap());
    World::start(fabric(), config).await
}

fn lasting(durable: u32) -> Target {
    Target::Node {
        address: Some("in".into()),
        durable,
        expiry: Expiry::Never,
        timeout_secs: 0,
        dynamic: false,
        capabilities: Vec::new(),
    }
}

fn sender(durable: u32, unsettled: Option<Value>) -> Attach {
    Attach {
        source: Some(Source::default()),
        target: Some(lasting(durable)),
        unsettled,
        ..Attach::new("s", 0, Role::Sender)
    }
}

#[tokio::test]
async fn amqp_8_a_sender_is_told_what_lasts_or_refused() {
    let no = || Err("amqp:not-implemented".into());
    for (keeps, strict, asked, expected) in [
        (false, false, 2, Ok(Target::node(Some("in")))),
        (false, true, 0, no()),
        (false, true, 1, no()),
        (true, false, 2, Ok(lasting(1))),
        (true, true, 1, Ok(lasting(1))),
        (true, true, 2, no()),
    ] {
        let world = start(keeps, strict).await;
        let mut client = Client::connect(world.addr).await;
        let answer = client.attach(sender(asked, None)).await;
        assert_eq!(
            answer.map(|it| it.target.unwrap()),
            expected,
            "{keeps} {strict} {asked}"
        );
        world.stop().await;
    }
}

/// At a gateway that has just started. [amqp 14: N25]
#[tokio::test]
async fn amqp_n25_a_sender_that_resumes_sends_again_what_it_has() {
    for keeps in [true, false] {
        let world = start(keeps, false).await;
        let mut client = Client::connect(world.addr).await;
        let unsettled = Value::Map(vec![(Value::Binary(vec![0; 4].into()), Value::Null)]);
        let answer = client.attach(sender(1, Some(unsettled))).await;
        if keeps {
            assert_eq!(answer.unwrap().unsettled, Some(Value::Map(Vec::new())));
            let id = client.send(0, &message("a", "1")).await;
            assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
        } else {
            assert_eq!(&*answer.unwrap_err(), "amqp:not-found");
        }
        world.stop().await;
    }
}
