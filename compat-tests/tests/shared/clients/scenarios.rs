//! The list: every row is run by every client, in every version that it speaks.

use futures_util::FutureExt as _;

use super::peer::{Connect, Door, Message, Peer, Version};
use super::world::World;

/// Runs every row; a failure names client version and row, and does not keep the others from running.
pub(crate) async fn run_all<P: Peer>(peer: &mut P, versions: &[Version]) {
    let world = World::start().await;
    let mut failed = Vec::new();
    for &version in versions {
        let stage = &mut Stage {
            peer: &mut *peer,
            world: &world,
            version,
        };
        macro_rules! rows {
            ($($row:ident),* $(,)?) => {
                $(if std::panic::AssertUnwindSafe(stage.$row()).catch_unwind().await.is_err() {
                    failed.push(format!("{} in {version:?}", stringify!($row)));
                })*
            };
        }
        rows![
            qos_0,
            qos_1,
            qos_2,
            retained,
            shared,
            resume,
            order_is_kept,
            every_door_leads_to_the_same_house,
        ];
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// One client library, one gateway, one version.
struct Stage<'a, P> {
    peer: &'a mut P,
    world: &'a World,
    version: Version,
}

fn message(topic: &str, payload: &str, qos: u8) -> Message {
    Message {
        topic: topic.to_owned(),
        payload: payload.to_owned(),
        qos,
        retain: false,
    }
}

impl<P: Peer> Stage<'_, P> {
    fn through(&self, door: &Door) -> Connect {
        Connect {
            door: door.clone(),
            version: self.version,
            clean: true,
            expiry_secs: 0,
        }
    }

    async fn exchange(&mut self, qos: u8) {
        let how = self.through(self.world.tcp());
        self.peer.connect("reader", &how).await;
        self.peer.connect("writer", &how).await;
        let granted = self.peer.subscribe("reader", "plant/+/temp", qos).await;
        assert_eq!(granted, qos);
        let sent = message("plant/7/temp", "21.5 °C", qos);
        self.peer.publish("writer", &sent).await;
        assert_eq!(self.peer.receive("reader").await, sent);
        self.peer.disconnect("writer").await;
        self.peer.disconnect("reader").await;
    }

    async fn qos_0(&mut self) {
        self.exchange(0).await;
    }

    async fn qos_1(&mut self) {
        self.exchange(1).await;
    }

    async fn qos_2(&mut self) {
        self.exchange(2).await;
    }

    async fn retained(&mut self) {
        let how = self.through(self.world.tcp());
        self.peer.connect("writer", &how).await;
        let mut kept = message("kept/here", "on", 1);
        kept.retain = true;
        self.peer.publish("writer", &kept).await;
        self.peer.connect("late", &how).await;
        self.peer.subscribe("late", "kept/+", 1).await;
        assert_eq!(self.peer.receive("late").await, kept);
        self.peer.disconnect("late").await;
        self.peer.disconnect("writer").await;
    }

    /// Two members of a group take turns, and nothing reaches both.
    async fn shared(&mut self) {
        let how = self.through(self.world.tcp());
        self.peer.connect("writer", &how).await;
        for member in ["one", "two"] {
            self.peer.connect(member, &how).await;
            let granted = self.peer.subscribe(member, "$share/team/jobs/+", 1).await;
            assert_eq!(granted, 1);
        }
        let jobs: Vec<String> = (0..6).map(|number| number.to_string()).collect();
        for job in &jobs {
            self.peer
                .publish("writer", &message("jobs/x", job, 1))
                .await;
        }
        let mut seen = Vec::new();
        for member in ["one", "two"] {
            for _ in 0..3 {
                seen.push(self.peer.receive(member).await.payload);
            }
        }
        seen.sort_unstable();
        assert_eq!(seen, jobs);
        for who in ["one", "two", "writer"] {
            self.peer.disconnect(who).await;
        }
    }

    /// Whoever returns finds what came meanwhile, in its order, and need not subscribe again.
    async fn resume(&mut self) {
        let how = self.through(self.world.tcp());
        // The next version's turn must not find this session.
        let sleeper = &format!("sleeper-{:?}", self.version);
        let sleeping = Connect {
            clean: false,
            expiry_secs: 600,
            ..how.clone()
        };
        self.peer.connect(sleeper, &sleeping).await;
        let granted = self.peer.subscribe(sleeper, "night/#", 2).await;
        assert_eq!(granted, 2);
        self.peer.disconnect(sleeper).await;
        self.peer.connect("writer", &how).await;
        // The one of QoS 2 last: some libraries show such a message only when its exchange is over.
        let sent: Vec<Message> = [1, 1, 1, 2]
            .iter()
            .enumerate()
            .map(|(number, qos)| message("night/x", &number.to_string(), *qos))
            .collect();
        for message in &sent {
            self.peer.publish("writer", message).await;
        }
        self.peer.connect(sleeper, &sleeping).await;
        for message in &sent {
            assert_eq!(self.peer.receive(sleeper).await, *message);
        }
        self.peer.disconnect(sleeper).await;
        self.peer.disconnect("writer").await;
    }

    async fn order_is_kept(&mut self) {
        let how = self.through(self.world.tcp());
        self.peer.connect("reader", &how).await;
        self.peer.connect("writer", &how).await;
        self.peer.subscribe("reader", "count/#", 1).await;
        for number in 0..20 {
            let sent = message("count/x", &number.to_string(), 1);
            self.peer.publish("writer", &sent).await;
        }
        for number in 0..20 {
            let came = self.peer.receive("reader").await;
            assert_eq!(came.payload, number.to_string());
        }
        self.peer.disconnect("writer").await;
        self.peer.disconnect("reader").await;
    }

    /// TCP, TLS, WebSocket, WebSocket over TLS and a Unix socket, each way.
    async fn every_door_leads_to_the_same_house(&mut self) {
        let tcp = self.through(self.world.tcp());
        self.peer.connect("home", &tcp).await;
        self.peer.subscribe("home", "from/#", 1).await;
        for (number, door) in self.world.doors.iter().enumerate() {
            if door.websocket && !P::WEBSOCKET {
                continue;
            }
            let how = self.through(door);
            // Each door knows it by another name, and an id belongs to one of them until its session is over.
            let guest = format!("guest-{number}");
            self.peer.connect(&guest, &how).await;
            self.peer.subscribe(&guest, "to/#", 1).await;
            let there = message("from/guest", &number.to_string(), 1);
            self.peer.publish(&guest, &there).await;
            assert_eq!(self.peer.receive("home").await, there);
            let back = message("to/guest", &number.to_string(), 1);
            self.peer.publish("home", &back).await;
            assert_eq!(self.peer.receive(&guest).await, back);
            self.peer.disconnect(&guest).await;
        }
        self.peer.disconnect("home").await;
    }
}
