//! The MQTT broker client at Artemis.

use std::path::Path;
use std::time::Duration;

use weida_compat_tests::peers::java::{Artemis, Jms};
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, eventually_some};

/// Starts a gateway whose routes, given by name and filters, publish to `out/NAME`.
async fn start(folder: &Path, artemis: &Artemis, keys: &str, routes: &[(&str, &str)]) -> Gateway {
    let mut config = format!(
        "[[broker]]\nname = 'artemis'\nurl = 'mqtt://{}'\n{keys}\n",
        artemis.mqtt
    );
    for (name, filters) in routes {
        config += &format!(
            "[[route]]
             name = '{name}'
             from = {{ broker = 'artemis', topic = {filters} }}
             to = {{ broker = 'artemis', topic = 'out/{name}' }}\n"
        );
    }
    let gateway = Gateway::run_in(folder.to_owned(), &base_config(&config)).await;
    let is_subscribed = || async {
        let page = gateway.page("/api/v1/routes").await;
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut routes = page["items"].as_array().unwrap().iter();
        routes
            .all(|route| route["state"] == "idle" || route["state"] == "flowing")
            .then_some(())
    };
    eventually_some(is_subscribed, TIMEOUT).await.unwrap();
    gateway
}

#[tokio::test]
async fn overlapping_and_edited_filters_work_at_artemis() {
    let (artemis, mut jms) = tokio::join!(Artemis::start(), Jms::start());
    jms.connect(artemis.amqp).await;
    let routes = [
        ("archive", "['plant/7/#', 'plant/#']"),
        ("alarms", "'plant/+/alarm'"),
        ("line", "'+/7/+'"),
    ];
    for (name, _) in routes {
        jms.run(&["consumer", name, &format!("topic:out.{name}")])
            .await;
    }
    each_route_gets_one_copy(&artemis, &mut jms, "", &routes).await;
    let one_session = "mqtt.client_id = 'shared'";
    each_route_gets_one_copy(&artemis, &mut jms, one_session, &routes[..2]).await;
    edited_filter_keeps_its_backlog(&artemis, &mut jms).await;
}

/// Artemis sends a copy for each matching subscription, with the identifiers of all of them.
async fn each_route_gets_one_copy(
    artemis: &Artemis,
    jms: &mut Jms,
    keys: &str,
    routes: &[(&str, &str)],
) {
    let folder = tempfile::tempdir().unwrap();
    let _gateway = start(folder.path(), artemis, keys, routes).await;
    // A repeated message is not a copy. Artemis can swap messages that are in flight together.
    for body in ["on", "on", "off", "on", "end"] {
        jms.run(&["send", "topic:plant.7.alarm", body]).await;
        for (name, _) in routes {
            assert_eq!(jms.receive(name).await[0], body, "{name} {keys}");
        }
    }
}

/// Artemis deletes the queue of a subscription at UNSUBSCRIBE.
async fn edited_filter_keeps_its_backlog(artemis: &Artemis, jms: &mut Jms) {
    let folder = tempfile::tempdir().unwrap();
    let keys = "mqtt.receive_maximum = 4";
    let mut gateway = start(folder.path(), artemis, keys, &[("line", "'yard/7'")]).await;
    gateway.process.stop(TIMEOUT).await.unwrap();
    let mut missing = Vec::from_iter((0..100).map(|number| number.to_string()));
    for number in &missing {
        jms.run(&["send", "topic:yard.7", number]).await;
    }
    let _gateway = start(folder.path(), artemis, keys, &[("line", "'yard/#'")]).await;
    while !missing.is_empty() {
        let message = jms.receive("line").await;
        missing.retain(|number| *number != message[0]);
    }
}
