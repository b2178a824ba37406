//! Gives the driver the system's root certificates, and PEM files that it can parse.
//!
//! The driver takes only paths, and without a CA file trusts a list that is compiled into it.

use std::{
    io::{self, Write},
    path::PathBuf,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use mongodb::options::TlsOptions;
use toa_outbox_core::util::text_file::reencoded_pem;

/// Points `options` at temporary files where needed. Keep the result until the clients exist.
pub(super) fn substitute_files(options: &mut TlsOptions) -> io::Result<Vec<PrivateFile>> {
    let ca = match &options.ca_file_path {
        Some(path) => reencoded_pem(path),
        None => system_roots(),
    };
    let identity = options.cert_key_file_path.as_ref().and_then(reencoded_pem);

    let mut files = Vec::new();
    for (text, path) in [
        (ca, &mut options.ca_file_path),
        (identity, &mut options.cert_key_file_path),
    ] {
        let Some(text) = text else { continue };
        let (mut file, location) = create_private_file()?;
        file.write_all(text.as_bytes())?;
        *path = Some(location);
        files.push(file);
    }
    Ok(files)
}

/// Returns the system's root certificates as PEM, or `None` if it has none.
fn system_roots() -> Option<String> {
    let mut pem = String::new();
    for certificate in rustls_native_certs::load_native_certs().certs {
        pem += "-----BEGIN CERTIFICATE-----\n";
        STANDARD.encode_string(certificate, &mut pem);
        pem += "\n-----END CERTIFICATE-----\n";
    }
    Some(pem).filter(|pem| !pem.is_empty())
}

#[cfg(target_os = "linux")]
type PrivateFile = std::fs::File;

/// Creates the file in memory, because a container may have no writable directory.
#[cfg(target_os = "linux")]
fn create_private_file() -> io::Result<(PrivateFile, PathBuf)> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{MemfdFlags, memfd_create};

    let file = PrivateFile::from(memfd_create("pem", MemfdFlags::CLOEXEC)?);
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok((file, path.into()))
}

#[cfg(not(target_os = "linux"))]
type PrivateFile = tempfile::NamedTempFile;

#[cfg(not(target_os = "linux"))]
fn create_private_file() -> io::Result<(PrivateFile, PathBuf)> {
    let file = PrivateFile::new()?;
    let path = file.path().to_owned();
    Ok((file, path))
}
