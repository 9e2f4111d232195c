//! The scenarios that every client runs, in every MQTT version that it supports.

use futures_util::FutureExt as _;

use super::listeners::Listeners;
use super::{ClientDriver, Connect, ListenerAddress, Message, Version};

/// Runs all scenarios. A failure names its scenario and version, and does not stop the others.
pub async fn run_all<P: ClientDriver>(peer: &mut P, versions: &[Version]) {
    let gateway = Listeners::start().await;
    let mut failed = Vec::new();
    for &version in versions {
        let context = &mut Scenario {
            peer: &mut *peer,
            gateway: &gateway,
            version,
        };
        macro_rules! run_scenarios {
            ($($scenario:ident),* $(,)?) => {
                $(let scenario = std::panic::AssertUnwindSafe(context.$scenario());
                if scenario.catch_unwind().await.is_err() {
                    failed.push(format!("{} in {version:?}", stringify!($scenario)));
                })*
            };
        }
        run_scenarios![
            qos_0,
            qos_1,
            qos_2,
            retained,
            shared,
            resume,
            order_is_kept,
            all_transports_share_topics,
        ];
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// The context of a scenario: a client library, a gateway and an MQTT version.
struct Scenario<'a, P> {
    peer: &'a mut P,
    gateway: &'a Listeners,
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

impl<P: ClientDriver> Scenario<'_, P> {
    fn options_for(&self, listener: &ListenerAddress) -> Connect {
        Connect {
            listener: listener.clone(),
            version: self.version,
            clean: true,
            expiry_secs: 0,
        }
    }

    async fn exchange(&mut self, qos: u8) {
        let options = self.options_for(self.gateway.tcp());
        self.peer.connect("reader", &options).await;
        self.peer.connect("writer", &options).await;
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
        let options = self.options_for(self.gateway.tcp());
        self.peer.connect("writer", &options).await;
        let mut retained = message("kept/here", "on", 1);
        retained.retain = true;
        self.peer.publish("writer", &retained).await;
        self.peer.connect("late", &options).await;
        self.peer.subscribe("late", "kept/+", 1).await;
        assert_eq!(self.peer.receive("late").await, retained);
        self.peer.disconnect("late").await;
        self.peer.disconnect("writer").await;
    }

    /// Two members of a shared subscription receive messages round-robin, and no message reaches
    /// both.
    async fn shared(&mut self) {
        let options = self.options_for(self.gateway.tcp());
        self.peer.connect("writer", &options).await;
        for member in ["one", "two"] {
            self.peer.connect(member, &options).await;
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
        for id in ["one", "two", "writer"] {
            self.peer.disconnect(id).await;
        }
    }

    /// A resumed session receives its queued messages in order, without subscribing again.
    async fn resume(&mut self) {
        let options = self.options_for(self.gateway.tcp());
        // Each version uses its own session.
        let client_id = &format!("sleeper-{:?}", self.version);
        let persistent = Connect {
            clean: false,
            expiry_secs: 600,
            ..options.clone()
        };
        self.peer.connect(client_id, &persistent).await;
        let granted = self.peer.subscribe(client_id, "night/#", 2).await;
        assert_eq!(granted, 2);
        self.peer.disconnect(client_id).await;
        self.peer.connect("writer", &options).await;
        // The QoS 2 message is last, because some libraries deliver it only after PUBREL.
        let sent: Vec<Message> = [1, 1, 1, 2]
            .iter()
            .enumerate()
            .map(|(number, qos)| message("night/x", &number.to_string(), *qos))
            .collect();
        for message in &sent {
            self.peer.publish("writer", message).await;
        }
        self.peer.connect(client_id, &persistent).await;
        for message in &sent {
            assert_eq!(self.peer.receive(client_id).await, *message);
        }
        self.peer.disconnect(client_id).await;
        self.peer.disconnect("writer").await;
    }

    async fn order_is_kept(&mut self) {
        let options = self.options_for(self.gateway.tcp());
        self.peer.connect("reader", &options).await;
        self.peer.connect("writer", &options).await;
        self.peer.subscribe("reader", "count/#", 1).await;
        for number in 0..20 {
            let sent = message("count/x", &number.to_string(), 1);
            self.peer.publish("writer", &sent).await;
        }
        for number in 0..20 {
            let received = self.peer.receive("reader").await;
            assert_eq!(received.payload, number.to_string());
        }
        self.peer.disconnect("writer").await;
        self.peer.disconnect("reader").await;
    }

    /// Exchanges messages over TCP, TLS, WebSocket, WebSocket over TLS and a Unix socket.
    async fn all_transports_share_topics(&mut self) {
        let tcp = self.options_for(self.gateway.tcp());
        self.peer.connect("home", &tcp).await;
        self.peer.subscribe("home", "from/#", 1).await;
        for (number, listener) in self.gateway.listeners.iter().enumerate() {
            if listener.websocket && !P::WEBSOCKET {
                continue;
            }
            let options = self.options_for(listener);
            // Listeners can authenticate different principals, and a client ID belongs to one
            // principal until its session ends.
            let client_id = format!("guest-{number}");
            self.peer.connect(&client_id, &options).await;
            self.peer.subscribe(&client_id, "to/#", 1).await;
            let outbound = message("from/guest", &number.to_string(), 1);
            self.peer.publish(&client_id, &outbound).await;
            assert_eq!(self.peer.receive("home").await, outbound);
            let inbound = message("to/guest", &number.to_string(), 1);
            self.peer.publish("home", &inbound).await;
            assert_eq!(self.peer.receive(&client_id).await, inbound);
            self.peer.disconnect(&client_id).await;
        }
        self.peer.disconnect("home").await;
    }
}
