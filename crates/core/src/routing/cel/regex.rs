//! Regular expressions that pay for compiling and matching from the [budget].

use std::{cell::RefCell, collections::HashMap, fmt::Display};

use cel::ExecutionError;
use regex_automata::meta::Regex;
use regex_syntax::hir::{Hir, HirKind};

use super::budget::{self, BYTES_PER_STEP};

/// The cost of parsing one byte of a pattern. A Unicode class is short, but slow to expand.
const STEPS_PER_PATTERN_BYTE: usize = 100;

/// The limit on the size of a compiled pattern, in bytes.
const MAX_COMPILED_SIZE: usize = 10 << 20;

/// In the worst case, a search visits every state for each byte. This many visits are one step.
const VISITS_PER_STEP: usize = 64;

struct Compiled {
    regex: Regex,
    states: usize,
}

thread_local! {
    /// The patterns of the current evaluation, so that a loop compiles each only once.
    static COMPILED: RefCell<HashMap<String, Compiled>> = RefCell::default();
}

/// Frees the patterns of an evaluation that has ended.
pub(super) fn clear() {
    COMPILED.take();
}

pub(super) fn is_match(text: &str, pattern: &str) -> Result<bool, ExecutionError> {
    COMPILED.with_borrow_mut(|compiled| {
        if !compiled.contains_key(pattern) {
            compiled.insert(pattern.to_owned(), compile(pattern)?);
        }

        let Compiled { regex, states } = &compiled[pattern];
        budget::spend(states.saturating_mul(text.len()) / VISITS_PER_STEP)?;
        Ok(regex.is_match(text))
    })
}

fn compile(pattern: &str) -> Result<Compiled, ExecutionError> {
    let invalid = |error: &dyn Display| {
        let problem = format!("invalid regular expression: {error}");
        ExecutionError::function_error("matches", problem.replace('\n', " "))
    };

    budget::spend(pattern.len().saturating_mul(STEPS_PER_PATTERN_BYTE))?;
    let hir = regex_syntax::parse(pattern).map_err(|error| invalid(&error))?;

    let config = Regex::config().nfa_size_limit(Some(MAX_COMPILED_SIZE));
    let result = Regex::builder().configure(config).build_from_hir(&hir);
    // A pattern that fails to compile pays for the maximum size.
    let size = result
        .as_ref()
        .map_or(MAX_COMPILED_SIZE, Regex::memory_usage);
    budget::record(size / BYTES_PER_STEP);

    Ok(Compiled {
        regex: result.map_err(|error| invalid(&error))?,
        states: count_states(&hir),
    })
}

/// Returns about how many states of the automaton can be active at once.
fn count_states(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Capture(capture) => count_states(&capture.sub),
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1);
            count_states(&repetition.sub).saturating_mul(copies as usize)
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts
            .iter()
            .map(count_states)
            .fold(0, usize::saturating_add),
    }
}
