//! Files as other tools write them.

/// Writes an encrypted PKCS#8 key next to the certificates of `authority`. Only its label is real.
pub fn write_encrypted_key(authority: &crate::CertAuthority) -> std::path::PathBuf {
    let key = std::fs::read_to_string(authority.issue("encrypted", &[]).key).unwrap();
    let path = authority.ca_path().with_file_name("encrypted.pem");
    std::fs::write(&path, key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")).unwrap();
    path
}

/// Returns `text` as Windows saves it: with CRLF and a byte order mark, in UTF-8 and in UTF-16.
pub fn as_saved_on_windows(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

/// Writes the copies of a file that [`as_saved_on_windows`] gives, and returns their paths.
pub fn copy_as_saved_on_windows(path: &std::path::Path) -> [String; 2] {
    let [utf8, utf16] = as_saved_on_windows(&std::fs::read_to_string(path).unwrap());
    [("utf8", utf8), ("utf16", utf16)].map(|(extension, bytes)| {
        let copy = path.with_extension(extension);
        std::fs::write(&copy, bytes).unwrap();
        copy.display().to_string()
    })
}
