//! Lists of health issues, with their remedies.

use maud::{Markup, html};
use toa_outbox_core::{model::issue::Issue, util::text::plural};

use super::view::{relative_time, row_link};

/// The shortest word after "row" that is taken for an id: the length of an `ObjectId`.
const MIN_ID_LEN: usize = 24;

/// Folds `issues` into a line that counts them as `noun`. `key` identifies it across refreshes.
pub(super) fn fold_issues(key: &str, noun: &str, issues: &[&Issue]) -> Markup {
    html! {
        @if !issues.is_empty() {
            details data-key=(key) {
                summary { (plural(issues.len(), noun)) }
                (render_issues(issues))
            }
        }
    }
}

/// Lists `issues`. A remedy that several share follows the last of them.
pub(super) fn render_issues(issues: &[&Issue]) -> Markup {
    html! {
        @for run in issues.chunk_by(|a, b| a.remedy == b.remedy) {
            div.issue {
                @for issue in run {
                    p {
                        strong { (issue.subject) } ": " (render_text(&issue.cause))
                        @if let Some(since) = issue.since { " (started " (relative_time(since)) ")" }
                    }
                }
                p.hint { "Remedy: " (render_text(&run[0].remedy)) }
            }
        }
    }
}

/// Renders text between backticks as `<code>`, and links the id in `row ID`.
pub(super) fn render_text(text: &str) -> Markup {
    let link_ids = |text: &str| {
        let parts = text.split_inclusive("row ").enumerate();
        html! {
            @for (index, part) in parts {
                @let rest = part.trim_start_matches(|c: char| c.is_ascii_hexdigit() || c == '-');
                @let id = &part[..part.len() - rest.len()];
                @if index > 0 && id.len() >= MIN_ID_LEN { (row_link(id)) (rest) } @else { (part) }
            }
        }
    };
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 0 { (link_ids(part)) } @else { code { (part) } }
        }
    }
}
