//! Clone: replicate a key-value table to clients that can join at any time.
//!
//! Clients push updates to the server (PUSH to PULL), which numbers and publishes them (PUB). A new
//! replica subscribes first, then requests a snapshot (DEALER to ROUTER), and applies only the
//! updates that are newer than the snapshot.
//!
//! The example checks that a replica that joins mid-stream ends up with the server's table, and
//! applies each update once and in order.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write;

use tokio::task::JoinSet;
use weida_zmq::{
    Context, DealerSocket, Error as ZmqError, Message, PubSocket, PullSocket, PushSocket,
    RouterSocket, SubSocket,
};

const UPDATE_COUNT: u64 = 2000;
const SNAPSHOTS: &str = "inproc://snapshots";
const UPDATES: &str = "inproc://updates";
const COLLECTOR: &str = "inproc://collector";
const TOPIC: &str = "table.";

type Table = BTreeMap<String, String>;

fn text(frame: &[u8]) -> String {
    String::from_utf8_lossy(frame).into_owned()
}

fn number(frame: &[u8]) -> u64 {
    frame.try_into().map_or(0, u64::from_be_bytes)
}

struct Server {
    snapshots: RouterSocket,
    updates: PubSocket,
    collector: PullSocket,
    table: Table,
    sequence: u64,
}

impl Server {
    fn new(context: &Context) -> Result<Self, ZmqError> {
        let server = Self {
            snapshots: RouterSocket::new(context)?,
            updates: PubSocket::new(context)?,
            collector: PullSocket::new(context)?,
            table: Table::new(),
            sequence: 0,
        };
        server.snapshots.bind(SNAPSHOTS)?;
        server.updates.bind(UPDATES)?;
        server.collector.bind(COLLECTOR)?;
        Ok(server)
    }

    async fn run(&mut self) -> Result<(), ZmqError> {
        loop {
            tokio::select! {
                change = self.collector.recv() => {
                    let change = change?;
                    let [key, value] = change.frames() else { continue };
                    self.sequence += 1;
                    self.table.insert(text(key), text(value));
                    let topic = [TOPIC.as_bytes(), key].concat();
                    self.updates.send((topic, self.sequence.to_be_bytes(), value)).await?;
                }
                request = self.snapshots.recv() => {
                    let request = request?;
                    // The snapshot is a single message, so it arrives whole or not at all.
                    let mut snapshot = Message::from((&request[0], self.sequence.to_be_bytes()));
                    snapshot.extend(self.table.iter().flat_map(|(key, value)| [key, value]));
                    self.snapshots.send(snapshot).await?;
                }
            }
        }
    }
}

/// Replicates the table. Returns it with the snapshot's sequence number.
async fn replicate(context: Context) -> Result<(Table, u64), ZmqError> {
    let updates = SubSocket::new(&context)?;
    updates.subscribe(TOPIC)?;
    updates.connect(UPDATES)?;
    updates.wait_for_peers(1).await?;
    // Wait for an update before requesting the snapshot, so that no update falls between the two.
    let first = updates.recv().await?;
    let snapshots = DealerSocket::new(&context)?;
    snapshots.connect(SNAPSHOTS)?;
    snapshots.send("snapshot").await?;
    let snapshot = snapshots.recv().await?;
    let snapshot_sequence = number(&snapshot[0]);
    let mut last = snapshot_sequence;
    let mut table: Table = snapshot[1..]
        .chunks_exact(2)
        .map(|pair| (text(&pair[0]), text(&pair[1])))
        .collect();
    let mut change = first;
    loop {
        let [topic, count, value] = change.frames() else {
            return Err(ZmqError::MissingFrame {
                index: change.len(),
            });
        };
        let count = number(count);
        if count > last {
            assert_eq!(count, last + 1, "an update is missing");
            last = count;
            table.insert(text(&topic[TOPIC.len()..]), text(value));
        }
        if last == UPDATE_COUNT {
            return Ok((table, snapshot_sequence));
        }
        change = updates.recv().await?;
    }
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let mut server = Server::new(&context)?;
    let mut tasks = JoinSet::new();
    let change = PushSocket::new(&context)?;
    change.connect(COLLECTOR)?;
    let scenario = async {
        for count in 0..UPDATE_COUNT {
            if count % (UPDATE_COUNT / 4) == 0 {
                tasks.spawn(replicate(context.clone()));
            }
            let pair = [format!("key {}", count % 97), format!("value {count}")];
            change.send(pair).await?;
            tokio::task::yield_now().await;
        }
        let mut replicas = Vec::new();
        while let Some(replica) = tasks.join_next().await {
            replicas.push(replica??);
        }
        Ok::<_, Box<dyn Error>>(replicas)
    };
    let replicas = tokio::select! {
        replicas = scenario => replicas?,
        result = server.run() => return Err(format!("server: {result:?}").into()),
    };
    let mut joined_at: Vec<_> = replicas
        .iter()
        .map(|(_, snapshot_sequence)| *snapshot_sequence)
        .collect();
    joined_at.sort_unstable();
    assert!(replicas.iter().all(|(table, _)| *table == server.table));
    assert!(
        joined_at.len() == 4 && joined_at[3] > UPDATE_COUNT / 2,
        "{joined_at:?}"
    );
    writeln!(
        std::io::stdout(),
        "all replicas match the server; they joined at updates {joined_at:?}"
    )?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn clone_example_passes() {
    run().await.unwrap();
}
