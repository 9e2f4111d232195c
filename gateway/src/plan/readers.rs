//! The default `pattern` of a source at a path, which depends on the other routes.

use std::collections::HashSet;

use weida_engine::config::Section;

/// Returns the `[[route]]` tables, with `pattern = "subscribe"` in each source that has no pattern
/// and names a path at which an enabled route publishes.
pub(super) fn with_default_patterns(routes: &[Section]) -> Vec<Section> {
    let published: HashSet<&str> = routes
        .iter()
        .flat_map(|route| ["to", "reply.to"].map(|key| published_path(route, key)))
        .flatten()
        .collect();
    let complete = |route: &Section| {
        let is_reader = (route.text("from.weida")).is_some_and(|path| published.contains(path));
        if is_reader && !route.has("from.pattern") && !route.has("from.subscription") {
            route.with_text("from", "pattern", "subscribe")
        } else {
            route.clone()
        }
    };
    routes.iter().map(complete).collect()
}

fn published_path<'a>(route: &'a Section, key: &str) -> Option<&'a str> {
    let path = route.text(&format!("{key}.weida"))?;
    let publishes = matches!(
        route.text(&format!("{key}.pattern")),
        None | Some("publish")
    );
    // An environment variable sets the key as text.
    let is_disabled = route.text("enabled") == Some("false") || route.to_json()["enabled"] == false;
    (path.starts_with('/') && publishes && !is_disabled).then_some(path)
}
