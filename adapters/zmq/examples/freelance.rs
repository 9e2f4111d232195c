//! Freelance: a client sends each request to several servers at once, without a broker.
//!
//! A DEALER sends round-robin, so sending one copy per server reaches each server once. Requests
//! are numbered. The client uses the first reply and discards replies to older requests.
//!
//! The example checks that every request gets the right reply while one of three servers is
//! running.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use tokio::task::JoinSet;
use weida_zmq::{Context, DealerSocket, Error as ZmqError, RepSocket, SocketOptions};

const SERVERS: usize = 3;
const REQUESTS: u32 = 60;

struct Client {
    dealer: DealerSocket,
    number: u32,
    late_replies: usize,
}

impl Client {
    fn new(context: &Context, endpoints: &[String]) -> Result<Self, ZmqError> {
        // When a stopped server's queue is full, its copies go to the other servers.
        let options = SocketOptions::new()
            .send_hwm(100)
            .recv_timeout(Duration::from_secs(5));
        let dealer = DealerSocket::with_options(context, options)?;
        for endpoint in endpoints {
            dealer.connect(endpoint)?;
        }
        Ok(Self {
            dealer,
            number: 0,
            late_replies: 0,
        })
    }

    async fn request(&mut self, request: &str) -> Result<String, ZmqError> {
        self.number += 1;
        let number = self.number.to_be_bytes();
        for _ in 0..SERVERS {
            self.dealer.send(("", number, request)).await?;
        }
        loop {
            let reply = self.dealer.recv().await?;
            match reply.frames() {
                [_, reply_number, _] if reply_number[..] == number => {
                    return Ok(reply.text(2)?.to_owned());
                }
                _ => self.late_replies += 1,
            }
        }
    }
}

/// Echoes `max_requests` requests, then stops.
async fn serve(context: Context, endpoint: String, max_requests: usize) -> Result<(), ZmqError> {
    let mut rep = RepSocket::new(&context)?;
    rep.bind(&endpoint)?;
    for _ in 0..max_requests {
        let request = rep.recv().await?;
        rep.send(request).await?;
    }
    rep.close().await;
    Ok(())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let endpoints: Vec<_> = (0..SERVERS)
        .map(|server| format!("inproc://freelance{server}"))
        .collect();
    let mut servers = JoinSet::new();
    // Two servers stop during the run.
    for (endpoint, max_requests) in endpoints.iter().zip([10, 25, usize::MAX]) {
        servers.spawn(serve(context.clone(), endpoint.clone(), max_requests));
    }
    let mut client = Client::new(&context, &endpoints)?;
    for number in 0..REQUESTS {
        let request = format!("request {number}");
        assert_eq!(client.request(&request).await?, request);
    }
    for _ in 0..2 {
        servers.join_next().await.ok_or("a server is missing")???;
    }
    assert_eq!(servers.len(), 1, "one server should still be running");
    assert!(client.late_replies > 0, "expected duplicate replies");
    // Discard the requests that wait for a stopped server.
    context.shutdown(Duration::ZERO).await;
    let late_replies = client.late_replies;
    writeln!(
        std::io::stdout(),
        "{REQUESTS} replies used, {late_replies} late replies discarded, 2 of 3 servers stopped"
    )?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn freelance_example_passes() {
    run().await.unwrap();
}
