//! Keeps the nftables table that filters packets to this host's VIPs.

use std::path::Path;

use redirector_base::netlink::nftables::{self, Chains, Table};
use redirector_types::net::nftables::Rule;

use super::HostSetupError;
use super::undo_log::{has_undo_log, note_change, record_repair};

/// Writes the rules of the [host filter](redirector_tables::desired::host_filter), unless the kernel's still have the fingerprint
/// `written`. Returns their fingerprint.
pub fn sync_filter(directory: &Path, rules: &[Rule], written: Option<u64>) -> Result<Option<u64>, HostSetupError> {
    if rules.is_empty() {
        if has_undo_log(directory) {
            nftables::remove(Table::HostFilter)?;
        }
        return Ok(None);
    }
    if written.is_some() {
        if nftables::fingerprint(Table::HostFilter)? == written {
            return Ok(written);
        }
        tracing::warn!("another program has changed the nftables table `inet redirector`: writing it again");
    }

    // The lock is not held below: the takeover of a floating VIP must not wait for nftables.
    note_change(directory)?;
    nftables::replace(Table::HostFilter, &Chains { prerouting: rules.to_vec(), ..Chains::default() })?;
    record_repair();
    Ok(nftables::fingerprint(Table::HostFilter)?)
}
