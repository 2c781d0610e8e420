//! Prepares this host's own stack for VIPs: puts balanced ones on `lo` and floating ones on their interface, filters
//! their packets, and keeps the kernel from answering ARP for those on `lo`.
//!
//! Addresses and routes carry a protocol number, so those of the operator stay as they are. A pinned map records the
//! former value of each setting. Both outlive the agent, and `unload` undoes both. All functions block.
//!
//! A backend is prepared in the same way. It need not have BPF, so its caller keeps the former values.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::maps::{HashMap, Map, MapData, MapError};
use aya_obj::generated::BPF_F_NO_PREALLOC;
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_HASH;
use parking_lot::Mutex;
use redirector_base::net::interface;
use redirector_base::netlink;
use redirector_base::netlink::loopback::{self, LocalPrefix};
use redirector_base::netlink::nftables::{self, Chains, Table};
use redirector_base::netlink::subnet::{self, SubnetAddress};
use redirector_config::Prefix;
use redirector_ebpf::tables::snat::SnatSources;
use redirector_types::net::nftables::Rule;

use super::offloads::namespace;

/// Protocol number of VIPs for backends on this node.
const LOCAL: u8 = 202;
/// Protocol number of floating VIPs that this node holds.
const FLOATING: u8 = 203;
/// Protocol number of VIPs of `prepare-backend`. They outlive `unload`.
const BACKEND: u8 = 204;

/// The directory with the IPv4 settings of each interface, and of `all`.
const CONF: &str = "/proc/sys/net/ipv4/conf";

/// The same for IPv6.
const CONF6: &str = "/proc/sys/net/ipv6/conf";

/// A setting of an interface. For VIPs, IPv6 needs none: it answers only for the addresses of an interface.
#[derive(Clone, Copy)]
struct Setting<'a> {
    directory: &'static str,
    interface: &'a str,
    name: &'static str,
    /// Its part of a [`Key`].
    id: u32,
    /// The values that work. The agent writes the first one.
    values: &'static [u32],
}

/// The kernel answers ARP only for addresses of the interface that got the request. On `all`, that cuts off a container
/// whose veth has no address.
const ARP_IGNORE: Setting<'_> =
    Setting { directory: CONF, interface: "all", name: "arp_ignore", id: 0, values: &[1, 2, 8] };
/// The kernel answers ARP as usual, except for addresses with the scope `host`.
const ARP_IGNORE_HOST_SCOPE: Setting<'_> = Setting { values: &[3], ..ARP_IGNORE };
/// The kernel's own ARP requests never name a VIP as their sender.
const ARP_ANNOUNCE: Setting<'_> =
    Setting { directory: CONF, interface: "all", name: "arp_announce", id: 1, values: &[2] };
/// Only for backends on this node: their checks come from an address of this host.
const ACCEPT_LOCAL: Setting<'_> =
    Setting { directory: CONF, interface: "lo", name: "accept_local", id: 2, values: &[1] };

/// The kernel gives XDP routes only in the name of an interface that forwards. No packet of another host arrives on `lo`.
const FORWARDING: Setting<'_> = Setting { directory: CONF, interface: "lo", name: "forwarding", id: 10, values: &[1] };
const FORWARDING6: Setting<'_> = Setting { directory: CONF6, id: 11, ..FORWARDING };
/// The interface keeps its routes from router advertisements when any interface begins to forward.
const KEEP_ROUTERS: Setting<'_> = Setting { name: "accept_ra", id: 12, values: &[2], ..FORWARDING6 };

/// The reverse path filter sees the mark of replies to local clients.
const SRC_VALID_MARK: Setting<'_> =
    Setting { directory: CONF, interface: "all", name: "src_valid_mark", id: 3, values: &[1] };
/// The reverse path filter is strict. The agent only reads this.
const STRICT_RP_FILTER: Setting<'_> =
    Setting { directory: CONF, interface: "all", name: "rp_filter", id: 4, values: &[1] };

/// The pin of the map. It exists from the first change of the host.
const PIN: &str = "HOST_SETTINGS";

/// A setting's id, the index of its interface or 0 for `all`, and the inode of its network namespace.
type Key = [u32; 3];

/// Room for the settings of all interfaces and VLANs.
const RECORDS_MAX: u32 = 1 << 14;

/// The key whose entry only says that the agent has changed this namespace.
const IS_CHANGED: u32 = u32::MAX;

