//! Glob patterns for stream names: `*` matches one path segment, and `**` any number of segments.

/// Returns whether a name matches a pattern.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<_>, Vec<_>) = (pattern.split('/').collect(), name.split('/').collect());
    // `reached[n]` is whether the pattern so far matches the first n segments. This avoids exponential backtracking.
    let mut reached = vec![false; name.len() + 1];
    reached[0] = true;
    for part in pattern {
        let mut next = vec![false; name.len() + 1];
        for at in 0..=name.len() {
            next[at] = match part {
                "**" => reached[at] || at > 0 && next[at - 1],
                "*" => at > 0 && reached[at - 1],
                part => at > 0 && reached[at - 1] && part == name[at - 1],
            };
        }
        reached = next;
    }
    reached[name.len()]
}

/// Returns the prefix that all names matching the pattern share.
pub(super) fn literal_prefix(pattern: &str) -> &str {
    pattern.split('*').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_whole_segments() {
        for (pattern, name) in [
            ("events/*", "events/a"),
            ("**", "a/b"),
            ("events/**", "events"),
            ("events/**/end", "events/a/b/end"),
            ("a", "a"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in
            [("events/*", "events"), ("events/*", "events/a/b"), ("a*", "ab"), ("*/b", "b"), ("a", "b")]
        {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
        assert_eq!(literal_prefix("events/*/a"), "events/");
        let (long, deep) = (["**"; 200].join("/") + "/x", vec!["a"; 500].join("/"));
        assert!(!matches(&long, &deep));
    }
}
