//! Tests of child process management.

use super::*;

fn shell(script: &str) -> ProcessBuilder {
    Process::builder("/bin/sh").args(["-c", script])
}

#[tokio::test]
async fn process_is_ready_after_the_expected_line() {
    let process = shell("echo starting; echo up on 7 >&2; exec sleep 60")
        .ready(Ready::Line("up on".into()))
        .spawn()
        .await
        .unwrap();
    assert_eq!(process.stderr(), ["up on 7"]);
    assert_eq!(
        process.wait_for_line("starting", TIMEOUT).await.unwrap(),
        "starting"
    );
    assert_eq!(process.stdout(), ["starting"]);
}

#[tokio::test]
async fn drop_reaps_the_process_and_removes_its_directory() {
    let process = shell("echo ready; exec sleep 60")
        .ready(Ready::Line("ready".into()))
        .spawn()
        .await
        .unwrap();
    let pid = process.pid();
    let dir = process.dir().to_owned();
    assert!(Path::new(&format!("/proc/{pid}")).exists() && dir.is_dir());
    drop(process);
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
    assert!(!dir.exists());
}

#[tokio::test]
async fn process_that_ignores_sigterm_is_killed() {
    let process = shell("trap '' TERM; echo ready; while :; do sleep 0.05; done")
        .ready(Ready::Line("ready".into()))
        .grace(Duration::from_millis(200))
        .spawn()
        .await
        .unwrap();
    let pid = process.pid();
    let transcript = process.transcript().clone();
    let started = Instant::now();
    drop(process);
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
    assert!(
        started.elapsed() >= Duration::from_millis(150),
        "the grace period was cut short"
    );
    assert!(transcript.find(|entry| entry.frame == "SIGTERM").is_some());
}

#[tokio::test]
async fn stop_returns_the_exit_code() {
    let mut process =
        shell("trap 'echo bye; exit 7' TERM; echo ready; while :; do sleep 0.05; done")
            .ready(Ready::Line("ready".into()))
            .spawn()
            .await
            .unwrap();
    let status = process.stop(TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(7));
    assert_eq!(process.stdout(), ["ready", "bye"]);
    assert!(process.signal(Signal::Term).is_err());
}

#[tokio::test]
async fn early_exit_error_includes_the_output() {
    let failed = shell("echo cannot bind >&2; exit 3")
        .ready(Ready::Line("up".into()))
        .spawn()
        .await;
    let text = failed.unwrap_err().to_string();
    assert!(
        text.contains("ended before it was ready") && text.contains("cannot bind"),
        "{text}"
    );
}

#[tokio::test]
async fn readiness_timeout_stops_the_process() {
    let failed = shell("echo $$; exec sleep 60")
        .ready(Ready::Check(Box::new(|_| false)))
        .ready_within(Duration::from_millis(300))
        .spawn()
        .await;
    let SpawnError::NotReady { transcript, .. } = failed.unwrap_err() else {
        panic!("expected SpawnError::NotReady")
    };
    let pid = transcript
        .lines()
        .find_map(|line| line.trim().rsplit(' ').next()?.parse::<u32>().ok())
        .unwrap();
    assert!(wait_for_exit(pid, Duration::ZERO).await);
}

#[tokio::test]
async fn missing_program_is_named_in_the_error() {
    let failed = Process::builder("/no/such/program")
        .spawn()
        .await
        .unwrap_err();
    assert_eq!(failed.to_string(), "program cannot be started");
}

#[tokio::test]
async fn ready_on_a_port_waits_for_the_listener() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let process = shell("exec sleep 60")
        .ready(Ready::Port(addr))
        .spawn()
        .await
        .unwrap();
    drop(process);
    let failed = shell("exec sleep 60")
        .ready(Ready::Port(crate::free_address()))
        .ready_within(Duration::from_millis(200))
        .spawn()
        .await;
    assert!(matches!(failed, Err(SpawnError::NotReady { .. })));
}

#[tokio::test]
async fn stdin_environment_and_directory_reach_the_process() {
    let mut process = shell("pwd; echo $COLOUR; cat; echo end")
        .env("COLOUR", "blue")
        .spawn()
        .await
        .unwrap();
    process.write_stdin(b"through\n").unwrap();
    process.close_stdin();
    assert!(process.wait(TIMEOUT).await.unwrap().unwrap().success());
    let dir = std::fs::canonicalize(process.dir()).unwrap();
    assert_eq!(
        process.stdout(),
        [dir.to_str().unwrap(), "blue", "through", "end"]
    );
    assert!(process.write_stdin(b"x").is_err());
}

#[tokio::test]
async fn stop_and_cont_signals_reach_the_process() {
    // An `exec` would reset the memory statistics at an unknown time.
    let mut process = shell("echo ready; read line")
        .ready(Ready::Line("ready".into()))
        .spawn()
        .await
        .unwrap();
    let state = |pid: u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.rsplit(')')
            .next()
            .unwrap()
            .trim()
            .chars()
            .next()
            .unwrap()
    };
    let pid = process.pid();
    process.signal(Signal::Stop).unwrap();
    assert!(eventually(|| state(pid) == 'T', TIMEOUT).await);
    process.signal(Signal::Cont).unwrap();
    assert!(eventually(|| state(pid) != 'T', TIMEOUT).await);
    let resident = process.resident_bytes().unwrap();
    assert!(resident > 0);
    assert!(process.peak_resident_bytes().unwrap() >= resident);
}

#[tokio::test]
async fn output_without_line_ends_is_bounded_and_recorded() {
    let mut process = shell("head -c 300000 /dev/zero | tr '\\0' x")
        .spawn()
        .await
        .unwrap();
    assert!(process.wait(TIMEOUT).await.unwrap().unwrap().success());
    assert!((4..10).contains(&process.stdout().len()));
}
