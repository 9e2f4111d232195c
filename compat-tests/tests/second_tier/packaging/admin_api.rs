//! The documents that the admin address serves, read by other tools.

use std::path::PathBuf;

use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, run_command};

#[tokio::test(flavor = "multi_thread")]
async fn openapi_document_is_valid() {
    let gateway = Gateway::run(&base_config("")).await;
    let document = gateway.page("/api/v1/openapi.json").await;
    gateway.write("openapi.json", &document);
    let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
    let validator = PathBuf::from(venv).join("bin/openapi-spec-validator");
    let file = gateway.path("openapi.json");
    let (code, report, errors) = run_command(validator, &[file.to_str().unwrap()], b"").await;
    assert_eq!(code, Some(0), "{report:.2000}{errors}");
}

/// Returns the media type and the body of `/metrics`.
async fn scrape(gateway: &Gateway, accept: &str) -> (String, String) {
    let header = format!("Accept: {accept}");
    let url = format!("{}/metrics", gateway.admin);
    let format = "--write-out %{stderr}%{content_type}";
    let options = format!("--silent --fail --noproxy * {format} {url} --header");
    let arguments = Vec::from_iter(options.split(' ').chain([header.as_str()]));
    let (code, body, content_type) = run_command("curl", &arguments, b"").await;
    assert_eq!(code, Some(0), "{accept}");
    let (media_type, _) = content_type.split_once(';').unwrap();
    (media_type.to_owned(), body + "\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_have_the_format_that_accept_prefers() {
    const TEXT: &str = "text/plain";
    const OPEN: &str = "application/openmetrics-text";
    let gateway = Gateway::run(&base_config("")).await;
    for (accept, expected) in [
        (String::new(), TEXT),
        ("*/*".to_owned(), TEXT),
        ("application/json".to_owned(), TEXT),
        (format!("{TEXT};version=0.0.4"), TEXT),
        (format!("{OPEN}; q=0"), TEXT),
        (format!("{OPEN};q=0.5, {TEXT}"), TEXT),
        (OPEN.to_uppercase(), OPEN),
        (
            format!("{OPEN};version=1.0.0;q=0.5,{TEXT};version=0.0.4;q=0.3,*/*;q=0.2"),
            OPEN,
        ),
    ] {
        let (media_type, body) = scrape(&gateway, &accept).await;
        assert_eq!(media_type, expected, "{accept}");
        assert_eq!(body.ends_with("# EOF\n"), expected == OPEN, "{accept}");
    }
    // This fails if a sample does not have the name of its `HELP` and `TYPE` lines.
    let (_, text) = scrape(&gateway, TEXT).await;
    let (code, _, findings) = run_command("promtool", &["check", "metrics"], text.as_bytes()).await;
    assert_eq!(code, Some(0), "{findings}");
}
