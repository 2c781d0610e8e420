//! The files that a probe names: the CA of its backends, and its password. Each node has its own copies.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_config::named_file::read_regular;
use redirector_config::{Config, ProbeLogin};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::trust::Authorities;

/// Largest file with authorities. All public ones together have about 250 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Largest file with a password. It has room for a bearer token.
const PASSWORD_BYTES_MAX: u64 = 4 << 10;

/// A probe's file cannot be used on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("`{key}` of a probe: {}: {reason}: copy the file to every node", .file.display())]
pub struct ProbeFileError {
    key: &'static str,
    pub file: PathBuf,
    reason: String,
}

/// The content of a probe's files. It has no `Debug`, so that no log can show the password.
pub struct ProbeFiles {
    pub(super) authorities: Option<Arc<Authorities>>,
    pub(super) password: Option<String>,
}

impl ProbeFiles {
    pub fn read(login: &ProbeLogin) -> Result<Self, ProbeFileError> {
        Ok(Self {
            authorities: read_optional("ca", login.ca_file(), read_authorities)?.map(Arc::new),
            password: read_optional("password_file", login.password_file.as_deref(), read_password)?,
        })
    }
}

/// Checks that this host has the files that probes need.
pub fn check(config: &Config) -> Result<(), ProbeFileError> {
    let of_pools = config.pools.iter().flat_map(|pool| pool.probes());
    let of_vips = config.vips.iter().filter_map(|vip| vip.probe.as_ref());
    let logins: HashSet<&ProbeLogin> = of_pools.chain(of_vips).map(|probe| &probe.login).collect();
    logins.into_iter().try_for_each(|login| ProbeFiles::read(login).map(drop))
}

fn read_optional<T>(
    key: &'static str,
    file: Option<&Path>,
    read: fn(&Path) -> Result<T, String>,
) -> Result<Option<T>, ProbeFileError> {
    let Some(file) = file else { return Ok(None) };
    read(file).map(Some).map_err(|reason| ProbeFileError { key, file: file.to_owned(), reason })
}

fn read_password(file: &Path) -> Result<String, String> {
    // The parser checks this too, but a hostile leader can commit objects that no parser has seen.
    if !ProbeLogin::is_password_file(file) {
        return Err(format!("it is not in {}", ProbeLogin::PASSWORD_DIRECTORY));
    }
    let content = read_regular(file, PASSWORD_BYTES_MAX).map_err(|error| error.to_string())?;
    let password = str::from_utf8(&content).unwrap_or_default().trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.contains(char::is_control) {
        return Err("it must have one line of text".to_owned());
    }
    Ok(password.to_owned())
}

/// Reads the authorities in a PEM file.
pub fn read_authorities(file: &Path) -> Result<Authorities, String> {
    let pem = read_regular(file, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    // The error of the parser may quote the file.
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|_| "it is not valid PEM")?;
    if certificates.is_empty() {
        return Err("it has no certificate".to_owned());
    }
    Authorities::new(certificates).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_in_another_directory_is_no_password() {
        assert_eq!(read_password(Path::new("/etc/hostname")).unwrap_err(), "it is not in /etc/redirector/passwords");
    }

    #[test]
    fn ca_none_names_no_file() {
        let probe = redirector_config::parse_local_probe("test", "{ kind = 'https', ca = 'none' }").unwrap().unwrap();
        assert!(ProbeFiles::read(&probe.login).unwrap().authorities.is_none());
    }

    #[test]
    fn device_is_not_read() {
        assert_eq!(read_authorities(Path::new("/dev/zero")).unwrap_err(), "it is not a regular file");
    }
}
