//! Lazy pirate: a client that retries a request when the reply times out.
//!
//! By default a REQ socket cannot send again until it has received a reply. With `req_relaxed` the
//! next `send` abandons the pending request, and with `req_correlate` a late reply to it is
//! ignored.
//!
//! The example checks that every request gets a reply although the server drops every third one and
//! restarts once, and that the client gives up when there is no server.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use weida_zmq::{Context, Error as ZmqError, ReqSocket, RouterSocket, SocketOptions};

const ENDPOINT: &str = "inproc://pirate";
const TRIES: usize = 10;
const TIMEOUT: Duration = Duration::from_millis(100);
const REQUESTS: usize = 9;

struct Client(ReqSocket);

impl Client {
    fn new(context: &Context) -> Result<Self, ZmqError> {
        let options = SocketOptions::new()
            .req_relaxed(true)
            .req_correlate(true)
            .recv_timeout(TIMEOUT);
        let req = ReqSocket::with_options(context, options)?;
        req.connect(ENDPOINT)?;
        Ok(Self(req))
    }

    /// Returns the reply and the number of attempts, or `None` if every attempt timed out.
    async fn request(&mut self, request: &str) -> Result<Option<(String, usize)>, ZmqError> {
        for tries in 1..=TRIES {
            self.0.send(request).await?;
            match self.0.recv().await {
                Ok(reply) => return Ok(Some((reply.text(0)?.to_owned(), tries))),
                Err(ZmqError::Again) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// Replies in upper case, drops every third request, and restarts at the fifth.
async fn serve(context: &Context) -> Result<(), ZmqError> {
    let mut router = RouterSocket::new(context)?;
    router.bind(ENDPOINT)?;
    for count in 1.. {
        let mut message = router.recv().await?;
        if count == 5 {
            router.close_within(Duration::ZERO).await;
            tokio::time::sleep(TIMEOUT * 2).await;
            router = RouterSocket::new(context)?;
            router.bind(ENDPOINT)?;
        } else if count % 3 != 0 {
            if let Some(request) = message.back_mut() {
                *request = request.to_ascii_uppercase().into();
            }
            router.send(message).await?;
        }
    }
    Ok(())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let mut client = Client::new(&context)?;
    let requesting = async {
        let mut attempts = 0;
        for number in 0..REQUESTS {
            let request = format!("request {number}");
            let (reply, tries) = client.request(&request).await?.ok_or("no server")?;
            assert_eq!(reply, request.to_uppercase());
            attempts += tries;
        }
        Ok::<_, Box<dyn Error>>(attempts)
    };
    let attempts = tokio::select! {
        attempts = requesting => attempts?,
        result = serve(&context) => return Err(format!("server: {result:?}").into()),
    };
    assert!(attempts > REQUESTS, "expected some retries");
    // `select!` has dropped the server.
    assert_eq!(client.request("anybody?").await?, None);
    // Discard the requests that wait for a stopped server.
    context.shutdown(Duration::ZERO).await;
    let line =
        format!("{REQUESTS} replies after {attempts} attempts; gave up once the server stopped");
    writeln!(std::io::stdout(), "{line}")?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn lazy_pirate_example_passes() {
    run().await.unwrap();
}
