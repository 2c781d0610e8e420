//! `prepare-backend`: puts VIPs on a backend's `lo` for direct server return (DSR), now and at each boot.
//!
//! A file lists the VIPs, and a systemd unit applies it before the network starts. No network manager is involved.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use redirector_base::process::has_capabilities;
use redirector_base::worker::runtime;
use redirector_base::{file, netlink};
use redirector_config::Prefix;
use redirector_dataplane::host_addresses::is_reachable;
use redirector_dataplane::program::host_setup;
use redirector_dataplane::program::host_setup::FormerSettings;
use redirector_types::net::interface::Interface;
use redirector_types::net::route::Destination;
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};

use super::outcome::Outcome;
use super::setup::systemctl;

/// The file that the unit reads.
const FILE: &str = "/etc/redirector/backend.json";
const UNIT: &str = "redirector-backend.service";

#[derive(Debug, clap::Args)]
pub(super) struct PrepareBackend {
    /// Addresses or prefixes, IPv4 or IPv6. They join those of earlier calls. Without any, the saved ones are applied
    /// again, as at boot.
    #[arg(value_name = "VIP")]
    vips: Vec<Prefix>,
    /// Remove these VIPs, or all. The ARP settings return to their former values with the last IPv4 VIP.
    #[arg(long)]
    undo: bool,
    /// Where the VIPs are saved. Only the default file is applied at boot.
    #[arg(long, value_name = "FILE", default_value = FILE)]
    file: PathBuf,
}

/// The content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    vips: BTreeSet<Prefix>,
    former_settings: FormerSettings,
}

impl PrepareBackend {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        ensure!(
            has_capabilities(CapabilitySet::NET_ADMIN),
            "this needs root or CAP_NET_ADMIN: try `sudo redirector …`"
        );
        let saved = self.read()?;
        if self.undo { self.remove(saved, outcome) } else { self.add(saved, outcome) }
    }

    fn add(&self, mut saved: Saved, outcome: &mut Outcome) -> Result<()> {
        let are_saved = self.vips.iter().all(|vip| saved.vips.contains(vip));
        if !self.vips.is_empty() && are_saved {
            println!("these VIPs were saved already");
        }
        runtime()?.block_on(ensure_host_stays_reachable(&self.vips))?;
        saved.vips.extend(&self.vips);
        ensure!(!saved.vips.is_empty(), "no VIP is saved: write `redirector prepare-backend VIP`");
        let is_new = !self.vips.is_empty();
        if is_new {
            // The file comes first, so that `--undo` also works after a failure.
            host_setup::note_backend_settings(&saved.vips, &mut saved.former_settings)?;
            self.write(&saved)?;
            outcome.changed = !are_saved;
        }
        outcome.changed |= host_setup::add_backend_vips(&saved.vips)?;
        saved.vips.iter().for_each(|vip| println!("{vip} is on lo, and this host answers no ARP or ND for it"));
        if is_new {
            match self.switch_unit("enable") {
                Ok(()) => println!("{UNIT} repeats this at each boot; `redirector prepare-backend --undo` ends it"),
                // sd_booted(3) looks for this directory too.
                Err(_) if self.file == Path::new(FILE) && !Path::new("/run/systemd/system").is_dir() => {
                    println!("this host has no systemd: run `redirector prepare-backend` at each boot")
                }
                Err(error) => outcome.warn([format!(
                    "{error:#}. Run `redirector prepare-backend --file {}` at each boot",
                    self.file.display()
                )]),
            }
        }
        Ok(())
    }

    fn remove(&self, mut saved: Saved, outcome: &mut Outcome) -> Result<()> {
        let name = self.file.display();
        self.vips.iter().filter(|vip| !saved.vips.contains(vip)).for_each(|vip| println!("{name} does not list {vip}"));
        let removed: BTreeSet<Prefix> =
            saved.vips.extract_if(.., |vip| self.vips.is_empty() || self.vips.contains(vip)).collect();
        if removed.is_empty() {
            println!("there is nothing to undo");
            return Ok(());
        }
        outcome.changed = true;
        host_setup::remove_backend_vips(&removed, &saved.vips, &mut saved.former_settings)?;
        removed.iter().for_each(|vip| println!("{vip} is removed from lo"));
        if !saved.vips.is_empty() {
            return self.write(&saved);
        }
        // If this fails, the unit was not enabled either.
        let _ = self.switch_unit("disable");
        fs::remove_file(&self.file).with_context(|| format!("cannot remove {name}"))
    }

    fn read(&self) -> Result<Saved> {
        let saved = match fs::read(&self.file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Saved::default()),
            Err(error) => Err(error),
        };
        saved.with_context(|| format!("cannot read {}", self.file.display()))
    }

    fn write(&self, saved: &Saved) -> Result<()> {
        let text = serde_json::to_string_pretty(saved)? + "\n";
        fs::create_dir_all(self.file.parent().unwrap_or(Path::new(".")))
            .and_then(|()| file::replace(&self.file, text.as_bytes(), file::PUBLIC))
            .with_context(|| format!("cannot write {}", self.file.display()))
    }

    /// Enables or disables the unit.
    fn switch_unit(&self, verb: &str) -> Result<()> {
        ensure!(self.file == Path::new(FILE), "{UNIT} reads only {FILE}");
        systemctl(verb, UNIT)
    }
}

