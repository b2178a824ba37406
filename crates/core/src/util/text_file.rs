//! Reads the text files that people save, with or without a byte order mark.

use std::{fs, io, path::Path};

/// Returns the text of a file, and whether invalid bytes in it were replaced. The file is UTF-8,
/// unless its byte order mark says UTF-16.
fn decode(bytes: &[u8]) -> (String, bool) {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (text.into_owned(), is_malformed)
}

/// Returns the text of a file. Blocks.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let (text, is_malformed) = decode(&fs::read(path)?);
    if is_malformed {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(text)
}

/// Returns the cause and the remedy of an error of [`read_text`].
pub fn describe_read_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidData {
        "the file is not UTF-8 text; save it as UTF-8".into()
    } else {
        format!("cannot read the file: {error}; check its path and permissions")
    }
}

/// Returns the text of a PEM file, whose comments may be in any encoding. Blocks.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_pem(&fs::read(path)?))
}

/// Returns the text of a PEM file that a database driver would misread from its path. Returns
/// `None` for any other, and leaves it to the driver to report one that is unreadable.
pub fn reencoded_pem(path: impl AsRef<Path>) -> Option<String> {
    // A pipe can be read only once.
    let path = Some(path.as_ref()).filter(|path| path.is_file())?;
    let bytes = fs::read(path).ok()?;
    Some(decode_pem(&bytes)).filter(|text| text.as_bytes() != bytes)
}

fn decode_pem(bytes: &[u8]) -> String {
    // A bundle is several files in a row, each of which may have had a mark.
    decode(bytes).0.replace('\u{feff}', "")
}
