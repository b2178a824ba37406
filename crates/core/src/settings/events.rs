//! Checks the lists of events in `TOA_EVENTS_*`.
//!
//! Any word is a possible event name, so a list in the wrong syntax would select no event. These
//! checks need no component, so they run before a sink is registered.

use std::collections::HashMap;

use super::quotes::{QUOTES, REMOVE_QUOTES};
use crate::{
    error::{Error, Result},
    model::event::event_name_error,
};

/// Fails if one of the `lists` has a word that cannot be meant as the name of an event.
pub(super) fn validate(lists: &HashMap<String, Vec<String>>, origin: &'static str) -> Result<()> {
    for (variable, names) in lists {
        for name in names {
            if let Some(problem) = word_error(name) {
                let problem = format!("cannot list {name:?}: {problem}");
                return Err(Error::setting(variable, origin, "", problem));
            }
        }
    }
    Ok(())
}

fn word_error(word: &str) -> Option<&'static str> {
    if word.starts_with('$') {
        Some("it is a variable that was not expanded; list the names themselves")
    } else if word.starts_with(['[', '(', '{', '<']) {
        Some("remove the brackets and any quotes, and separate names with spaces")
    } else if word.contains(QUOTES) {
        Some(REMOVE_QUOTES)
    } else if word.contains([',', ';', '|']) {
        Some("separate names with spaces")
    } else if word == "*" {
        Some("to publish all events, unset the variable")
    } else {
        event_name_error(word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(list: &str) -> Result<()> {
        let names = list.split_whitespace().map(str::to_owned).collect();
        validate(
            &[("TOA_EVENTS_SHOP_ORDERS".into(), names)].into(),
            "builder",
        )
    }

    #[test]
    fn list_in_another_syntax_is_refused() {
        for (list, remedy) in [
            (r#""placed paid""#, "remove the quotes"),
            ("'placed'", "remove the quotes"),
            ("“placed paid”", "remove the quotes"),
            (r#""""#, "remove the quotes"),
            (r#"["placed", "paid"]"#, "remove the brackets"),
            ("[placed paid]", "remove the brackets"),
            ("(placed paid)", "remove the brackets"),
            ("[]", "remove the brackets"),
            ("placed,paid", "with spaces"),
            ("placed, paid", "with spaces"),
            ("placed;paid", "with spaces"),
            ("placed | paid", "with spaces"),
            ("${EVENTS}", "not expanded"),
            ("*", "unset the variable"),
            ("order.*", "wildcard"),
        ] {
            let error = check(list).unwrap_err().to_string();
            assert!(error.contains("TOA_EVENTS_SHOP_ORDERS"), "{error}");
            assert!(error.contains(remedy), "{list}: {error}");
        }
    }

    #[test]
    fn usual_event_names_are_accepted() {
        check("").unwrap();
        check(r"placed OrderPaid order.shipped.v2 order:lost Shop\Refund Orders$Sent").unwrap();
    }
}
