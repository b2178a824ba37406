//! A list of rows with bounded memory use.

use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};

use bson::Document;
use tempfile::SpooledTempFile;

use crate::{
    model::row::RowRef,
    store::{decode_ref, encode_ref},
};

/// Holds about 80,000 UUIDs. Longer lists move to a temporary file.
const MAX_MEMORY: usize = 4 << 20;

pub(super) struct SpoolWriter(BufWriter<SpooledTempFile>);

pub(super) struct SpoolReader(BufReader<SpooledTempFile>);

impl SpoolWriter {
    pub(crate) fn new() -> Self {
        Self(BufWriter::new(SpooledTempFile::new(MAX_MEMORY)))
    }

    pub(crate) fn push(&mut self, row: &RowRef) -> io::Result<()> {
        let bytes = encode_ref(row).to_vec();
        self.0.write_all(&bytes.map_err(io::Error::other)?)
    }

    pub(super) fn finish(self) -> io::Result<SpoolReader> {
        let mut file = self.0.into_inner()?;
        file.rewind()?;
        Ok(SpoolReader(BufReader::new(file)))
    }
}

impl SpoolReader {
    /// Removes and returns up to `max` ids.
    pub(crate) fn take(&mut self, max: usize) -> io::Result<Vec<RowRef>> {
        let mut ids = Vec::new();
        while ids.len() < max && !self.0.fill_buf()?.is_empty() {
            let document = Document::from_reader(&mut self.0).map_err(io::Error::other)?;
            ids.extend(decode_ref(document));
        }
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::row::{RowId, Stamp};

    #[test]
    fn ids_survive_the_move_to_a_file() {
        let long = RowId::Text("x".repeat(MAX_MEMORY));
        let ids = [RowId::new(), long, RowId::ObjectId(Default::default())];
        let mut ids = ids.map(RowRef::any);
        ids[0].stamp = Some(Stamp(7));
        let mut spool = SpoolWriter::new();
        ids.iter().for_each(|id| spool.push(id).unwrap());
        let mut spool = spool.finish().unwrap();
        assert!(spool.0.get_ref().is_rolled());
        assert_eq!(spool.take(2).unwrap(), ids[..2]);
        assert_eq!(spool.take(2).unwrap(), ids[2..]);
        assert_eq!(spool.take(2).unwrap(), []);
    }
}
