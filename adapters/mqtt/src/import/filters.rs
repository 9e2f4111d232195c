//! The topics that two filters have in common.

/// Returns the filter for the topics that match both filters, if there are any.
pub(super) fn intersection(one: &str, other: &str) -> Option<String> {
    if one.starts_with('$') != other.starts_with('$') {
        return None;
    }
    let mut one = one.split('/');
    let mut other = other.split('/');
    let mut levels = Vec::new();
    loop {
        match (one.next(), other.next()) {
            (Some("#"), level) => break levels.extend(level.into_iter().chain(other)),
            (level, Some("#")) => break levels.extend(level.into_iter().chain(one)),
            (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
            (Some(left), Some(right)) if left == right => levels.push(left),
            (None, None) => break,
            _ => return None,
        }
    }
    Some(levels.join("/"))
}
