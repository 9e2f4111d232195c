//! An intact row that the gateway cannot decode stays in place, and holds up only its owner.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use weida_engine::store::{Table, record};
use weida_store::{Directory, Options, Write, Writer};
use weida_testkit::raw_mqtt::{Client, connect, puback, publish, session};
use weida_testkit::{Gateway, TIMEOUT};

use super::Contents;
use super::support::copy_folder;

/// The CONNACK return code "Server unavailable".
const UNAVAILABLE: u8 = 3;

type Rows = BTreeMap<Bytes, Bytes>;

fn open_store(folder: &Path) -> Writer {
    let files = Directory::new(folder.join("data/store"));
    Writer::open(Arc::new(files), Options::default()).unwrap()
}

fn read(folder: &Path, table: Table) -> Rows {
    let range = table.all();
    let store = open_store(folder);
    let rows = store
        .reader()
        .scan(&range.start, range.end.as_deref(), usize::MAX);
    let rows = rows.unwrap().into_iter();
    rows.map(|row| (row.key, row.value.unwrap())).collect()
}

fn write(folder: &Path, rows: &Rows) {
    let mut store = open_store(folder);
    let batch = rows.iter().map(|(key, value)| Write::Put(key, value));
    store.append([batch]).unwrap();
    store.close().unwrap();
}

/// Returns the key that a row's checksum includes. A spare copy has the checksum of its original.
fn sealed_key(key: &Bytes) -> Bytes {
    match (Table::of(key), &key[1..]) {
        (Some(Table::Spare), session) if session.len() == 16 => Table::Session.join(&[session]),
        (Some(Table::Spare), filter) => Table::Filter.join(&[filter]),
        _ => key.clone(),
    }
}

/// Makes each of the `tables` undecodable for one run, in which its client must be refused. With
/// the original rows back, nothing may be missing.
async fn survives(contents: Contents, tables: &[(Table, Option<&str>)]) {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    copy_folder(&contents.saved_folder("0.2.0"), folder);
    for (run, &(table, waiting_client)) in tables.iter().enumerate() {
        let originals = read(folder, table);
        assert!(!originals.is_empty(), "the folder has no {table:?}");
        let mut undecodable = Rows::new();
        for (key, value) in &originals {
            // The runs alternate between an unknown encoding and a later version.
            let version = if run % 2 == 0 { value[0] } else { 200 };
            let row = record::seal(&sealed_key(key), vec![version, 0xff]);
            undecodable.insert(key.clone(), row);
        }
        write(folder, &undecodable);

        let mut gateway = Gateway::builder_in(folder).start().await;
        let port = gateway.mqtt_port;
        gateway.wait_for_log("STO012").await;
        if run == 0 {
            gateway
                .wait_for_page("/api/v1/status", "store_undecodable", TIMEOUT)
                .await;
        }
        if let Some(client_id) = waiting_client {
            let (_, code) = session(port, &connect(client_id, None)).await;
            assert_eq!(code, UNAVAILABLE, "{table:?}");
        }
        let mut other = Client::connect(port, "other").await;
        other.send(&publish("unrelated", 1, b"")).await;
        other.expect_bytes(&puback(1)).await;
        other.disconnect().await;
        assert_eq!(gateway.sum("weida_gateway_store_errors_total").await, 0.0);
        gateway.stop().await;

        assert_eq!(read(folder, table), undecodable, "{table:?}");
        write(folder, &originals);
    }
    contents.expect(Gateway::builder_in(folder)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_routes_queues_links_and_the_gateway_stay() {
    let tables = [
        Table::Spool,
        Table::DeadLetter,
        Table::Subscription,
        Table::Terminus,
        Table::Unsettled,
        Table::Retained,
        Table::Gateway,
        Table::Meta,
    ];
    survives(Contents::Stopped, &tables.map(|table| (table, None))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_mqtt_sessions_stay_and_only_their_clients_are_refused() {
    let tables = [
        (Table::Session, Some("member")),
        (Table::Spare, Some("heir")),
        (Table::Filter, Some("member")),
        (Table::Queue, Some("once")),
        (Table::Body, Some("first")),
        (Table::Received, Some("sender")),
        (Table::Will, Some("mortal")),
        (Table::Group, None),
    ];
    survives(Contents::Crashed, &tables).await;
}
