//! Routes for tests.

use super::Routes;
use crate::routing::{
    component::Component,
    label::Label,
    selector::{Selector, build_routes},
};

/// Returns the routes of `tea.pots` to each sink, for patterns that leave out the component.
pub fn routes(sinks: &[(&str, &[&str])]) -> Routes {
    let pots = Component::new("tea", "pots").labels([Label::created(), Label::deleted()]);
    let selectors: Vec<_> = sinks
        .iter()
        .map(|(_, patterns)| {
            Selector::Patterns(
                patterns
                    .iter()
                    .map(|event| format!("tea.pots.{event}"))
                    .collect(),
            )
        })
        .collect();
    build_routes(&pots, sinks.iter().map(|(name, _)| *name).zip(&selectors))
        .expect("the patterns of a test are valid")
}
