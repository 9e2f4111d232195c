//! Load-balancing broker: each request goes to the worker that has been idle the longest.
//!
//! A `proxy` between ROUTER and DEALER distributes requests round-robin, even to busy workers. This
//! broker has a ROUTER on both sides and keeps a queue of workers that have reported as ready.
//!
//! The example checks that each client gets its own replies and that the slow worker gets fewer
//! jobs.

use std::collections::VecDeque;
use std::error::Error;
use std::io::Write;
use std::time::Duration;

use tokio::task::JoinSet;
use weida_zmq::{Bytes, Context, Error as ZmqError, ReqSocket, RouterSocket};

const CLIENTS: usize = 5;
const REQUESTS: usize = 8;
const READY: &str = "ready";
const FRONT: &str = "inproc://clients";
const BACK: &str = "inproc://workers";

/// Messages to and from a worker have the frames `[worker ID, "", client ID, "", body]`.
async fn broker(front: RouterSocket, back: RouterSocket) -> Result<(), ZmqError> {
    let mut idle: VecDeque<Bytes> = VecDeque::new();
    loop {
        tokio::select! {
            // Requests stay queued until a worker is idle.
            request = front.recv(), if !idle.is_empty() => {
                let Some(worker) = idle.pop_front() else { continue };
                let mut request = request?;
                request.push_front("");
                request.push_front(worker);
                back.send(request).await?;
            }
            envelope = back.recv() => {
                let mut envelope = envelope?;
                let reply = envelope.split_off(2);
                idle.extend(envelope.pop_front());
                if reply.frames() != [READY] {
                    front.send(reply).await?;
                }
            }
        }
    }
}

async fn run_worker(context: Context, job_time: Duration) -> Result<usize, ZmqError> {
    let mut worker = ReqSocket::new(&context)?;
    worker.connect(BACK)?;
    worker.send(READY).await?;
    let mut done = 0;
    // A REQ socket cannot receive a second job before it has replied to the first.
    while let Ok(mut job) = worker.recv().await {
        tokio::time::sleep(job_time).await; // simulates the work
        if let Some(request) = job.back_mut() {
            *request = request.to_ascii_uppercase().into();
        }
        done += 1;
        worker.send(job).await?;
    }
    Ok(done)
}

async fn run_client(context: Context, client: usize) -> Result<(), ZmqError> {
    let mut req = ReqSocket::new(&context)?;
    req.connect(FRONT)?;
    for number in 0..REQUESTS {
        let request = format!("client {client} request {number}");
        req.send(&request).await?;
        assert_eq!(req.recv().await?.text(0)?, request.to_uppercase());
    }
    Ok(())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let front = RouterSocket::new(&context)?;
    let back = RouterSocket::new(&context)?;
    front.bind(FRONT)?;
    back.bind(BACK)?;
    let mut workers = JoinSet::new();
    let mut clients = JoinSet::new();
    for job_time in [1, 20] {
        let job_time = Duration::from_millis(job_time);
        let context = context.clone();
        workers.spawn(async move { (job_time, run_worker(context, job_time).await) });
    }
    for client in 0..CLIENTS {
        clients.spawn(run_client(context.clone(), client));
    }
    let all_clients = async {
        while let Some(result) = clients.join_next().await {
            result??;
        }
        Ok::<_, Box<dyn Error>>(())
    };
    tokio::select! {
        result = all_clients => result?,
        result = broker(front, back) => return Err(format!("broker: {result:?}").into()),
    }
    context.shutdown(Duration::from_secs(1)).await;
    let mut done = Vec::new();
    while let Some(worker) = workers.join_next().await {
        let (job_time, count) = worker?;
        done.push((job_time, count?));
    }
    done.sort_unstable();
    assert_eq!(
        done.iter().map(|(_, count)| count).sum::<usize>(),
        CLIENTS * REQUESTS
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

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn load_balancing_broker_example_passes() {
    run().await.unwrap();
}
