//! Reimplements the checks of the Paho interoperability suites. They run against the gateway binary
//! with `conformance.toml`, the configuration that is also used for those suites.

mod common;
mod limits;
mod sessions;
mod v5;

use weida_mqtt::codec::Version::{V5, V311};

use crate::common::conformance::{TestGateway, run_cases};

#[tokio::test]
async fn paho_behaviours_of_3_1_1() {
    let gateway = TestGateway::start().await;
    run_cases!(gateway, V311, common: [
        basic,
        retained_messages,
        zero_length_client_id,
        overlapping_subscriptions,
        subscribe_failure,
        dollar_topics,
        unsubscribe,
    ], sessions: [
        offline_message_queueing,
        redelivery_on_reconnect,
    ]);
}

#[tokio::test]
async fn paho_behaviours_of_5_0() {
    let gateway = TestGateway::start().await;
    run_cases!(gateway, V5, common: [
        basic,
        retained_messages,
        zero_length_client_id,
        overlapping_subscriptions,
        subscribe_failure,
        dollar_topics,
        unsubscribe,
    ], v5: [
        will_message,
        user_properties_in_order,
        payload_format_and_content_type,
        no_local,
        retain_as_published,
        retain_handling,
        subscription_identifiers,
        request_and_response,
        shared_subscriptions,
    ], limits: [
        client_topic_alias,
        server_topic_alias,
        maximum_packet_size,
        server_keep_alive,
        flow_control_toward_the_client,
        flow_control_toward_the_server,
        will_delay_ends_with_the_session,
    ], sessions: [
        offline_message_queueing,
        redelivery_on_reconnect,
    ]);
}
