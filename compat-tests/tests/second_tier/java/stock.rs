//! Routes between brokers that have their default settings.

use serde_json::json;
use weida_compat_tests::peers::java::{Artemis, BrokerJ, Jms};
use weida_testkit::Gateway;
use weida_testkit::gateway::base_config;

#[tokio::test]
async fn queue_at_artemis_is_forwarded_to_broker_j() {
    let queue = "<address name='orders'><anycast><queue name='orders'/></anycast></address>";
    let additions = [("addresses", queue)];
    let (artemis, broker_j, mut jms) = tokio::join!(
        Artemis::start_with(&additions),
        BrokerJ::start(json!([{ "name": "orders" }])),
        Jms::start()
    );
    let _gateway = Gateway::run(&base_config(&format!(
        "[[broker]]
         name = 'artemis'
         protocol = 'amqp10'
         url = 'amqp://{}'
         [[broker]]
         name = 'qpid'
         protocol = 'amqp10'
         url = 'amqp://{}'
         [[route]]
         name = 'orders'
         from = {{ broker = 'artemis', queue = 'orders' }}
         to = {{ broker = 'qpid', queue = 'orders' }}",
        artemis.amqp, broker_j.address
    )))
    .await;
    jms.connect(artemis.amqp).await;
    jms.run(&["send", "queue:orders", "one", "region=eu"]).await;
    jms.connect(broker_j.address).await;
    jms.run(&["consumer", "orders", "queue:orders"]).await;
    let message = jms.receive("orders").await;
    assert_eq!(message[0], "one");
    assert!(message.contains(&"region=eu".to_owned()), "{message:?}");
}
