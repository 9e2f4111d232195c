//! Finds the subjects of a bucket's keys in the configuration of its stream.

use serde_json::Value;

/// The bucket that another one mirrors.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MirrorOrigin<'a> {
    /// The name of its stream.
    pub(crate) stream: &'a str,
    /// The prefix of its JetStream API, if it is in another domain or account.
    pub(crate) api_prefix: Option<&'a str>,
}

impl<'a> MirrorOrigin<'a> {
    /// Returns `None` unless `config` is that of a mirror.
    pub(crate) fn of(config: &'a Value) -> Option<Self> {
        let mirror = &config["mirror"];
        let api_prefix = mirror["external"]["api"].as_str();
        Some(Self {
            stream: mirror["name"].as_str()?,
            api_prefix: api_prefix.filter(|prefix| !prefix.is_empty()),
        })
    }

    pub(crate) fn bucket(&self) -> &'a str {
        self.stream.strip_prefix("KV_").unwrap_or(self.stream)
    }
}

/// Returns what precedes a key in the subjects that `bucket` stores, with its final dot. `config`
/// is the configuration of the bucket's stream, or null if that is unknown.
pub(crate) fn stored_key_prefix(bucket: &str, config: &Value) -> String {
    // Since nats-server 2.10, a mirror can rename the subjects that it copies.
    let renamed = config["mirror"]["subject_transforms"][0]["dest"].as_str();
    if let Some(prefix) = renamed.and_then(|subjects| subjects.strip_suffix('>')) {
        return prefix.to_owned();
    }
    // In nats-server 2.9 to 2.15, any other mirror keeps the subjects of its origin.
    let bucket = MirrorOrigin::of(config).map_or(bucket, |origin| origin.bucket());
    format!("$KV.{bucket}.")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mirror_stores_the_subjects_of_its_origin_unless_it_renames_them() {
        let renames = json!([{ "src": "$KV.hub.>", "dest": "$KV.new.>" }]);
        for (config, expected) in [
            (Value::Null, "$KV.site."),
            (json!({ "mirror": { "name": "KV_hub" } }), "$KV.hub."),
            (
                json!({ "mirror": { "name": "KV_hub", "subject_transforms": renames } }),
                "$KV.new.",
            ),
        ] {
            assert_eq!(stored_key_prefix("site", &config), expected);
        }
    }
}
