//! Where rows come from. All but the stream, which delivers by itself, bring them to the [dispatcher](super::dispatcher).
//!
//! | source | brings |
//! | --- | --- |
//! | the operation that wrote it | a row as soon as its transaction has committed ([`Dispatcher::publish`](super::dispatcher::Dispatcher::publish)) |
//! | [`tail`] | the rows of other writers, as they are committed |
//! | [`sweep`] | what was left behind, each interval |
//! | [`stream`] | the rows of ordered sinks, in the order of the commits |

pub(super) mod listener;
pub(super) mod ordered;
pub(super) mod pump;

use bson::Timestamp;

use crate::store::change_stream::InsertEvent;

/// Whether a change stream has passed a point in the order of all commits: it `brought` something later, or nothing, and has `read` up to the
/// point.
fn has_passed(fence: Timestamp, event: Option<&InsertEvent>, position: Option<Timestamp>) -> bool {
    match event {
        Some(inserted) => inserted
            .cluster_time()
            .is_some_and(|commit_time| commit_time > fence),
        None => position.is_none_or(|position| position >= fence),
    }
}
