//! A k-way merge of sorted streams.

use futures::{TryStreamExt, stream::BoxStream};

use crate::error::Result;

type SortKey<'a, T> = Box<dyn Fn(&T) -> Option<i64> + Send + Sync + 'a>;

/// Merges streams by a sort key, buffering one item per stream. The items of each stream keep their
/// order, even if that is not the order of the key.
pub struct MergedStream<'a, T> {
    sources: Vec<Source<'a, T>>,
    /// The source whose head was returned last. Finding its next item can take a search of the
    /// whole history, so that waits until one is asked for.
    consumed: Option<usize>,
    sort_key: SortKey<'a, T>,
    remaining: u64,
}

struct Source<'a, T> {
    head: Option<T>,
    stream: BoxStream<'a, Result<T>>,
}

impl<'a, T> MergedStream<'a, T> {
    pub async fn new(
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
            consumed: None,
            sort_key: Box::new(sort_key),
            remaining: limit,
        })
    }

    /// Returns the next item. Not cancel safe.
    pub async fn next(&mut self) -> Result<Option<T>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        if let Some(index) = self.consumed.take() {
            let source = &mut self.sources[index];
            source.head = source.stream.try_next().await?;
        }

        let first = self
            .sources
            .iter_mut()
            .enumerate()
            .filter(|(_, source)| source.head.is_some())
            .min_by_key(|(_, source)| source.head.as_ref().and_then(&self.sort_key));
        let Some((index, source)) = first else {
            return Ok(None);
        };

        self.remaining -= 1;
        self.consumed = Some(index);
        Ok(source.head.take())
    }
}
