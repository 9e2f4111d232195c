//! Runs the producer against a scripted broker.

use bytes::BufMut as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use weida_engine::config::{Diagnostics, testing};

use super::*;
use crate::config::BrokerOptions;

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const API_VERSIONS: i16 = 18;
const INIT_PRODUCER_ID: i16 = 22;
const TOPIC: &str = "t";

/// The error code and the base offset of each remaining response to a batch.
type Script = Arc<Mutex<std::vec::IntoIter<(ErrorCode, i64)>>>;

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len().try_into().unwrap());
    out.put_slice(text.as_bytes());
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[i32]) {
    numbers.iter().for_each(|number| out.put_i32(*number));
}

/// Answers as the only broker of a cluster, whose topic has one partition.
async fn serve(mut socket: TcpStream, script: Script) -> std::io::Result<()> {
    loop {
        let mut request = vec![0; socket.read_u32().await? as usize];
        socket.read_exact(&mut request).await?;
        // The correlation ID.
        let mut out = request[4..8].to_vec();
        match i16::from_be_bytes([request[0], request[1]]) {
            API_VERSIONS if request[2..4] != [0, 0] => {
                out.put_i16(ErrorCode::UnsupportedVersion.to_i16());
                out.put_i32(1);
                [API_VERSIONS, 0, 0]
                    .into_iter()
                    .for_each(|n| out.put_i16(n));
            }
            API_VERSIONS => {
                out.put_i16(0);
                out.put_i32(4);
                for (key, version) in [
                    (PRODUCE, 3),
                    (METADATA, 2),
                    (API_VERSIONS, 0),
                    (INIT_PRODUCER_ID, 0),
                ] {
                    [key, version, version]
                        .into_iter()
                        .for_each(|n| out.put_i16(n));
                }
            }
            METADATA => {
                // One broker with ID 0 and no rack.
                put_numbers(&mut out, &[1, 0]);
                put_text(&mut out, "127.0.0.1");
                out.put_i32(socket.local_addr()?.port().into());
                out.put_i16(-1);
                put_text(&mut out, "cluster");
                // The controller, and one topic without an error.
                put_numbers(&mut out, &[0, 1]);
                out.put_i16(0);
                put_text(&mut out, TOPIC);
                out.put_u8(0);
                // One partition without an error: its index, leader, replicas and those in sync.
                out.put_i32(1);
                out.put_i16(0);
                put_numbers(&mut out, &[0, 0, 1, 0, 1, 0]);
            }
            // No throttling and no error, and ID 0 with epoch 0.
            INIT_PRODUCER_ID => out.put_bytes(0, 16),
            PRODUCE => {
                let (code, offset) = script.lock().next().unwrap();
                out.put_i32(1);
                put_text(&mut out, TOPIC);
                put_numbers(&mut out, &[1, 0]);
                out.put_i16(code.to_i16());
                out.put_i64(offset);
                // No time of the broker, and no throttling.
                out.put_i64(-1);
                out.put_i32(0);
            }
            key => panic!("unexpected request {key}"),
        }
        socket.write_u32(out.len().try_into().unwrap()).await?;
        socket.write_all(&out).await?;
    }
}

#[tokio::test]
async fn confirmation_with_an_earlier_offset_fails_its_record() {
    let steps = [
        (ErrorCode::None, 0, None),
        (ErrorCode::None, 1, None),
        (
            ErrorCode::InvalidRecord,
            -1,
            Some(Outcome::Refused(Refusal::Rejected)),
        ),
        (ErrorCode::None, 2, None),
        // The broker takes this batch for a copy of the last.
        (ErrorCode::None, 2, Some(Outcome::Unavailable)),
    ];
    let script = Vec::from_iter(steps.iter().map(|(code, offset, _)| (*code, *offset)));
    let script = Arc::new(Mutex::new(script.into_iter()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let section = testing::section(&format!(
        "url = 'kafka://{}'\nconnect_timeout = '60s'",
        listener.local_addr().unwrap()
    ));
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((socket, _)) = listener.accept().await {
            connections.spawn(serve(socket, Arc::clone(&script)));
        }
    });
    let config = section.reader().read(&mut Diagnostics::default()).unwrap();
    let options = BrokerOptions::default();
    let broker = Broker::new(&"b".into(), &config, &options, Duration::ZERO).unwrap();
    let client = Box::pin(broker.connect(&broker.urls[0])).await.unwrap();
    let opening = Producer::open(&client, &broker, Compression::None, Requests::Usual);
    let producer = Box::pin(opening).await.unwrap();

    for (_, _, expected) in steps {
        assert!(!producer.is_out_of_step());
        let mut record = Record::new(TOPIC, "reading");
        record.partition = Some(0);
        let confirmed = Box::pin(producer.enqueue(vec![record])).await.unwrap();
        producer.flush();
        let errors = confirmed.await;
        assert_eq!(errors.first().map(|(_, error)| classify(error)), expected);
    }
    assert!(producer.is_out_of_step());
}
