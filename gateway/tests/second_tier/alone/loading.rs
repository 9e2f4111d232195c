//! Loads thousands of damaged configurations, which takes too long for the first tier.

use weida_gateway::config::load;

use crate::common::config::{input, repository_path};

#[test]
fn mangled_files_never_panic() {
    let bytes = std::fs::read(repository_path("gateway/tests/good/every-key.toml")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let input = input(folder.path().join("gateway.toml"));
    for index in (0..bytes.len()).step_by(23) {
        for replacement in [&b"\xff"[..], b"", b"\"", b"[[", b"= {", "ä".as_bytes()] {
            std::fs::write(
                &input.file,
                [&bytes[..index], replacement, &bytes[index + 1..]].concat(),
            )
            .unwrap();
            if let Err(found) = load(&input) {
                assert!(found.has_errors() && !found.to_text(true).is_empty());
            }
        }
    }
}
