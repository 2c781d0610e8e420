//! Files with the authorities that sign the certificates of backends.

use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::config::{Config, ProbeKind};

/// A probe's file with authorities cannot be used on this host.
#[derive(Debug, thiserror::Error)]
#[error("`ca` of pool `{pool}`: {}: {reason}: copy the file to every node", .file.display())]
pub struct AuthorityError {
    pool: String,
    file: PathBuf,
    reason: String,
}

/// Checks that this host has the files that probes need.
///
/// # Errors
/// The first file that cannot be used.
pub(crate) fn check(config: &Config) -> Result<(), AuthorityError> {
    for pool in &config.pools {
        if let Some(ProbeKind::Https { ca: Some(file), .. }) = pool.probe.as_ref().map(|probe| &probe.question)
            && let Err(reason) = read(file)
        {
            return Err(AuthorityError { pool: pool.name.clone(), file: file.clone(), reason });
        }
    }
    Ok(())
}

/// Reads the authorities in a PEM file.
///
/// # Errors
/// Why the file cannot be used.
pub(crate) fn read(file: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file).map_err(|error| error.to_string())? {
        roots.add(certificate.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    }
    if roots.is_empty() { Err("it has no certificate".to_owned()) } else { Ok(roots) }
}
