//! The cases and what each must reach.

use weida_compat_tests::figures::{Aim, Better, Third};

use super::ends::PAYLOAD_BYTES;
use super::harness::{self, Contender, Options};
use super::{limit, peers, streams, subjects};

type Case = harness::Case<Work>;

/// What a case does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// Copies of a subject to a weida subscriber.
    SubjectToWeida,
    /// Copies of a weida publisher to a subject.
    WeidaToSubject,
    /// From a consumer to a weida puller, acknowledged with an answer of the server.
    StreamToWeida,
    /// From a weida pusher into a stream, told when the stream has it.
    WeidaToStream,
    /// From an MQTT client to a subject; at QoS 1 through a stream, as nats-server does it.
    MqttToSubject { qos: u8 },
}

const fn case(name: &'static str, peer: &'static str, ratio: f64, work: Work) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        peer,
        third: match work {
            Work::MqttToSubject { .. } => None,
            _ => Some(Third::limit("minimal relay")),
        },
        aim: Aim {
            ratio: Some(ratio),
            of_third: None,
            at_most: None,
        },
        work,
    }
}

const ALONE: &str = "the slower of NATS alone and weida alone";
const ASYNC_NATS: &str = "async-nats";
const ITS_LISTENER: &str = "nats-server's MQTT listener";

/// All of them; payloads are 128 B, and 64 B from MQTT.
pub(crate) const CASES: &[Case] = &[
    case("subject to weida", ALONE, 0.8, Work::SubjectToWeida),
    case("weida to subject", ALONE, 0.8, Work::WeidaToSubject),
    case(
        "stream to weida, acknowledgements answered",
        ASYNC_NATS,
        0.8,
        Work::StreamToWeida,
    ),
    case("weida to stream", ASYNC_NATS, 0.9, Work::WeidaToStream),
    case(
        "MQTT to subject, QoS 0",
        ITS_LISTENER,
        1.0,
        Work::MqttToSubject { qos: 0 },
    ),
    case(
        "MQTT to subject through a stream, QoS 1",
        ITS_LISTENER,
        1.0,
        Work::MqttToSubject { qos: 1 },
    ),
];

/// One sample; `None` when this contender has no such case.
pub(crate) async fn run(
    work: Work,
    contender: Contender,
    options: &Options,
) -> Result<Option<f64>, String> {
    let length = options.length();
    match (work, contender) {
        (Work::SubjectToWeida, Contender::Third) => limit::subject_to_weida(length).await,
        (Work::WeidaToSubject, Contender::Third) => limit::weida_to_subject(length).await,
        (Work::StreamToWeida, Contender::Third) => limit::stream_to_weida(length).await,
        (Work::WeidaToStream, Contender::Third) => limit::weida_to_stream(length).await,
        (Work::MqttToSubject { .. }, Contender::Third) => return Ok(None),
        (Work::SubjectToWeida, Contender::Ours) => subjects::into_weida(length).await,
        (Work::WeidaToSubject, Contender::Ours) => subjects::out_of_weida(length).await,
        (Work::SubjectToWeida | Work::WeidaToSubject, Contender::Peer) => {
            let server = subjects::server_alone(length).await?;
            let runtime = peers::weida_alone(PAYLOAD_BYTES, length).await?;
            Ok(server.min(runtime))
        }
        (Work::StreamToWeida, Contender::Ours) => streams::into_weida(length).await,
        (Work::StreamToWeida, Contender::Peer) => streams::pulled(length, None).await,
        (Work::WeidaToStream, Contender::Ours) => streams::out_of_weida(length).await,
        (Work::WeidaToStream, Contender::Peer) => streams::published(length).await,
        (Work::MqttToSubject { qos }, Contender::Ours) => {
            subjects::from_gateways_mqtt(length, qos).await
        }
        (Work::MqttToSubject { qos }, Contender::Peer) => {
            subjects::from_servers_mqtt(length, qos).await
        }
    }
    .map(Some)
}
