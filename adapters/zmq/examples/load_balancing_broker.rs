//! Load-balancing broker: each request goes to the worker that has been idle the longest.
//!
//! A `proxy` between ROUTER and DEALER distributes requests round-robin, even to busy workers. This
//! broker has a ROUTER on both sides and keeps a queue of workers that have reported as ready.
//!
//! The example checks that each client gets its own replies and that the slow worker gets fewer jobs.

use std::collections::VecDeque;
use std::error::Error;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_zmq::{Context, Error as ZmqError, Message, ReqSocket, RouterSocket};

const CLIENTS: usize = 5;
const QUESTIONS: usize = 8;
const READY: &str = "ready";
const FRONT: &str = "inproc://clients";
const BACK: &str = "inproc://workers";

/// Messages to and from a worker have the frames `[worker ID, "", client ID, "", body]`.
async fn broker(front: RouterSocket, back: RouterSocket) -> Result<(), ZmqError> {
    let mut idle: VecDeque<Bytes> = VecDeque::new();
    loop {
        tokio::select! {
            // Requests stay queued until a worker is idle.
            question = front.recv(), if !idle.is_empty() => {
                let Some(worker) = idle.pop_front() else { continue };
                let mut frames = vec![worker, Bytes::new()];
                frames.extend(question?.into_frames());
                back.send(Message::multipart(frames)).await?;
            }
            answer = back.recv() => {
                let mut frames = answer?.into_frames();
                let answer = frames.split_off(2);
                idle.extend(frames.into_iter().next());
                if answer[0] != READY {
                    front.send(Message::multipart(answer)).await?;
                }
            }
        }
    }
}

async fn work(context: Context, pause: Duration) -> Result<usize, ZmqError> {
    let mut worker = ReqSocket::new(&context)?;
    worker.connect(BACK)?;
    worker.send(READY).await?;
    let mut done = 0;
    // A REQ socket cannot receive a second job before it has answered the first.
    while let Ok(job) = worker.recv().await {
        tokio::time::sleep(pause).await; // simulates the work
        let mut answer = job.into_frames();
        if let Some(question) = answer.last_mut() {
            *question = question.to_ascii_uppercase().into();
        }
        done += 1;
        worker.send(Message::multipart(answer)).await?;
    }
    Ok(done)
}

async fn ask(context: Context, client: usize) -> Result<(), ZmqError> {
    let mut req = ReqSocket::new(&context)?;
    req.connect(FRONT)?;
    for number in 0..QUESTIONS {
        let question = format!("client {client} request {number}");
        req.send(question.clone()).await?;
        assert_eq!(
            req.recv().await?.first(),
            question.to_uppercase().as_bytes()
        );
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let (front, back) = (RouterSocket::new(&context)?, RouterSocket::new(&context)?);
    front.bind(FRONT)?;
    back.bind(BACK)?;
    let (mut workers, mut clients) = (JoinSet::new(), JoinSet::new());
    for pause in [1, 20] {
        let pause = Duration::from_millis(pause);
        let context = context.clone();
        workers.spawn(async move { (pause, work(context, pause).await) });
    }
    for client in 0..CLIENTS {
        clients.spawn(ask(context.clone(), client));
    }
    let all_asked = async {
        while let Some(asked) = clients.join_next().await {
            asked??;
        }
        Ok::<_, Box<dyn Error>>(())
    };
    tokio::select! {
        asked = all_asked => asked?,
        ended = broker(front, back) => return Err(format!("broker: {ended:?}").into()),
    }
    context.shutdown(Duration::from_secs(1)).await;
    let mut done = Vec::new();
    while let Some(worker) = workers.join_next().await {
        let (pause, count) = worker?;
        done.push((pause, count?));
    }
    done.sort_unstable();
    assert_eq!(
        done.iter().map(|(_, count)| count).sum::<usize>(),
        CLIENTS * QUESTIONS
    );
    assert!(
        done[0].1 > done[1].1,
        "the fast worker should do more: {done:?}"
    );
    writeln!(
        std::io::stdout(),
        "jobs per worker, as (time per job, count): {done:?}"
    )?;
    Ok(())
}
