//! Lines of JSON on standard output, for another program to read.

use std::{
    fmt,
    io::{self, Write},
    sync::Arc,
};

use tokio::sync::Mutex;

use super::{Sink, Unreachable, Verdict, json::lines};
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
    missing: Arc<Mutex<Vec<u8>>>,
}

impl Stdout {
    /// To that of this process.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Sink for Stdout {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        let lines = lines(batch)?;
        let Ok(mut missing) = self.missing.clone().try_lock_owned() else {
            return Err(failed("nobody has read yet what was written before").into());
        };
        let written = tokio::task::spawn_blocking(move || {
            write(&mut io::stdout().lock(), &mut missing, &lines)
        });
        written.await?.map_err(failed)?;
        Ok(vec![Verdict::Accepted; batch.len()])
    }
}

/// Without the rest of a line, which is part of an event.
impl fmt::Debug for Stdout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stdout").finish_non_exhaustive()
    }
}

/// Writes what is `missing` of a line that was cut, and then these lines. If that fails within a line, `missing` is the rest of it.
fn write(to: &mut impl Write, missing: &mut Vec<u8>, lines: &[u8]) -> io::Result<()> {
    let text = [missing.as_slice(), lines].concat();
    let mut count = 0;
    let written = loop {
        if count == text.len() {
            break to.flush();
        }
        match to.write(&text[count..]) {
            Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
            Ok(more) => count += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Err(error),
        }
    };
    let (before, after) = text.split_at(count);
    let is_cut = match before.last() {
        None => !missing.is_empty(),
        Some(&byte) => byte != b'\n',
    };
    let mut rest = after.split_inclusive(|&byte| byte == b'\n');
    let rest = rest.next().filter(|_| is_cut);
    *missing = rest.unwrap_or_default().to_vec();
    written
}

fn failed(error: impl std::fmt::Display) -> Unreachable {
    Unreachable::new(format!(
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
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.room);
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.room -= count;
            self.text.extend(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn wherever_a_full_disk_cuts_it_there_are_whole_lines_in_the_end() {
        let (lines, mut missing) = ("one\ntwo\n", Vec::new());
        for room in 0..lines.len() {
            let text = Vec::new();
            let mut disk = Disk { text, room };
            let mut write = |disk: &mut Disk| write(disk, &mut missing, lines.as_bytes());
            assert!(write(&mut disk).is_err());
            assert!(write(&mut disk).is_err(), "it is full still");
            disk.room = 100;
            write(&mut disk).unwrap();
            let text = String::from_utf8(disk.text).unwrap();
            assert!(text.ends_with(lines), "{room}: {text}");
            let is_whole = |line: &str| ["one", "two"].contains(&line);
            assert!(text.lines().all(is_whole), "{room}: {text}");
        }
    }
}
