//! Maps topic filters between syntaxes. Where the target syntax cannot express a filter exactly,
//! the result is a wider filter that *covers* it, plus a check that removes the extra matches.

use super::{NameError, TopicSyntax};

/// A filter in the target syntax that matches at least every name that the original matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappedFilter {
    /// The filter, in the target syntax.
    pub filter: String,
    /// The check that the subscriber must apply to each received message.
    pub post_filter: PostFilter,
}

/// The check that removes the extra matches of a widened filter. Variants are ordered by cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PostFilter {
    /// No check is needed, because both filters match the same names.
    None,
    /// Drop the parent topic: for the filter `a.#`, the name `a`.
    DropParent,
    /// Match every message against the original filter.
    Refilter,
}

impl TopicSyntax {
    /// Maps a filter to `target`, and reports whether it had to be widened.
    ///
    /// # Errors
    /// Fails like [`filter_to`](Self::filter_to).
    pub fn cover(&self, target: &Self, filter: &str) -> Result<MappedFilter, NameError> {
        self.check_result(filter)?;
        if filter.is_empty() {
            return self.cover_empty(target, self.empty_filter_is_all);
        }
        let mut out = String::with_capacity(filter.len() + 8);
        let mut post_filter = PostFilter::None;
        let mut segments = self.split(filter).peekable();
        while let Some(segment) = segments.next() {
            if self.single_level == Some(segment) {
                out.push_str(target.single_level.ok_or(NameError::NoWildcard)?);
            } else if self.multi_level == Some(segment) {
                if segments.peek().is_some() {
                    return Err(NameError::MultiLevelNotLast);
                }
                post_filter = post_filter.max(self.cover_rest(target, &mut out)?);
            } else {
                post_filter = post_filter.max(self.cover_literal(target, segment, &mut out)?);
            }
            if segments.peek().is_some() {
                out.push(target.separator());
            }
        }
        if out.is_empty() {
            return self.cover_empty(target, false);
        }
        target.check_result(&out)?;
        Ok(MappedFilter {
            filter: out,
            post_filter,
        })
    }

    /// Returns a filter that matches every name starting with `prefix`, for a source that
    /// subscribes by prefix.
    ///
    /// A prefix that ends with a separator matches exactly its children. Any other prefix is
    /// widened to the preceding separator. A segment that the target's filters cannot express is
    /// replaced by a wildcard.
    ///
    /// # Errors
    /// Fails like [`filter_to`](Self::filter_to).
    pub fn prefix_cover(&self, target: &Self, prefix: &str) -> Result<MappedFilter, NameError> {
        let rest = target.multi_level.ok_or(NameError::NoWildcard)?;
        let boundary = prefix.rfind(self.separator()).map_or(0, |at| at + 1);
        let mut post_filter = match (prefix.len(), prefix.len() - boundary) {
            (0, _) => PostFilter::None,
            (_, 0) => PostFilter::DropParent,
            _ => PostFilter::Refilter,
        };
        let mut out = String::with_capacity(prefix.len() + 8);
        if boundary > 0 {
            for segment in self.split(&prefix[..boundary - 1]) {
                post_filter = post_filter.max(self.cover_literal(target, segment, &mut out)?);
                out.push(target.separator());
            }
        }
        out.push_str(rest);
        target.check_result(&out)?;
        Ok(MappedFilter {
            filter: out,
            post_filter,
        })
    }

    fn cover_rest(&self, target: &Self, out: &mut String) -> Result<PostFilter, NameError> {
        let rest = target.multi_level.ok_or(NameError::NoWildcard)?;
        let misses_parent = self.multi_level_matches_parent
            && !target.multi_level_matches_parent
            && !out.is_empty();
        if misses_parent {
            // A wildcard one level up also matches the parent, as well as its siblings.
            let above = out[..out.len() - 1]
                .rfind(target.separator())
                .map_or(0, |at| at + 1);
            out.truncate(above);
        }
        out.push_str(rest);
        Ok(
            match (
                misses_parent,
                self.multi_level_matches_parent || !target.multi_level_matches_parent,
            ) {
                (true, _) => PostFilter::Refilter,
                (false, true) => PostFilter::None,
                (false, false) => PostFilter::DropParent,
            },
        )
    }

    fn cover_literal(
        &self,
        target: &Self,
        segment: &str,
        out: &mut String,
    ) -> Result<PostFilter, NameError> {
        let has_wildcard = |syntax: &Self, text: &str| {
            syntax.wildcards_alone
                && [syntax.single_level, syntax.multi_level]
                    .iter()
                    .flatten()
                    .any(|word| text.contains(word))
        };
        if has_wildcard(self, segment) {
            return Err(NameError::WildcardInSegment);
        }
        if let Some(byte) = segment.bytes().find(|byte| self.is_reserved(*byte)) {
            return Err(NameError::Reserved { byte });
        }
        let start = out.len();
        self.map_segment(target, segment, out);
        // A name may contain wildcard characters that a filter cannot match literally. A
        // single-level wildcard is the narrowest filter that includes it.
        let reads_as_wildcard =
            [target.single_level, target.multi_level].contains(&Some(&out[start..]));
        if reads_as_wildcard || has_wildcard(target, &out[start..]) {
            out.truncate(start);
            out.push_str(target.single_level.ok_or(NameError::NoWildcard)?);
            return Ok(PostFilter::Refilter);
        }
        Ok(PostFilter::None)
    }

    /// Maps the empty filter, or a filter whose mapped form would be empty and match every name.
    fn cover_empty(&self, target: &Self, matches_all: bool) -> Result<MappedFilter, NameError> {
        let (wildcard, post_filter) = if matches_all {
            (target.multi_level, PostFilter::None)
        } else if target.empty_filter_is_all {
            // The target cannot match only the empty name. A single-level wildcard is the narrowest
            // filter that includes it.
            (target.single_level, PostFilter::Refilter)
        } else {
            let mut filter = String::new();
            target.encode("", &mut filter);
            target.check_result(&filter)?;
            return Ok(MappedFilter {
                filter,
                post_filter: PostFilter::None,
            });
        };
        let filter = wildcard.ok_or(NameError::NoWildcard)?.to_owned();
        Ok(MappedFilter {
            filter,
            post_filter,
        })
    }
}
