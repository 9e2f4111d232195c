//! Credentials that expire by the system clock.

use std::time::{Duration, SystemTime};

use weida_mqtt::codec::ReasonCode;
use weida_mqtt::config::AuthMethod;
use weida_testkit::wait_for;

use crate::common::users::{ann, config, received_topics, subscribed_bob};
use crate::common::{Client, TestServer};

#[tokio::test]
async fn will_is_published_when_the_token_expires() {
    let mut config = config("#");
    config.listeners[0].common.auth = vec![AuthMethod::Jwt];
    let server = TestServer::with_config(config).await;
    let mut bob = subscribed_bob(&server).await;
    let token = "t".repeat(4096);
    server.users.set("ann", &token);
    let expiry = SystemTime::now() + Duration::from_secs(1);
    server.users.set_expiry("ann", expiry);
    let options = ann().login("ann", &token).will("will", "x", None);
    let mut client = Client::connect(server.addr, options).await;
    wait_for("the expiry", || SystemTime::now() > expiry).await;
    server.security.sweep();
    let code = client.wait_closed().await;
    assert_eq!(code, Some(ReasonCode::MaximumConnectTime));
    assert_eq!(received_topics(&mut bob).await, ["will"]);
}
