//! Prepares a backend for direct server return. A backend may lack BPF, so the caller stores the original sysctls.

use std::collections::{BTreeMap, BTreeSet};

use redirector_base::netlink::loopback::{self, LocalPrefix};
use redirector_config::Prefix;

use super::HostSetupError;
use super::addresses::{PROTOCOL_BACKEND, has_ipv4, is_managed_by_agent, local_prefixes, prefix_of, sync_prefixes};
use super::sysctl::{ARP_ANNOUNCE, ARP_IGNORE, ARP_IGNORE_HOST_SCOPE, Sysctl, interface_names};

/// The original values of a backend's sysctls, by name.
pub type FormerSettings = BTreeMap<String, u32>;

/// Adds the settings to `former` that [`add_backend_vips`] will change. Changes nothing on the host.
pub fn note_backend_settings(vips: &BTreeSet<Prefix>, former: &mut FormerSettings) -> Result<(), HostSetupError> {
    let of_agent = local_prefixes()?
        .into_iter()
        .filter(is_managed_by_agent)
        .map(|entry| prefix_of(&entry))
        .find(|vip| vips.contains(vip));
    if let Some(vip) = of_agent {
        return Err(HostSetupError::ManagedByAgent(vip));
    }
    for setting in missing_sysctls(vips)? {
        former.entry(setting.full_name()).or_insert(setting.read()?);
    }
    Ok(())
}

/// Lets the kernel of a backend accept these VIPs, without answering ARP for them. Returns whether that has changed the host.
pub fn add_backend_vips(vips: &BTreeSet<Prefix>) -> Result<bool, HostSetupError> {
    let missing = missing_sysctls(vips)?;
    for setting in &missing {
        setting.write(setting.values[0])?;
    }
    let before = local_prefixes()?;
    sync_prefixes(PROTOCOL_BACKEND, vips)?;
    Ok(!missing.is_empty() || local_prefixes()? != before)
}

/// Removes VIPs of a backend. Restores the settings if neither the `remaining` VIPs nor those of an agent need them.
pub fn remove_backend_vips(
    removed: &BTreeSet<Prefix>,
    remaining: &BTreeSet<Prefix>,
    former: &mut FormerSettings,
) -> Result<(), HostSetupError> {
    // The operator may have added a VIP by hand, and it has no protocol number then.
    let (of_agent, others): (Vec<_>, Vec<_>) = local_prefixes()?.into_iter().partition(is_managed_by_agent);
    others.iter().filter(|entry| removed.contains(&prefix_of(entry))).try_for_each(LocalPrefix::remove)?;
    if has_ipv4(remaining) || !of_agent.is_empty() {
        return Ok(());
    }
    for setting in [ARP_IGNORE_HOST_SCOPE, ARP_IGNORE, ARP_ANNOUNCE] {
        if let Some(value) = former.get(&setting.full_name()) {
            setting.restore(*value)?;
        }
    }
    former.clear();
    Ok(())
}

/// Returns the settings that must change for the VIPs of a backend. They are those of `all`, since a backend is prepared
/// before its interfaces exist.
fn missing_sysctls(vips: &BTreeSet<Prefix>) -> Result<Vec<Sysctl<'static>>, HostSetupError> {
    if !has_ipv4(vips) {
        return Ok(Vec::new());
    }
    // `arp_ignore = 3` hides only addresses with host scope, which a VIP of the operator may lack. On `all`, it would
    // also override the operator's value on an interface.
    let is_foreign = |entry: &LocalPrefix| entry.protocol != PROTOCOL_BACKEND && vips.contains(&prefix_of(entry));
    let has_foreign = loopback::addresses()?.iter().any(is_foreign);
    let is_set = interface_names().iter().any(|name| ARP_IGNORE.on(name).has_required_value().unwrap_or(false));
    let ignore = if has_foreign || is_set { ARP_IGNORE } else { ARP_IGNORE_HOST_SCOPE };

    let mut missing = Vec::new();
    for setting in [ignore, ARP_ANNOUNCE] {
        if !setting.has_required_value()? {
            missing.push(setting);
        }
    }
    Ok(missing)
}
