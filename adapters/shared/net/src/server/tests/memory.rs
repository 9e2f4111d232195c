//! Tests of what a TLS client can make a listener hold.

use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio_rustls::client::TlsStream;
use weida_engine::Principal;
use weida_engine::access::account::Accounts;

use super::*;

const KIB: usize = 1 << 10;
const RECORD_BYTES: usize = 16 * KIB;
const WAIT: Duration = Duration::from_secs(1);

struct Connection {
    client: TlsStream<DuplexStream>,
    server: ServerStream<DuplexStream>,
    tls: TlsClient,
}

impl Connection {
    async fn open(fixture: &Fixture, account: &Arc<Account>) -> Self {
        let (near, far) = duplex(64 * KIB);
        let connect = fixture
            .client(SERIAL, YEAR)
            .connect("localhost".try_into().unwrap(), far);
        let (client, accepted) = tokio::join!(connect, fixture.server.accept(near));
        let (server, tls) = accepted.unwrap();
        tls.charge_to(account);
        Self {
            client: client.unwrap(),
            server,
            tls,
        }
    }

    /// Sends all but the end of a large record, and lets the server read. Returns the end.
    async fn begin_record(&mut self) -> Vec<u8> {
        let (line, session) = self.client.get_mut();
        io::Write::write_all(&mut session.writer(), &[7; RECORD_BYTES]).unwrap();
        let mut record = Vec::new();
        session.write_tls(&mut record).unwrap();
        let end = record.split_off(RECORD_BYTES);
        line.write_all(&record).await.unwrap();
        timeout(WAIT / 100, self.server.read_u8())
            .await
            .unwrap_err();
        end
    }

    /// Returns whether the server receives the record after its `end` was sent.
    async fn finish_record(&mut self, end: &[u8]) -> bool {
        self.client.get_mut().0.write_all(end).await.unwrap();
        let mut plaintext = vec![0; RECORD_BYTES];
        let read = timeout(WAIT, self.server.read_exact(&mut plaintext)).await;
        let is_received = read.map(Result::unwrap).is_ok();
        assert!(self.server.read_u8().now_or_never().is_none());
        is_received
    }
}

fn account(memory: usize) -> Arc<Account> {
    let accounts = Arc::<Accounts>::default();
    accounts.set_max_memory(memory);
    accounts.get(&Principal::user("fleet"))
}

#[tokio::test(start_paused = true)]
async fn login_is_charged_only_while_records_are_buffered() {
    let account = account(usize::MAX);
    let mut connection = Connection::open(&Fixture::new(), &account).await;
    assert_eq!(account.memory(), 4 * KIB);
    let end = connection.begin_record().await;
    assert!(account.memory() > RECORD_BYTES);
    assert!(connection.finish_record(&end).await);
    assert_eq!(account.memory(), 4 * KIB);

    let mut written = 0;
    while let Ok(bytes) = timeout(WAIT, connection.server.write(&[0; 8 * KIB])).await {
        written += bytes.unwrap();
    }
    assert!((8 * KIB..=12 * KIB).contains(&account.memory()));
    assert!(written <= 64 * KIB + 8 * KIB, "{written}");
    let mut output = vec![0; written];
    let (read, flushed) = tokio::join!(
        connection.client.read_exact(&mut output),
        connection.server.flush()
    );
    read.and(flushed).unwrap();
    assert_eq!(account.memory(), 4 * KIB);
    drop(connection.server);
    assert_eq!(account.memory(), 0);
}

#[tokio::test(start_paused = true)]
async fn unfinished_records_stop_at_the_sum_of_their_login_and_then_take_turns() {
    const MEMORY: usize = 512 * KIB;
    let fixture = Fixture::new();
    let account = account(MEMORY);
    let mut fleet = Vec::new();
    for _ in 0..30 {
        fleet.push(Connection::open(&fixture, &account).await);
    }
    let mut ends = Vec::new();
    for connection in &mut fleet {
        ends.push(connection.begin_record().await);
    }
    assert!(account.memory() <= MEMORY / 4 * 3 + 3 * RECORD_BYTES);
    let first_waiting = fleet
        .iter()
        .position(|connection| connection.tls.is_waiting());
    let with_turn = first_waiting.unwrap() - 1;

    assert!(!fleet[29].finish_record(&ends[29]).await);
    fleet[29].tls.set_has_turn(true);
    assert!(fleet[29].finish_record(&[]).await);

    let error = fleet[with_turn].server.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    fleet.remove(with_turn);
    ends.remove(with_turn);
    for index in with_turn..28 {
        assert!(fleet[index].finish_record(&ends[index]).await);
    }
}

#[tokio::test(start_paused = true)]
async fn client_hello_may_have_16_kib() {
    let fixture = Fixture::new();
    for (records, is_refused) in [(16, false), (17, true)] {
        let (near, mut far) = duplex(64 * KIB);
        let mut hello = vec![1, 0, 0xff, 0, 3, 3];
        hello.resize(records * KIB, 0);
        for part in hello.chunks(KIB) {
            far.write_all(&[0x16, 3, 1, 4, 0]).await.unwrap();
            far.write_all(part).await.unwrap();
        }
        let result = timeout(WAIT, fixture.server.accept(near)).await;
        let error = result.ok().map(|result| result.unwrap_err().to_string());
        assert_eq!(error, is_refused.then(|| HelloTooLong.to_string()));
    }
}
