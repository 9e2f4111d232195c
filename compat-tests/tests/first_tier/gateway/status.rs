//! The `status` command as a probe for scripts.

use weida_testkit::{Gateway, bin, run_command};

#[tokio::test(flavor = "multi_thread")]
async fn status_works_as_a_probe() {
    let gateway = Gateway::quickstart(&[]).await;
    let binary = bin("weida-gateway").unwrap();
    let line = gateway
        .process
        .stdout()
        .into_iter()
        .find(|line| line.starts_with('{'))
        .unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    let admin = ready["admin"].as_str().unwrap();
    for probe in ["--ready", "--live"] {
        let (code, out, stderr) =
            run_command(&binary, &["status", probe, "--url", admin], b"").await;
        assert_eq!(code, Some(0), "{stderr}");
        assert!(out.is_empty(), "a probe is silent");
    }
    let token = ready["token_file"].as_str().unwrap();
    let arguments = ["status", "--json", "--url", admin, "--token-file", token];
    let (code, out, _) = run_command(&binary, &arguments, b"").await;
    assert_eq!(code, Some(0));
    let status: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(
        status["detail"]["status"]["fingerprint"],
        gateway.fingerprint.as_str()
    );
    let (code, _, _) = run_command(
        &binary,
        &["status", "--ready", "--url", "http://127.0.0.1:1"],
        b"",
    )
    .await;
    assert_eq!(code, Some(7), "no gateway listens there");
}
