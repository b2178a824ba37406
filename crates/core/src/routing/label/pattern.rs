//! Event patterns such as `shop.orders.*`, matched against `<component>.<event name>`.

use wildmatch::WildMatchPattern;

/// Returns `true` if `name` matches `pattern`, in which `*` matches any sequence of characters.
pub fn matches(pattern: &str, name: &str) -> bool {
    // wildmatch requires a single-character wildcard. A Unicode noncharacter keeps `?` literal.
    WildMatchPattern::<'*', { char::MAX }>::new(pattern).matches(name)
}

/// Returns `true` if `pattern` can match a full name, `<namespace>.<name>.<event>`, of any outbox.
pub(crate) fn is_well_formed(pattern: &str) -> bool {
    // A wildcard can stand for all three parts.
    let example = pattern.replace('*', "x.x.x");
    let parts: Vec<_> = example.splitn(3, '.').collect();
    let [_, _, event] = parts[..] else {
        return false;
    };
    !parts.contains(&"") && !event.contains(|c: char| c.is_whitespace() || c == '/')
}

/// How many of the names under a prefix a pattern matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage<'p> {
    None,
    /// Only the name with this suffix.
    Exact(&'p str),
    Partial,
    All,
}

/// Returns how many of the names that start with `prefix` match `pattern`.
pub(crate) fn coverage<'p>(pattern: &'p str, prefix: &str) -> Coverage<'p> {
    if !pattern.contains('*') {
        let rest = pattern.strip_prefix(prefix).filter(|rest| !rest.is_empty());
        return rest.map_or(Coverage::None, Coverage::Exact);
    }

    match strip_prefix(pattern, prefix).as_slice() {
        [] => Coverage::None,
        [rest] if rest.chars().all(|c| c == '*') => Coverage::All,
        _ => Coverage::Partial,
    }
}

/// Returns the patterns that remain of `pattern` after matching `prefix`.
///
/// A non-empty `name` matches one of them exactly if `prefix + name` matches `pattern`. There can
/// be several, because a `*` may end inside the prefix or after it: stripping `shop.orders.` from
/// `*.placed` leaves `placed` and `*.placed`.
pub(crate) fn strip_prefix<'p>(pattern: &'p str, prefix: &str) -> Vec<&'p str> {
    // Consume the prefix one character at a time, and track every suffix of the pattern that may
    // remain.
    let mut suffixes = expand_star(pattern);
    for c in prefix.chars() {
        let advance = |rest: &'p str| {
            // A star absorbs the character and stays.
            if rest.starts_with('*') {
                Some(rest)
            } else {
                rest.strip_prefix(c)
            }
        };
        suffixes = suffixes
            .into_iter()
            .filter_map(advance)
            .flat_map(expand_star)
            .collect();
        suffixes.sort_unstable_by_key(|rest| rest.len());
        suffixes.dedup();
    }

    // Each pattern costs a route, so drop those that another one covers.
    let mut minimal: Vec<&str> = Vec::new();
    for suffix in suffixes {
        if !suffix.is_empty() && !minimal.iter().any(|other| matches(other, suffix)) {
            minimal.retain(|other| !matches(suffix, other));
            minimal.push(suffix);
        }
    }
    minimal
}

/// Returns `pattern` with and without its leading stars, which can match the empty string.
fn expand_star(pattern: &str) -> Vec<&str> {
    let rest = pattern.trim_start_matches('*');
    if rest.len() == pattern.len() {
        vec![pattern]
    } else {
        vec![pattern, rest]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn star_matches_any_sequence() {
        for (pattern, name) in [
            ("tea.pots.created", "tea.pots.created"),
            ("tea.pots.*", "tea.pots.created"),
            ("tea.pots.*", "tea.pots."),
            ("*.created", "tea.pots.created"),
            ("*", "tea.pots.created"),
            ("**", ""),
            ("t*s.*ed", "tea.pots.created"),
            ("*ü*", "tea.grün"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn other_characters_match_literally() {
        for (pattern, name) in [
            ("tea.pots.created", "tea.pots.creates"),
            ("tea.pots.*", "tea_cups.created"),
            ("*.created", "tea.pots.created_at"),
            ("created", "tea.pots.created"),
            ("t*t", "t"),
            ("t?a", "tea"),
            ("a*b*b", "ab"),
            ("*ab*bc", "abc"),
            ("", "tea.pots.created"),
        ] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn well_formed_pattern_can_match_a_full_name() {
        for pattern in ["*", "*.placed", "*ed", "tea*", "tea.*", "tea.pots.lid.on"] {
            assert!(is_well_formed(pattern), "{pattern}");
        }
        for pattern in [
            "",
            "placed",
            "tea.pots",
            "tea.pots.",
            "tea..placed",
            ".*",
            "*.a b",
            "tea.pots.a/b",
        ] {
            assert!(!is_well_formed(pattern), "{pattern}");
        }
    }

    #[test]
    fn coverage_of_names_under_prefix() {
        for (pattern, expected) in [
            ("*", Coverage::All),
            ("tea.pots.*", Coverage::All),
            ("tea.*", Coverage::All),
            ("*pots.**", Coverage::All),
            ("*.deleted", Coverage::Partial),
            ("tea.pots.a*", Coverage::Partial),
            ("t*ed", Coverage::Partial),
            ("tea.pots.created", Coverage::Exact("created")),
            ("tea.pots.order.placed", Coverage::Exact("order.placed")),
            ("tea.pots.", Coverage::None),
            ("tea.cups.*", Coverage::None),
            ("tea.cups.created", Coverage::None),
            ("", Coverage::None),
        ] {
            assert_eq!(coverage(pattern, "tea.pots."), expected, "{pattern}");
        }
    }

    #[test]
    fn stripping_a_prefix_leaves_no_redundant_pattern() {
        let strip = |pattern| strip_prefix(pattern, "tea.pots.");
        assert_eq!(strip("*.placed"), ["placed", "*.placed"]);
        assert_eq!(strip("*ed"), ["*ed"]);
        assert_eq!(strip("*.*"), ["*"]);
        assert!(strip("tea.pots.").is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn stripping_a_prefix_preserves_matches(
            pattern in "[ab.*]{0,6}", prefix in "[ab.]{0,4}", name in "[ab.]{1,4}",
        ) {
            let stripped = strip_prefix(&pattern, &prefix);
            let is_match = stripped.iter().any(|rest| matches(rest, &name));
            prop_assert_eq!(is_match, matches(&pattern, &(prefix + &name)));
        }

        #[test]
        fn coverage_includes_every_match(
            pattern in "[ab.*]{0,6}", prefix in "[ab.]{0,4}", rest in "[ab.]{1,4}",
        ) {
            let name = prefix.clone() + &rest;
            let is_covered = match coverage(&pattern, &prefix) {
                Coverage::None => false,
                Coverage::Exact(exact) => exact == rest,
                Coverage::Partial => true,
                Coverage::All => {
                    prop_assert!(matches(&pattern, &name));
                    true
                }
            };
            prop_assert!(is_covered || !matches(&pattern, &name));
        }

        #[test]
        fn star_matches_any_infix(
            parts in prop::collection::vec("[a-c.]{0,3}", 1..4),
            infix in "[a-c.]{0,3}",
        ) {
            prop_assert!(matches(&parts.join("*"), &parts.join(&infix)));
        }
    }
}