/// Fails if a VIP is or covers this host's router or one of its own addresses. The host could be cut off, and again after
/// each boot.
async fn ensure_host_stays_reachable(vips: &[Prefix]) -> Result<()> {
    /// Addresses for documentation (RFC 5737, RFC 3849). Only a default route leads there.
    const FAR_AWAY: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 255)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

    if vips.is_empty() {
        return Ok(());
    }
    let routes = netlink::look_up_routes(&FAR_AWAY.map(|address| Destination { address, interface: None })).await?;
    let routers: Vec<IpAddr> = routes.into_iter().filter_map(|route| route?.gateway).collect();
    let interfaces = netlink::interfaces().await?;
    vips.iter().try_for_each(|vip| check_vip(*vip, &routers, &interfaces))
}

fn check_vip(vip: Prefix, routers: &[IpAddr], interfaces: &[Interface]) -> Result<()> {
    const FIX: &str = "Name only the addresses that clients connect to";

    // `--undo` would remove it from lo.
    ensure!(!vip.address().is_loopback(), "nothing was changed: {vip} is a loopback address. {FIX}");
    if let Some(router) = routers.iter().find(|router| vip.contains(**router)) {
        bail!("nothing was changed: {vip} covers {router}, this host's router, and would cut the host off. {FIX}");
    }
    for Interface { name, addresses, .. } in interfaces.iter().filter(|interface| is_reachable(interface)) {
        let Some((own, _)) = addresses.iter().find(|(own, _)| vip.contains(*own)) else { continue };
        if vip.is_single() {
            bail!(
                "nothing was changed: {vip} is this host's own address on {name}, and a backend must not answer ARP or \
                 ND for a VIP. {FIX}. If it is such an address, remove it from {name} first"
            );
        }
        bail!("nothing was changed: {vip} covers {own}, this host's own address, and would cut the host off. {FIX}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(vip: &str) -> Result<()> {
        let interface = |name: &str, address: &str| Interface {
            name: name.to_owned(),
            addresses: vec![(address.parse().unwrap(), 24)],
            ..Interface::default()
        };
        let interfaces =
            [interface("lo", "192.0.2.10"), interface("eth0", "192.0.2.21"), interface("eth1", "2001:db8::21")];
        check_vip(vip.parse().unwrap(), &[IpAddr::from([192, 0, 2, 1])], &interfaces)
    }

    #[test]
    fn address_that_the_host_needs_is_no_vip() {
        for (vip, why) in [
            ("192.0.2.21", "own address on eth0"),
            ("2001:db8::21", "own address on eth1"),
            ("192.0.2.16/28", "covers 192.0.2.21"),
            ("192.0.2.1", "router"),
            ("127.0.0.1", "loopback"),
            ("::1", "loopback"),
        ] {
            let error = check(vip).unwrap_err().to_string();
            assert!(error.contains(why), "{vip}: {error}");
        }
    }

    #[test]
    fn vip_may_be_on_lo_already() {
        check("192.0.2.10").unwrap();
        check("192.0.2.11").unwrap();
    }
}
