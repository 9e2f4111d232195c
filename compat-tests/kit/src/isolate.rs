//! Process isolation for tests that use process-wide state.

use crate::clean_command;

/// Returns `true` if the calling test is the only one in its process. Otherwise, runs the test in a
/// child process and returns `false`, and the caller should return immediately.
///
/// `cargo test` runs tests as threads of one process, where they share the allocator's counters,
/// the panic hook and `tracing`'s callsite cache.
///
/// # Panics
/// If the test fails in the child process.
#[must_use]
pub fn in_own_process() -> bool {
    const CHILD: &str = "WEIDA_TEST_ISOLATED";
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("main");
    let is_set = |variable| std::env::var_os(variable).is_some();
    if is_set("NEXTEST") || is_set(CHILD) || name == "main" {
        return true;
    }
    let output = std::env::current_exe()
        .and_then(|test| {
            clean_command(test)
                .args([name, "--exact"])
                .env(CHILD, "1")
                .output()
        })
        .expect("the test binary starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}"
    );
    false
}