/// The VIP thread and the agent must not interleave when a VIP changes from one kind to the other.
static CHANGING: Mutex<()> = Mutex::new(());

/// The values that the settings of a backend had, by their names.
pub type FormerSettings = BTreeMap<String, u32>;

/// The host cannot be prepared for a VIP.
#[derive(Debug, thiserror::Error)]
pub enum HostSetupError {
    /// An address, a route, a multicast group or the filter cannot be changed.
    #[error("cannot set up the kernel for the VIPs")]
    Netlink(#[from] netlink::Error),
    /// A setting cannot be read or written.
    #[error("cannot set {path} to {value}: set it yourself, or let the agent write it")]
    Setting {
        /// Its file.
        path: PathBuf,
        /// The value that it needs.
        value: u32,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// An end of the veth pair for local clients cannot be configured.
    #[error("cannot change the offloads or sysctls of {name}")]
    Veth {
        /// Its name.
        name: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A VIP of a backend is one that this host's agent has added.
    #[error("the agent of this node manages {0} on lo: a backend on a node needs no preparation")]
    OfAgent(Prefix),
    /// The pinned map cannot be used.
    #[error("cannot save the original settings of this host")]
    Record(#[from] MapError),
}

/// Keeps the kernel from answering ARP for the VIPs on `lo`, on these interfaces only. Call it before VIPs are added.
///
/// # Errors
/// Fails if a sysctl cannot be changed or its former value recorded.
pub fn keep_arp_settings(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    if interfaces.is_empty() {
        return Ok(());
    }
    let mut settings = Vec::new();
    // The kernel takes the greater of two values, so this one would override those of the interfaces.
    if ARP_IGNORE_HOST_SCOPE.is_right()? {
        settings.push(ARP_IGNORE);
    }
    for of_all in [ARP_IGNORE, ARP_ANNOUNCE] {
        if !of_all.is_right()? {
            // A deleted interface gets its settings when it is back.
            settings.extend(interfaces.iter().map(|name| of_all.on(name)).filter(|setting| setting.path().exists()));
        }
    }
    let _changing = CHANGING.lock();
    prepare(directory, &settings)
}

/// Lets exactly these interfaces accept packets from this host's own addresses, for the checks of its backends.
///
/// # Errors
/// Fails if a sysctl cannot be changed or its former value recorded.
pub fn keep_accept_local(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    apply_only_on(directory, ACCEPT_LOCAL, interfaces)
}

/// Sets `src_valid_mark` on those of these interfaces whose reverse path filter is strict, and restores it on all others.
pub(super) fn keep_src_valid_mark(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    let of_all = STRICT_RP_FILTER.read()?;
    // The kernel takes the greater of two values.
    let is_strict = |name: &&String| {
        STRICT_RP_FILTER.on(name).read().is_ok_and(|own| STRICT_RP_FILTER.values.contains(&own.max(of_all)))
    };
    apply_only_on(directory, SRC_VALID_MARK, &interfaces.iter().filter(is_strict).cloned().collect::<Vec<_>>())
}

/// Changes a setting on these interfaces, and restores it on all others but the setting's own.
fn apply_only_on(directory: &Path, setting: Setting<'_>, interfaces: &[String]) -> Result<(), HostSetupError> {
    if interfaces.is_empty() && !directory.join(PIN).exists() {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    let mut former = record(directory)?;
    for (key @ [id, index, inode], value) in former.iter().collect::<Result<Vec<_>, _>>()? {
        if id == setting.id
            && inode == namespace()
            && let Some(name) = interface::name(index)
            && name != setting.interface
            && !interfaces.contains(&name)
        {
            setting.on(&name).restore(value)?;
            former.remove(&key)?;
        }
    }
    let settings = interfaces.iter().map(|name| setting.on(name));
    prepare(directory, &settings.filter(|setting| setting.path().exists()).collect::<Vec<_>>())
}

/// Lets XDP look up the routes of replies in the families of these source addresses. The host does not become a router.
///
/// # Errors
/// Fails if a sysctl cannot be changed or its former value recorded.
pub fn keep_route_lookups(directory: &Path, sources: &SnatSources) -> Result<(), HostSetupError> {
    if sources.is_empty() {
        return Ok(());
    }
    let has_family = |v6| sources.0.iter().any(|source| source.count(v6) > 0);
    let _changing = CHANGING.lock();
    if has_family(false) && !FORWARDING.is_right()? {
        prepare(directory, &[FORWARDING])?;
    }
    if has_family(true) && !FORWARDING6.is_right()? {
        preserving_ra_routes(|| prepare(directory, &[FORWARDING6]))?;
    }
    Ok(())
}

/// Runs a change that turns IPv6 forwarding on. The kernel then deletes the advertised routes of all interfaces, so a host
/// would have no default route until the next router advertisement.
fn preserving_ra_routes(change: impl FnOnce() -> Result<(), HostSetupError>) -> Result<(), HostSetupError> {
    const DEFAULT: u32 = 1;
    let names = interface_names();
    let interfaces = names.iter().filter(|name| !["all", "default"].contains(&name.as_str()));
    let settings: Vec<_> =
        interfaces.map(|name| KEEP_ROUTERS.on(name)).filter(|one| one.read().ok() == Some(DEFAULT)).collect();
    let mut result = settings.iter().try_for_each(|setting| setting.write(setting.values[0])).and_then(|()| change());
    for setting in settings {
        result = result.and(setting.restore(DEFAULT));
    }
    result
}

/// Lets the kernel accept exactly these VIPs for backends on this node. `directory` has the pins.
///
/// # Errors
/// Fails if a sysctl cannot be changed or its former value recorded, or if netlink cannot list, add or remove a VIP.
pub fn keep_local_vips(directory: &Path, vips: &BTreeSet<Prefix>) -> Result<(), HostSetupError> {
    if vips.is_empty() && !directory.join(PIN).exists() {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    prepare(directory, if has_ipv4(vips) { &[ACCEPT_LOCAL] } else { &[] })?;
    keep(LOCAL, vips, present()?)
}

/// Keeps local routes for the floating VIPs that this node holds, and for no others. `all` are the configured ones.
///
/// # Errors
/// Fails if a sysctl cannot be changed or its former value recorded, or if netlink cannot list, add or remove a VIP.
pub fn keep_floating_vips(
    directory: &Path,
    all: &BTreeSet<Prefix>,
    held: &BTreeSet<Prefix>,
) -> Result<(), HostSetupError> {
    if all.is_empty() && !directory.join(PIN).exists() {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    prepare(directory, &[])?;
    // The same link-local address may belong to other hosts on other links.
    let is_link_local = |vip: &Prefix| matches!(vip.address(), IpAddr::V6(address) if address.is_unicast_link_local());
    keep(FLOATING, &held.iter().copied().filter(|vip| !is_link_local(vip)).collect(), present()?)
}

/// Keeps exactly these floating VIPs on their interfaces. Only one without another address in its subnet gets its length.
///
/// # Errors
/// Fails if netlink cannot list, add or remove an address.
pub fn sync_subnets(directory: &Path, held: &[SubnetAddress]) -> Result<(), HostSetupError> {
    if !directory.join(PIN).exists() {
        return Ok(());
    }
    let present = subnet::addresses()?;
    let as_needed = |vip: &SubnetAddress| {
        let covers = |own: &SubnetAddress| {
            own.index == vip.index && Prefix::around(own.address, own.length).contains(vip.address)
        };
        if present.others.iter().any(covers) {
            SubnetAddress { length: Prefix::from(vip.address).length(), ..*vip }
        } else {
            *vip
        }
    };
    // An address of the operator stays as it is.
    let is_free =
        |vip: &&SubnetAddress| present.others.iter().all(|own| (own.index, own.address) != (vip.index, vip.address));
    let wanted: Vec<SubnetAddress> = held.iter().filter(is_free).map(as_needed).collect();

    let mut has_removed = false;
    for vip in present.vips.iter().filter(|vip| !wanted.contains(vip)) {
        vip.remove()?;
        has_removed = true;
    }
    // With the first IPv4 address of a subnet, the kernel may remove the others.
    let mut missing = wanted.iter().filter(|vip| has_removed || !present.vips.contains(vip));
    Ok(missing.try_for_each(SubnetAddress::add)?)
}

/// Keeps interfaces, by their indices, in the multicast groups of exactly these VIPs, also without an agent.
///
/// # Errors
/// Fails if the pinned record of the host setup cannot be used, or if a multicast group cannot be joined or left.
pub fn keep_multicast_groups(directory: &Path, vips: &BTreeSet<(u32, Ipv6Addr)>) -> Result<(), HostSetupError> {
    if vips.is_empty() && !directory.join(PIN).exists() {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    prepare(directory, &[])?;
    Ok(netlink::multicast::sync_memberships(vips)?)
}

/// Writes the rules of the [host filter](redirector_tables::desired::host_filter), unless the kernel's still have the fingerprint
/// `written`. Returns their fingerprint.
///
/// # Errors
/// Fails if the pinned record of the host setup cannot be used, or if the nftables table cannot be read or changed.
pub fn sync_filter(directory: &Path, rules: &[Rule], written: Option<u64>) -> Result<Option<u64>, HostSetupError> {
    if rules.is_empty() {
        if directory.join(PIN).exists() {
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

    let changing = CHANGING.lock();
    prepare(directory, &[])?;
    // The takeover of a floating VIP must not wait for nftables.
    drop(changing);
    nftables::replace(Table::HostFilter, &Chains { prerouting: rules.to_vec(), ..Chains::default() })?;
    Ok(nftables::fingerprint(Table::HostFilter)?)
}

/// Adds the settings to `former` that [`add_backend_vips`] will change. Changes nothing on the host.
///
/// # Errors
/// Fails if this host's agent has added one of the VIPs, or if the host's addresses or sysctls cannot be read.
pub fn note_backend_settings(vips: &BTreeSet<Prefix>, former: &mut FormerSettings) -> Result<(), HostSetupError> {
    let of_agent = present()?.into_iter().filter(is_ours).map(|entry| prefix_of(&entry)).find(|vip| vips.contains(vip));
    if let Some(vip) = of_agent {
        return Err(HostSetupError::OfAgent(vip));
    }
    for setting in wrong_backend_settings(vips)? {
        former.entry(setting.full_name()).or_insert(setting.read()?);
    }
    Ok(())
}

/// Lets the kernel of a backend accept these VIPs, without answering ARP for them.
///
/// # Errors
/// Fails if a sysctl cannot be read or written, or if netlink cannot list, add or remove a VIP.
pub fn add_backend_vips(vips: &BTreeSet<Prefix>) -> Result<(), HostSetupError> {
    for setting in wrong_backend_settings(vips)? {
        setting.write(setting.values[0])?;
    }
    keep(BACKEND, vips, present()?)
}

/// Removes VIPs of a backend. Restores the settings if neither the `remaining` VIPs nor those of an agent need them.
///
/// # Errors
/// Fails if netlink cannot list or remove a VIP, or if a sysctl cannot be restored.
pub fn remove_backend_vips(
    removed: &BTreeSet<Prefix>,
    remaining: &BTreeSet<Prefix>,
    former: &mut FormerSettings,
) -> Result<(), HostSetupError> {
    // A backend's kernel may be older than Linux 5.18. Its addresses have no protocol number then.
    let (of_agent, others): (Vec<_>, Vec<_>) = present()?.into_iter().partition(is_ours);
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

/// Removes the VIPs and the filter that agents have added, and restores the settings that nobody has changed since.
pub(super) fn undo(directory: &Path) -> Result<(), HostSetupError> {
    if !is_changed(directory)? {
        return Ok(());
    }
    let former = record(directory)?;
    present()?.iter().filter(|prefix| is_ours(prefix)).try_for_each(LocalPrefix::remove)?;
    for interface in interface_names() {
        for setting in
            [ARP_IGNORE, ARP_ANNOUNCE, ACCEPT_LOCAL, FORWARDING, FORWARDING6].map(|setting| setting.on(&interface))
        {
            if let Some(value) = setting.key().and_then(|key| former.get(&key, 0).ok()) {
                setting.restore(value)?;
            }
        }
    }
    netlink::multicast::sync_memberships(&BTreeSet::new())?;
    sync_subnets(directory, &[])?;
    Ok(nftables::remove(Table::HostFilter)?)
}

/// Records that the agent changes this host, so that `unload` looks for the changes.
pub(super) fn note_change(directory: &Path) -> Result<(), HostSetupError> {
    let _changing = CHANGING.lock();
    prepare(directory, &[])
}

/// Returns whether an agent with these pins has changed this network namespace.
pub(super) fn is_changed(directory: &Path) -> Result<bool, HostSetupError> {
    Ok(directory.join(PIN).exists() && record(directory)?.get(&[IS_CHANGED, 0, namespace()], 0).is_ok())
}

/// Records that the agent has changed this host, and changes these settings.
fn prepare(directory: &Path, settings: &[Setting<'_>]) -> Result<(), HostSetupError> {
    let mut former = record(directory)?;
    former.insert([IS_CHANGED, 0, namespace()], 1, 0)?;
    for setting in settings {
        if !setting.is_right()?
            && let Some(key) = setting.key()
        {
            former.insert(key, setting.read()?, 0)?;
            setting.write(setting.values[0])?;
            tracing::info!(
                setting = setting.full_name(),
                value = setting.values[0],
                "host set up for VIPs; `unload` undoes it"
            );
        }
    }
    Ok(())
}

/// Returns the settings that must change for the VIPs of a backend. They are those of `all`, since a backend is prepared
/// before its interfaces exist.
fn wrong_backend_settings(vips: &BTreeSet<Prefix>) -> Result<Vec<Setting<'static>>, HostSetupError> {
    if !has_ipv4(vips) {
        return Ok(Vec::new());
    }
    // The scope does not hide a VIP that the operator has added, and its value would override the operator's settings.
    let is_foreign = |entry: &LocalPrefix| entry.protocol != BACKEND && vips.contains(&prefix_of(entry));
    let has_foreign = loopback::addresses()?.iter().any(is_foreign);
    let is_set = interface_names().iter().any(|name| ARP_IGNORE.on(name).is_right().unwrap_or(false));
    let ignore = if has_foreign || is_set { ARP_IGNORE } else { ARP_IGNORE_HOST_SCOPE };

    let mut wrong = Vec::new();
    for setting in [ignore, ARP_ANNOUNCE] {
        if !setting.is_right()? {
            wrong.push(setting);
        }
    }
    Ok(wrong)
}

/// Returns the names in [`CONF`].
fn interface_names() -> Vec<String> {
    let entries = fs::read_dir(CONF).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn has_ipv4(vips: &BTreeSet<Prefix>) -> bool {
    vips.iter().any(|vip| vip.address().is_ipv4())
}

/// Returns the addresses on `lo`, and the local routes.
fn present() -> Result<Vec<LocalPrefix>, HostSetupError> {
    Ok([loopback::addresses()?, loopback::routes()?].concat())
}

fn prefix_of(entry: &LocalPrefix) -> Prefix {
    Prefix::around(entry.address, entry.length)
}

/// Adds and removes prefixes, until those of a protocol are the wanted ones.
fn keep(protocol: u8, wanted: &BTreeSet<Prefix>, present: Vec<LocalPrefix>) -> Result<(), HostSetupError> {
    let mut kept = BTreeSet::new();
    for entry in present {
        let prefix = prefix_of(&entry);
        let is_unwanted = if wanted.contains(&prefix) {
            // Linux 6.1 cannot change the protocol of an address.
            is_ours(&entry) && entry.protocol != protocol
        } else {
            entry.protocol == protocol
        };
        if is_unwanted {
            entry.remove()?;
        } else {
            kept.insert((prefix, entry.is_route));
        }
    }
    for vip in wanted {
        let route = LocalPrefix { address: vip.address(), length: vip.length(), protocol, is_route: true };
        // If a network manager removes the address, the route serves clients until the agent has added it again.
        if (is_ours(&route) || !vip.is_single()) && !kept.contains(&(*vip, true)) {
            route.add()?;
        }
        if vip.is_single() && protocol != FLOATING && !kept.contains(&(*vip, false)) {
            LocalPrefix { is_route: false, ..route }.add_shared()?;
        }
    }
    Ok(())
}

fn is_ours(prefix: &LocalPrefix) -> bool {
    [LOCAL, FLOATING].contains(&prefix.protocol)
}

/// Opens the map of former values, or creates it.
fn record(directory: &Path) -> Result<HashMap<MapData, Key, u32>, MapError> {
    let path = directory.join(PIN);
    if path.exists() {
        return HashMap::try_from(Map::HashMap(MapData::from_pin(&path)?));
    }
    let key = size_of::<Key>() as u32;
    let value = size_of::<u32>() as u32;
    let map = MapData::create(
        aya_obj::Map::new_from_params(BPF_MAP_TYPE_HASH as u32, key, value, RECORDS_MAX, BPF_F_NO_PREALLOC),
        PIN,
        None,
    )?;
    map.pin(&path).map_err(|error| MapError::PinError { name: Some(PIN.to_owned()), error })?;
    HashMap::try_from(Map::HashMap(map))
}

impl Setting<'_> {
    fn on<'a>(&self, interface: &'a str) -> Setting<'a> {
        Setting { directory: self.directory, interface, name: self.name, id: self.id, values: self.values }
    }

    /// Returns `None` if there is no such interface.
    fn key(&self) -> Option<Key> {
        let index = if self.interface == "all" { 0 } else { interface::index(self.interface).ok()? };
        Some([self.id, index, namespace()])
    }

    fn full_name(&self) -> String {
        format!("{}/{}", self.interface, self.name)
    }

    fn is_right(&self) -> Result<bool, HostSetupError> {
        Ok(self.values.contains(&self.read()?))
    }

    fn path(&self) -> PathBuf {
        Path::new(self.directory).join(self.full_name())
    }

    fn read(&self) -> Result<u32, HostSetupError> {
        let value = fs::read_to_string(self.path()).and_then(|text| text.trim().parse().map_err(io::Error::other));
        value.map_err(|source| HostSetupError::Setting { path: self.path(), value: self.values[0], source })
    }

    /// Writes a former value, unless an operator has changed the setting since.
    fn restore(&self, former: u32) -> Result<(), HostSetupError> {
        if self.read()? == self.values[0] { self.write(former) } else { Ok(()) }
    }

    fn write(&self, value: u32) -> Result<(), HostSetupError> {
        let written = fs::write(self.path(), value.to_string());
        written.map_err(|source| HostSetupError::Setting { path: self.path(), value, source })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;
    use std::time::Duration;

    use redirector_base::net::packet_socket::PacketSocket;
    use redirector_tables::address::address;

    use super::*;

    fn shell(script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Sends router advertisements on an interface until this host has a default route.
    fn advertise_router(ifindex: u32) {
        let mut frame: Vec<u8> = vec![0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 1, 0x86, 0xdd];
        frame.extend_from_slice(&[0x60, 0, 0, 0, 0, 16, 58, 255]);
        frame.extend(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).octets());
        frame.extend(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets());
        // RFC 4861, section 4.2, with a lifetime of 1,800 s.
        frame.extend_from_slice(&[134, 0, 0x35, 0x27, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0]);

        let socket = PacketSocket::open(ifindex).unwrap();
        for _ in 0..200 {
            socket.send(&mut [frame.clone()]);
            if !shell("ip -6 route show default").is_empty() {
                return;
            }
            thread::sleep(Duration::from_millis(100));
        }
        panic!("the host ignores router advertisements");
    }

    #[test]
    #[ignore = "needs root"]
    fn route_lookups_change_only_lo_and_keep_advertised_routes() {
        let test = || {
            redirector_base::namespace::create_network().expect("needs root");
            redirector_base::namespace::create_mounts().unwrap();
            shell("mount --make-rprivate /; mount -t bpf bpf /sys/fs/bpf; echo 0 > /proc/sys/net/ipv4/ip_forward");
            shell("ip link add eth0 type veth peer name eth1; for name in lo eth0 eth1; do ip link set $name up; done");
            advertise_router(interface::index("eth1").unwrap());
            FORWARDING6.write(1).unwrap();
            assert_eq!(shell("ip -6 route show default"), "", "a plain write deletes the route");
            FORWARDING6.write(0).unwrap();

            advertise_router(interface::index("eth1").unwrap());
            let settings = || shell("cd /proc/sys/net; grep . ipv?/conf/*/forwarding ipv6/conf/*/accept_ra");
            let before = settings();

            let pins = Path::new("/sys/fs/bpf");
            let [v4, v6] = ["192.0.2.101", "2001:db8::101"].map(|source| address(source.parse().unwrap()));
            let mut sources = SnatSources::default();
            sources.add(1, v4, false);
            sources.add(1, v6, true);
            keep_route_lookups(pins, &sources).unwrap();
            assert_eq!(settings(), before.replace("lo/forwarding:0", "lo/forwarding:1"));
            undo(pins).unwrap();
            assert_eq!(settings(), before);
            assert_ne!(shell("ip -6 route show default"), "");
        };
        thread::spawn(test).join().unwrap();
    }
}
