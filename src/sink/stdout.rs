//! Lines of JSON on standard output, for another program to read.

use std::{
    fmt,
    io::{self, Write},
    sync::Arc,
};

use tokio::sync::Mutex;

use super::{Outcome, Sink, Unavailable, json::encode_lines};
use crate::error::BoxError;
use crate::routing::message::Message;

/// A [`Sink`] that writes each message to standard output, as a line of JSON of the form that [`JsonLines`](crate::JsonLines) has.
///
/// A batch is written and flushed at once, so there are whole lines for as long as someone reads; what he has read, nobody knows. If a line was
/// cut, because the disk was full for example, it is completed before anything else is written.
/// Whoever does not read any more has the sink fail, and everything stays owed: nobody is to blame, so no attempt is counted.
/// Whoever does not read on holds up the sink and nothing else; but a process waits for what it is writing before it ends.
///
/// There is one standard output: nothing else should be written to it, such as a log.
#[derive(Clone, Default)]
pub struct Stdout {
    /// The rest of a line that was cut. Locked while something is written: an attempt that was given up may still be writing.
    remainder: Arc<Mutex<Vec<u8>>>,
}

impl Stdout {
    /// To that of this process.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Sink for Stdout {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        let lines = encode_lines(batch)?;
        let Ok(mut remainder) = self.remainder.clone().try_lock_owned() else {
            return Err(write_error("nobody has read yet what was written before").into());
        };
        let task = tokio::task::spawn_blocking(move || {
            write(&mut io::stdout().lock(), &mut remainder, &lines)
        });
        task.await?.map_err(write_error)?;
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

/// Without the rest of a line, which is part of an event.
impl fmt::Debug for Stdout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stdout").finish_non_exhaustive()
    }
}

/// Writes what is `missing` of a line that was cut, and then these lines. If that fails within a line, `missing` is the rest of it.
fn write(writer: &mut impl Write, remainder: &mut Vec<u8>, lines: &[u8]) -> io::Result<()> {
    let buffer = [remainder.as_slice(), lines].concat();
    let mut offset = 0;
    let result = loop {
        if offset == buffer.len() {
            break writer.flush();
        }
        match writer.write(&buffer[offset..]) {
            Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
            Ok(len) => offset += len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Err(error),
        }
    };
    let (written, unwritten) = buffer.split_at(offset);
    let is_partial = match written.last() {
        None => !remainder.is_empty(),
        Some(&byte) => byte != b'\n',
    };
    let mut pieces = unwritten.split_inclusive(|&byte| byte == b'\n');
    let partial = pieces.next().filter(|_| is_partial);
    *remainder = partial.unwrap_or_default().to_vec();
    result
}

fn write_error(error: impl std::fmt::Display) -> Unavailable {
    Unavailable::new(format!(
        "writing to standard output: {error}; whatever reads it has to go on, or this process to be started anew with \
         someone who reads"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that is full when it has no `room` left.
    struct Disk {
        text: Vec<u8>,
        capacity: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.capacity);
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.capacity -= count;
            self.text.extend(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn partial_line_is_completed_after_disk_full() {
        let (lines, mut remainder) = ("one\ntwo\n", Vec::new());
        for capacity in 0..lines.len() {
            let text = Vec::new();
            let mut disk = Disk { text, capacity };
            let mut write = |disk: &mut Disk| write(disk, &mut remainder, lines.as_bytes());
            assert!(write(&mut disk).is_err());
            assert!(write(&mut disk).is_err(), "it is full still");
            disk.capacity = 100;
            write(&mut disk).unwrap();
            let text = String::from_utf8(disk.text).unwrap();
            assert!(text.ends_with(lines), "{capacity}: {text}");
            let is_complete = |line: &str| ["one", "two"].contains(&line);
            assert!(text.lines().all(is_complete), "{capacity}: {text}");
        }
    }
}
