//! What several queries bring, in one order.

use futures::{TryStreamExt, stream::BoxStream};

use crate::error::Result;

/// Says where an item is in the order: the least comes first.
type Place<'a, T> = Box<dyn Fn(&T) -> Option<i64> + Send + Sync + 'a>;

/// What several streams bring, as one. Each of them is in that order already, so only the next item of each is in memory.
pub(crate) struct Merged<'a, T> {
    parts: Vec<Part<'a, T>>,
    place: Place<'a, T>,
    /// How many more may come.
    left: u64,
}

struct Part<'a, T> {
    next: Option<T>,
    rest: BoxStream<'a, Result<T>>,
}

impl<'a, T> Merged<'a, T> {
    /// At most `limit` items, those with the least `place` first.
    pub(crate) async fn new(
        streams: Vec<BoxStream<'a, Result<T>>>,
        place: impl Fn(&T) -> Option<i64> + Send + Sync + 'a,
        limit: u64,
    ) -> Result<Self> {
        let mut parts = Vec::new();
        for mut rest in streams {
            let next = rest.try_next().await?;
            parts.push(Part { next, rest });
        }
        Ok(Self {
            parts,
            place: Box::new(place),
            left: limit,
        })
    }

    /// The next item. Not cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<T>> {
        let waiting = self.parts.iter_mut().filter(|part| part.next.is_some());
        let first = waiting.min_by_key(|part| part.next.as_ref().and_then(&self.place));
        let Some(part) = first.filter(|_| self.left > 0) else {
            return Ok(None);
        };
        self.left -= 1;
        let following = part.rest.try_next().await?;
        Ok(std::mem::replace(&mut part.next, following))
    }
}
