//! A k-way merge of sorted streams.

use futures::{TryStreamExt, stream::BoxStream};

use crate::error::Result;

type SortKey<'a, T> = Box<dyn Fn(&T) -> Option<i64> + Send + Sync + 'a>;

/// Merges streams that are each sorted by the same key, buffering one item per stream.
pub(crate) struct MergedStream<'a, T> {
    sources: Vec<Source<'a, T>>,
    sort_key: SortKey<'a, T>,
    remaining: u64,
}

struct Source<'a, T> {
    head: Option<T>,
    stream: BoxStream<'a, Result<T>>,
}

impl<'a, T> MergedStream<'a, T> {
    pub(crate) async fn new(
        streams: Vec<BoxStream<'a, Result<T>>>,
        sort_key: impl Fn(&T) -> Option<i64> + Send + Sync + 'a,
        limit: u64,
    ) -> Result<Self> {
        let mut sources = Vec::new();
        for mut stream in streams {
            let head = stream.try_next().await?;
            sources.push(Source { head, stream });
        }
        Ok(Self {
            sources,
            sort_key: Box::new(sort_key),
            remaining: limit,
        })
    }

    /// Returns the next item. Not cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<T>> {
        if self.remaining == 0 {
            return Ok(None);
        }

        let first = self
            .sources
            .iter_mut()
            .filter(|source| source.head.is_some())
            .min_by_key(|source| source.head.as_ref().and_then(&self.sort_key));
        let Some(source) = first else {
            return Ok(None);
        };

        self.remaining -= 1;
        // Finding one more item can take a search of the whole history.
        if self.remaining == 0 {
            return Ok(source.head.take());
        }
        let next = source.stream.try_next().await?;
        Ok(std::mem::replace(&mut source.head, next))
    }
}
