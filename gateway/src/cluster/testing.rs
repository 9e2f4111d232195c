//! A cluster's configuration for tests.

use std::path::Path;

use super::Cluster;
use crate::config::{ConfigInput, load};

const TABLES: &str = include_str!("../../tests/integration/running/cluster.toml");

/// Returns a cluster whose files are in `folder`, and whose broker is unreachable.
pub(super) fn cluster(folder: &Path) -> Cluster {
    let file = folder.join("gateway.toml");
    let data = folder.join("data");
    std::fs::write(&file, format!("gateway.data_dir = {data:?}\n{TABLES}"))
        .expect("the folder is writable");
    std::fs::create_dir(&data).expect("the folder is new");
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: crate::registry::adapters(),
    };
    let (config, _) = load(&input).unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
    Cluster::new(config.into()).expect("the file has a cluster")
}
