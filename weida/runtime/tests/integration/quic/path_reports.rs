//! Tests of malformed REPORT streams, on which a peer sends its statistics of the network path. See
//! `docs/internals/wire-protocol.md#report`.

use weida::{Limits, RuntimeConfig};

use crate::common::raw::{RawClient, close_code, is_alive, open_uni, send_uni};
use crate::common::{Server, test_config, with_timeout};

/// The default HELLO with the path report capability.
const REPORTING_HELLO: &[u8] = &[
    0x57, 0x00, 0x11, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x81, 0x02, 0x04, 0x80,
];

const REPORT_FRAME: [u8; 4] = [0x57, 8, 1, 0xA0];

async fn connect_with_reports() -> (Server, RawClient) {
    let server = Server::with_config(RuntimeConfig {
        limits: Limits {
            path_report: true,
            ..Limits::default()
        },
        ..test_config()
    })
    .await;
    let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    send_uni(&raw.connection, REPORTING_HELLO).await;
    (server, raw)
}

/// Covers an oversized, a truncated and a malformed record, and a second REPORT stream.
#[tokio::test]
async fn malformed_report_closes_the_connection() {
    let records: [&[u8]; 4] = [
        &[0x41, 1, 0xA0],
        &[0x10, 0xA4, 0],
        &[0x03, 0xA0, 0, 0],
        &[0x01, 0x80],
    ];
    for record in records {
        let (_server, raw) = connect_with_reports().await;
        send_uni(&raw.connection, &[&REPORT_FRAME, record].concat()).await;
        assert_eq!(close_code(&raw.connection).await, 2, "{record:02X?}");
    }
    let (_server, raw) = connect_with_reports().await;
    let _first = open_uni(&raw.connection, &REPORT_FRAME).await;
    let _second = open_uni(&raw.connection, &REPORT_FRAME).await;
    assert_eq!(close_code(&raw.connection).await, 2);
}

/// Covers records split into single bytes, unknown keys and a stream reset.
#[tokio::test]
async fn unusual_but_valid_report_is_accepted() {
    let (server, raw) = connect_with_reports().await;
    let mut stream = open_uni(&raw.connection, &REPORT_FRAME).await;
    for byte in [0x04, 0xA1, 0x18, 0x40, 0x05, 0x01, 0xA0] {
        with_timeout(stream.write_all(&[byte])).await.unwrap();
    }
    stream.reset(3u32.into()).unwrap();
    let replier = server.listener.replier("/echo").unwrap();
    let serve = async {
        let request = replier.accept().await.unwrap();
        let reply = request.reply(weida::TransferMeta::default()).await.unwrap();
        drop(reply.finish().unwrap());
    };
    let (alive, ()) =
        with_timeout(async { tokio::join!(is_alive(&raw.connection, "/echo"), serve) }).await;
    assert!(alive);
}
