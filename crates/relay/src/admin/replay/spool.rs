//! Keeps any number of selected rows in bounded memory.

use std::{
    env, fmt,
    io::{Read, Seek, SeekFrom, Write},
};

use tempfile::SpooledTempFile;
use toa_outbox_core::error::{BoxError, Error, Result};

use super::item::PlanItem;

/// About 100,000 rows fit in this many bytes. More go to an unnamed temporary file.
const MAX_MEMORY: usize = 16 << 20;

/// A first-in, first-out queue of pages of items. They hold no payloads, headers or keys.
pub(super) struct Spool {
    file: SpooledTempFile,
    /// The offset of the next page to read.
    head: u64,
    end: u64,
}

impl Default for Spool {
    fn default() -> Self {
        Self::new(MAX_MEMORY)
    }
}

impl Spool {
    fn new(max_memory: usize) -> Self {
        Self {
            file: SpooledTempFile::new(max_memory),
            head: 0,
            end: 0,
        }
    }

    pub(super) fn push(&mut self, page: &[PlanItem]) -> Result<()> {
        if page.is_empty() {
            return Ok(());
        }
        self.write(page).map_err(spool_error)
    }

    pub(super) fn pop(&mut self) -> Result<Option<Vec<PlanItem>>> {
        if self.head == self.end {
            return Ok(None);
        }
        self.read().map(Some).map_err(spool_error)
    }

    fn write(&mut self, page: &[PlanItem]) -> Result<(), BoxError> {
        let bytes = rmp_serde::to_vec(page)?;
        self.file.seek(SeekFrom::Start(self.end))?;
        self.file.write_all(&bytes.len().to_le_bytes())?;
        self.file.write_all(&bytes)?;
        self.end = self.file.stream_position()?;
        Ok(())
    }

    fn read(&mut self) -> Result<Vec<PlanItem>, BoxError> {
        let mut length = [0; size_of::<usize>()];
        self.file.seek(SeekFrom::Start(self.head))?;
        self.file.read_exact(&mut length)?;

        let mut bytes = vec![0; usize::from_le_bytes(length)];
        self.file.read_exact(&mut bytes)?;
        self.head = self.file.stream_position()?;
        Ok(rmp_serde::from_slice(&bytes)?)
    }
}

fn spool_error(error: impl fmt::Display) -> Error {
    Error::action_failed(format!(
        "cannot keep the list of selected rows in {}: {error}; set TMPDIR to a writable directory, \
         or select fewer rows",
        env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    use bson::{Bson, doc, oid::ObjectId};
    use toa_outbox_core::{
        model::row::{RowRef, Stamp},
        store::StoredId,
    };

    use super::*;

    #[test]
    fn ids_of_every_type_survive_the_move_to_disk() {
        let ids: [Bson; 5] = [
            "text".into(),
            bson::Uuid::new().into(),
            ObjectId::new().into(),
            7_i32.into(),
            doc! { "order": 7_i64 }.into(),
        ];
        let rows = ids
            .map(StoredId::from_bson)
            .into_iter()
            .chain([StoredId::Opaque(vec![0xff])])
            .zip([Some(Stamp(-1)), None].into_iter().cycle())
            .map(|(id, stamp)| RowRef { id, stamp });

        let mut spool = Spool::new(100);
        for stored in rows.clone() {
            let item = PlanItem {
                outbox: 0,
                id: stored.id.to_string(),
                name: None,
                stored,
                bytes: 0,
                problem: None,
                steps: Vec::new(),
            };
            spool.push(&[item]).unwrap();
        }
        assert!(spool.file.is_rolled());

        for stored in rows {
            assert_eq!(spool.pop().unwrap().unwrap()[0].stored, stored);
        }
        assert!(spool.pop().unwrap().is_none());
    }
}
