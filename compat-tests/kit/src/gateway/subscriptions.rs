//! Waits for the routes that read from a broker.

use serde_json::Value;

use super::Gateway;
use crate::{TIMEOUT, eventually_some};

/// The reason that a broker or a route shows until its first attempt has a result.
const NOT_REACHED: &str = "the broker was not reached yet";
/// The reason that a route from an MQTT broker shows between CONNACK and SUBACK.
const NO_SUBACK: &str = "waiting for the broker to acknowledge the subscription";

impl Gateway {
    /// Waits until each route from a broker has subscribed, or shows why it has not. A broker that
    /// is down or refuses therefore causes no delay.
    ///
    /// This does not cover a ZeroMQ or weida publisher, which acknowledges no subscription, nor the
    /// rebalance of a Kafka consumer group.
    pub async fn wait_for_subscriptions(&self) {
        let poll = || async {
            let status = self.try_status().await;
            (!status.as_ref().is_some_and(is_subscribing)).then_some(())
        };
        if eventually_some(poll, TIMEOUT).await.is_none() {
            let status = self.get("status").await;
            panic!("a route has not subscribed: {status}");
        }
    }
}

fn is_subscribing(status: &Value) -> bool {
    let list = |key: &str| status[key].as_array().into_iter().flatten();
    let has_failed =
        |broker: &Value| broker["state"] != "running" && broker["reason"] != NOT_REACHED;
    list("routes").any(|route| {
        let broker_at = |end: &str| {
            list("brokers").find(|broker| broker["name"] == route["definition"][end]["broker"])
        };
        let Some(source) = broker_at("from") else {
            return false;
        };
        // The backlog of a resumed session arrives before SUBACK, and may be blocked.
        if has_failed(source) || route["received"] != 0 {
            return false;
        }
        if route["reason"] == NOT_REACHED {
            // Once the source's broker is connected, the reason may be that of the destination.
            source["reason"] == NOT_REACHED || !broker_at("to").is_some_and(has_failed)
        } else {
            route["reason"] == NO_SUBACK
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_first_attempt_without_a_result_is_awaited() {
        for (state, broker_reason, route_reason, is_awaited) in [
            ("connecting", Some(NOT_REACHED), Some(NOT_REACHED), true),
            ("running", None, Some(NOT_REACHED), true),
            ("running", None, Some(NO_SUBACK), true),
            ("running", None, None, false),
            ("running", None, Some("not authorized"), false),
            ("connecting", Some("refused"), Some("refused"), false),
            ("broken", Some("no password"), Some(NOT_REACHED), false),
        ] {
            let status = json!({
                "brokers": [{ "name": "b", "state": state, "reason": broker_reason }],
                "routes": [{
                    "definition": { "from": { "broker": "b" } },
                    "reason": route_reason,
                    "received": 0,
                }],
            });
            assert_eq!(is_subscribing(&status), is_awaited, "{status}");
        }
    }
}
