//! The MQTT broker client at Artemis.

use std::time::Duration;

use weida_testkit::eventually_some;

use crate::harness::{Gateway, TIMEOUT, base_config, http_get};
use crate::peers::{Artemis, Jms};

/// Artemis sends a copy for each matching subscription, with the identifiers of all of them.
#[tokio::test]
async fn overlapping_filters_give_each_route_one_copy() {
    let (artemis, mut jms) = tokio::join!(Artemis::start(), Jms::start());
    let mut config = format!(
        "[[broker]]\nname = 'artemis'\nurl = 'mqtt://{}'\n",
        artemis.mqtt
    );
    let routes = [
        ("archive", "['plant/7/#', 'plant/#']"),
        ("alarms", "'plant/+/alarm'"),
        ("line", "'+/7/+'"),
    ];
    for (name, filters) in routes {
        config += &format!(
            "[[route]]
             name = '{name}'
             from = {{ broker = 'artemis', topic = {filters} }}
             to = {{ broker = 'artemis', topic = 'out/{name}' }}\n"
        );
    }
    let gateway = Gateway::run(&base_config(&config)).await;
    let is_subscribed = || async {
        let page = http_get(&gateway.admin, "/api/v1/routes").await;
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut routes = page["items"].as_array().unwrap().iter();
        routes.all(|route| route["state"] == "idle").then_some(())
    };
    eventually_some(is_subscribed, TIMEOUT).await.unwrap();

    jms.connect(artemis.amqp).await;
    for (name, _) in routes {
        jms.run(&["consumer", name, &format!("topic:out.{name}")])
            .await;
    }
    // A repeated message is not a copy.
    let bodies = ["on", "on", "off", "on", "end"];
    for body in bodies {
        jms.run(&["send", "topic:plant.7.alarm", body]).await;
    }
    for (name, _) in routes {
        for body in bodies {
            assert_eq!(jms.receive(name).await[0], body, "{name}");
        }
    }
}
