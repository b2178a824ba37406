//! Patterns of what is published: `tea.pots.created`, `tea.pots.*`, `*.deleted`. What stands before the last part is the component.

use wildmatch::WildMatchPattern;

/// Returns `true` if `name` matches `pattern`, in which `*` matches any sequence of characters.
pub(crate) fn fits(pattern: &str, name: &str) -> bool {
    // wildmatch requires a single-character wildcard. A Unicode noncharacter keeps `?` literal.
    WildMatchPattern::<'*', { char::MAX }>::new(pattern).matches(name)
}

/// Which names fit a pattern that begin in a certain way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach<'p> {
    None,
    /// This rest alone.
    One(&'p str),
    Some,
    /// Whatever comes after it.
    All,
}

/// Which names fit `pattern` that begin with `start` and go on.
pub(crate) fn reach<'p>(pattern: &'p str, start: &str) -> Reach<'p> {
    if !pattern.contains('*') {
        let rest = pattern.strip_prefix(start).filter(|rest| !rest.is_empty());
        return rest.map_or(Reach::None, Reach::One);
    }
    match strip_prefix(pattern, start).as_slice() {
        [] => Reach::None,
        [rest] if rest.chars().all(|c| c == '*') => Reach::All,
        _ => Reach::Some,
    }
}

/// Returns the patterns that are left of `pattern` after matching `prefix`.
///
/// A non-empty `name` matches one of them exactly if `prefix + name` matches `pattern`. There can
/// be several, because a `*` may end inside the prefix or after it: stripping `shop.orders.` from
/// `*.placed` leaves `placed` and `*.placed`.
pub(crate) fn strip_prefix<'p>(pattern: &'p str, prefix: &str) -> Vec<&'p str> {
    let mut suffixes = past_star(pattern);
    for c in prefix.chars() {
        let advance = |rest: &&'p str| match rest.strip_prefix('*') {
            Some(_) => vec![*rest],
            None => rest.strip_prefix(c).map(past_star).unwrap_or_default(),
        };
        suffixes = suffixes
            .iter()
            .flat_map(advance)
            .flat_map(past_star)
            .collect();
        suffixes.sort_unstable_by_key(|rest| rest.len());
        suffixes.dedup();
    }
    // Each pattern costs a route, so drop those that another one covers.
    let mut widest: Vec<&str> = Vec::new();
    for suffix in suffixes {
        if !suffix.is_empty() && !widest.iter().any(|other| fits(other, suffix)) {
            widest.retain(|other| !fits(suffix, other));
            widest.push(suffix);
        }
    }
    widest
}

/// A pattern as it is, and without the stars that it begins with: they may stand for nothing.
fn past_star(pattern: &str) -> Vec<&str> {
    let rest = pattern.trim_start_matches('*');
    match rest.len() == pattern.len() {
        true => vec![pattern],
        false => vec![pattern, rest],
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_star_stands_for_anything() {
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
            assert!(fits(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn and_everything_else_for_itself() {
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
            assert!(!fits(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn a_pattern_reaches_what_may_come_after_a_component() {
        for (pattern, expected) in [
            ("*", Reach::All),
            ("tea.pots.*", Reach::All),
            ("tea.*", Reach::All),
            ("*pots.**", Reach::All),
            ("*.deleted", Reach::Some),
            ("tea.pots.a*", Reach::Some),
            ("t*ed", Reach::Some),
            ("tea.pots.created", Reach::One("created")),
            ("tea.pots.order.placed", Reach::One("order.placed")),
            ("tea.pots.", Reach::None),
            ("tea.cups.*", Reach::None),
            ("tea.cups.created", Reach::None),
            ("", Reach::None),
        ] {
            assert_eq!(reach(pattern, "tea.pots."), expected, "{pattern}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn stripping_a_prefix_preserves_matches(
            pattern in "[ab.*]{0,6}", prefix in "[ab.]{0,4}", name in "[ab.]{1,4}",
        ) {
            let stripped = strip_prefix(&pattern, &prefix);
            let is_match = stripped.iter().any(|rest| fits(rest, &name));
            prop_assert_eq!(is_match, fits(&pattern, &(prefix + &name)));
        }

        #[test]
        fn what_fits_is_reached(
            pattern in "[ab.*]{0,6}", start in "[ab.]{0,4}", rest in "[ab.]{1,4}",
        ) {
            let whole = start.clone() + &rest;
            let reached = match reach(&pattern, &start) {
                Reach::None => false,
                Reach::One(one) => one == rest,
                Reach::Some => true,
                Reach::All => {
                    prop_assert!(fits(&pattern, &whole));
                    true
                }
            };
            prop_assert!(reached || !fits(&pattern, &whole));
        }

        #[test]
        fn whatever_is_left_out_of_a_name_a_star_stands_for(
            kept in prop::collection::vec("[a-c.]{0,3}", 1..4),
            left_out in "[a-c.]{0,3}",
        ) {
            prop_assert!(fits(&kept.join("*"), &kept.join(&left_out)));
        }
    }
}
