//! Reads `[cluster]`. Relative paths in it start at the `directory` of the configuration file.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::reader::Reader;
use super::values::{self, InvalidValue};
use crate::named_file::read_regular;
use crate::{ClusterConfig, IdentityFiles, Key};

/// Largest `key_file`. It has 32 digits, and perhaps white space.
const KEY_FILE_BYTES_MAX: u64 = 4096;

/// Number of slots. Even with 254 nodes each gets 64, so shares can follow weights, and the table still fits a CPU
/// cache.
const SLOTS: u32 = 16_384;

/// Range of `certificate_lifetime`. Certificates count whole seconds, and the CA is valid for ten years.
const LIFETIME: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3650 * 24 * 3600);

/// Default lifetime of certificates. They are renewed at half of it, so a witness that is off for longer must join
/// again.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

pub(super) fn cluster(r: &mut Reader<'_>, directory: &Path) -> ClusterConfig {
    let key = r.parsed("key", values::key);
    let key_of_file = r.parsed("key_file", |name| read_key_file(&directory.join(name)));
    if r.has("key") && r.has("key_file") {
        r.report("key_file", "the cluster's key is set twice", "keep one of the two lines");
    }
    let id = r.number("id", 0..=u32::MAX).unwrap_or(1);
    let skip_latency_check = r.flag("skip_latency_check").unwrap_or(false);
    let path_heartbeat_key = r.parsed("path_heartbeat_key", values::key);
    let identity = identity(r, directory);
    let (ca_key, certificate_lifetime) = renewal(r, directory);
    ClusterConfig {
        id,
        key: key.or(key_of_file),
        slots: SLOTS,
        skip_latency_check,
        path_heartbeat_key,
        identity,
        ca_key,
        certificate_lifetime,
        agent_port: r.number("agent_port", 1..=u16::MAX).unwrap_or(4201),
    }
}

/// Reads the path of the CA's key, and the lifetime of certificates.
fn renewal(r: &mut Reader<'_>, directory: &Path) -> (Option<PathBuf>, Option<Duration>) {
    let ca_key = r.parsed("ca_key", values::file).map(|path| directory.join(path));
    let lifetime = r.duration("certificate_lifetime", LIFETIME).or(ca_key.as_ref().map(|_| DEFAULT_LIFETIME));
    for name in ["ca_key", "certificate_lifetime"].into_iter().filter(|name| r.has(name) && !r.has("certificate")) {
        r.report(name, "this node has no certificate", "remove it, and run `redirector init`");
    }
    if ca_key.is_some() && r.has("certificate") && !r.has("key") && !r.has("key_file") {
        r.report("ca_key", "nodes that join need the cluster's key", "add `key` or `key_file`");
    }
    (ca_key, lifetime)
}

/// Reads the paths of the CA, the certificate and the private key. All three are set, or none. The agent opens the
/// files later.
fn identity(r: &mut Reader<'_>, directory: &Path) -> Option<IdentityFiles> {
    const FIELDS: [&str; 3] = ["ca", "certificate", "private_key"];
    let [ca, certificate, private_key] =
        FIELDS.map(|name| r.parsed(name, values::file).map(|path| directory.join(path)).unwrap_or_default());
    if !FIELDS.iter().any(|name| r.has(name)) {
        return None;
    }
    let fix = "set ca, certificate and private_key, all three (`redirector pki` makes them), or none";
    for name in FIELDS {
        r.require(name, fix);
    }
    Some(IdentityFiles { ca, certificate, private_key })
}

fn read_key_file(path: &Path) -> Result<Key, InvalidValue> {
    let content = read_regular(path, KEY_FILE_BYTES_MAX).map_err(|error| {
        InvalidValue::new(format!("cannot read {}: {error}", path.display()), "check the path and its permissions")
    })?;
    values::key(&String::from_utf8_lossy(&content))
        .map_err(|invalid| InvalidValue::new(format!("in {}: {}", path.display(), invalid.message), invalid.fix))
}
