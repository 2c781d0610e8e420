//! What the drivers of NICs do with native XDP, but do not report. The choice of the XDP mode, `doctor`, `status` and the
//! guide all follow [`DRIVERS`].
//!
//! A driver that refuses the program is harmless, since `auto` then falls back to generic XDP. A [`Hazard`] is a setup in
//! which it accepts the program, and loses packets.

use std::fs;

use aya::util::online_cpus;
use redirector_base::net::ethtool::Ethtool;
use serde::Serialize;

/// How a driver behaves with native XDP.
#[derive(Debug, PartialEq, Eq)]
pub struct Driver {
    /// Its name in `ethtool -i`.
    pub name: &'static str,
    pub mtu_limit: Option<MtuLimit>,
    /// Whether it sends a redirected frame on the queue with the CPU's number, and drops it if there is no such queue.
    pub needs_queue_per_cpu: bool,
    pub restart: Restart,
}

/// The largest MTU with pages of 4 KiB, and what the driver does beyond it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MtuLimit {
    /// It refuses the program.
    Refuses(u32),
    /// It puts each frame wholly into fragments, where the program cannot read it.
    HidesFrames(u32),
}

/// When a driver stops the NIC and starts it again, which interrupts its traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    Never,
    /// When the first program is attached, and when it is detached.
    AtAttach,
    /// Also when another program replaces it.
    AtEachProgram,
}

/// The size of a page on amd64. With larger ones, mlx5 fits any MTU into a page.
const SMALL_PAGE: usize = 4096;

/// The drivers with limits, as of Linux 7.3. Each comment names the functions that show them.
pub const DRIVERS: &[Driver] = {
    use MtuLimit::{HidesFrames, Refuses};
    use Restart::{AtAttach, AtEachProgram, Never};
    &[
        // bnxt_xdp_set
        Driver { name: "bnxt_en", mtu_limit: None, needs_queue_per_cpu: false, restart: AtEachProgram },
        // i40e_xdp_setup, i40e_xdp_xmit
        Driver { name: "i40e", mtu_limit: None, needs_queue_per_cpu: true, restart: AtAttach },
        // ice_xdp_setup_prog
        Driver { name: "ice", mtu_limit: None, needs_queue_per_cpu: false, restart: AtAttach },
        // igb_xdp_setup
        Driver { name: "igb", mtu_limit: Some(Refuses(3046)), needs_queue_per_cpu: false, restart: AtAttach },
        // igc_xdp_set_prog
        Driver { name: "igc", mtu_limit: Some(Refuses(1500)), needs_queue_per_cpu: false, restart: AtAttach },
        // ixgbe_xdp_setup
        Driver { name: "ixgbe", mtu_limit: Some(Refuses(3050)), needs_queue_per_cpu: false, restart: AtAttach },
        // mlx5e_rx_is_linear_skb, mlx5e_skb_from_cqe_mpwrq_nonlinear, mlx5e_xdp_xmit, mlx5e_xdp_set
        Driver { name: "mlx5_core", mtu_limit: Some(HidesFrames(3498)), needs_queue_per_cpu: true, restart: Never },
        // vmxnet3_xdp_set
        Driver { name: "vmxnet3", mtu_limit: Some(Refuses(3494)), needs_queue_per_cpu: false, restart: AtAttach },
    ]
};

/// A NIC with a program: an interface itself, or a member of its bond.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Nic {
    pub name: String,
    pub driver: Option<String>,
    pub mtu: u32,
    /// The number of queues in use.
    pub queues: Option<u32>,
}

impl Nic {
    fn read(name: &str, mtu: u32) -> Self {
        let ethtool = Ethtool::open(name).ok();
        let ethtool = ethtool.as_ref();
        Self {
            name: name.to_owned(),
            driver: ethtool.and_then(Ethtool::driver),
            mtu,
            queues: ethtool.and_then(Ethtool::queues),
        }
    }

    /// Returns its driver's row of [`DRIVERS`].
    pub fn known_driver(&self) -> Option<&'static Driver> {
        DRIVERS.iter().find(|driver| self.driver.as_deref() == Some(driver.name))
    }
}

/// A setup in which a driver accepts a native program, and loses packets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hazard {
    #[error("with an MTU above {limit}, the driver of {nic} gives native XDP frames that it cannot read")]
    HiddenFrames { nic: String, limit: u32 },
    #[error(
        "{nic} has {queues} queues for {cpus} CPUs, and its driver drops the frames that native XDP redirects to it on \
         CPU {queues} or higher"
    )]
    MissingQueues { nic: String, queues: u32, cpus: u32 },
}

impl Hazard {
    /// Returns the command that ends it.
    pub fn fix(&self) -> String {
        match self {
            Self::HiddenFrames { nic, limit } => format!("ip link set dev {nic} mtu {limit}"),
            Self::MissingQueues { nic, cpus, .. } => format!("ethtool -L {nic} combined {cpus}"),
        }
    }
}

/// The NICs of some interfaces, and what matters to their drivers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Hardware {
    pub nics: Vec<Nic>,
    /// Whether a frame may leave by another NIC than it has arrived on.
    pub has_redirects: bool,
    /// The highest number of a CPU that is online, plus one.
    pub cpus: u32,
    pub has_large_pages: bool,
}

impl Hardware {
    /// Reads the NICs of all interfaces with a program, each given by its name and MTU.
    pub fn read<'a>(interfaces: impl IntoIterator<Item = (&'a str, u32)>) -> Self {
        let mut hardware = Self {
            cpus: online_cpus().unwrap_or_default().into_iter().max().map_or(0, |last| last + 1),
            has_large_pages: rustix::param::page_size() > SMALL_PAGE,
            ..Self::default()
        };
        for (position, (name, mtu)) in interfaces.into_iter().enumerate() {
            // Unlike /sys, this shows the current network namespace.
            let status = fs::read_to_string(format!("/proc/thread-self/net/bonding/{name}"));
            let bond = status.as_deref().ok().map(Bond::parse);
            hardware.has_redirects |= position > 0 || bond.as_ref().is_some_and(|bond| bond.spreads_frames);
            let nics = bond.map_or_else(|| vec![name], |bond| bond.members);
            hardware.nics.extend(nics.into_iter().map(|nic| Nic::read(nic, mtu)));
        }
        hardware
    }

    /// Returns the limit of a NIC's driver that its MTU exceeds.
    pub fn exceeded_limit(&self, nic: &Nic) -> Option<MtuLimit> {
        let limit @ (MtuLimit::Refuses(mtu) | MtuLimit::HidesFrames(mtu)) = nic.known_driver()?.mtu_limit?;
        (nic.mtu > mtu && !self.has_large_pages).then_some(limit)
    }

    /// Returns the hazard of a NIC's MTU.
    pub fn hidden_frames(&self, nic: &Nic) -> Option<Hazard> {
        let MtuLimit::HidesFrames(limit) = self.exceeded_limit(nic)? else { return None };
        Some(Hazard::HiddenFrames { nic: nic.name.clone(), limit })
    }

    /// Returns the hazard for frames that are redirected to a NIC. The affinity of interrupts is no evidence against
    /// it: irqbalance changes that at any time, and the packets of local clients are sent on any CPU.
    pub fn missing_queues(&self, nic: &Nic) -> Option<Hazard> {
        let queues = nic.queues.filter(|queues| *queues < self.cpus)?;
        let hazard = || Hazard::MissingQueues { nic: nic.name.clone(), queues, cpus: self.cpus };
        nic.known_driver()?.needs_queue_per_cpu.then(hazard)
    }

    /// Returns why native XDP may lose packets here.
    pub fn hazards(&self) -> impl Iterator<Item = Hazard> {
        let of_mtus = self.nics.iter().filter_map(|nic| self.hidden_frames(nic));
        let targets = self.nics.iter().filter(|_| self.has_redirects);
        of_mtus.chain(targets.filter_map(|nic| self.missing_queues(nic)))
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Bond<'a> {
    members: Vec<&'a str>,
    /// Whether it picks a member for each frame. The kernel then turns `XDP_TX` into a redirect.
    spreads_frames: bool,
}

impl<'a> Bond<'a> {
    /// Parses a file of `/proc/net/bonding`.
    fn parse(status: &'a str) -> Self {
        let values = |key: &'static str| status.lines().filter_map(move |line| line.strip_prefix(key));
        Self {
            members: values("Slave Interface: ").collect(),
            spreads_frames: !values("Bonding Mode: ").any(|mode| mode.contains("active-backup")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hazards_follow_driver_mtu_and_queues() {
        let mtu_fix = "ip link set dev eth0 mtu 3498";
        let queue_fix = "ethtool -L eth0 combined 64";
        for (driver, mtu, queues, has_redirects, fixes) in [
            ("mlx5_core", 3498, 64, true, &[][..]),
            ("mlx5_core", 3499, 64, false, &[mtu_fix]),
            ("mlx5_core", 1500, 63, true, &[queue_fix]),
            ("mlx5_core", 9000, 8, true, &[mtu_fix, queue_fix]),
            // `XDP_TX` uses the queue on which the frame has arrived.
            ("mlx5_core", 1500, 8, false, &[]),
            ("i40e", 9000, 64, true, &[]),
            ("i40e", 1500, 32, true, &[queue_fix]),
            // These refuse the program, or share their queues.
            ("ixgbe", 9000, 8, true, &[]),
            ("igc", 9000, 4, true, &[]),
            ("bnxt_en", 9000, 8, true, &[]),
            ("veth", 9000, 1, true, &[]),
        ] {
            let nic = Nic { name: "eth0".into(), driver: Some(driver.into()), mtu, queues: Some(queues) };
            let hardware = Hardware { nics: vec![nic], has_redirects, cpus: 64, has_large_pages: false };
            assert_eq!(hardware.hazards().map(|hazard| hazard.fix()).collect::<Vec<_>>(), fixes, "{hardware:?}");

            let with_large_pages = Hardware { has_large_pages: true, ..hardware };
            assert!(with_large_pages.hazards().all(|hazard| hazard.fix() == queue_fix), "{with_large_pages:?}");
        }
    }

    #[test]
    fn second_interface_brings_redirects() {
        let one = Hardware::read([("lo", 1500)]);
        assert!(one.nics.len() == 1 && one.cpus > 0 && !one.has_redirects, "{one:?}");
        assert!(Hardware::read([("lo", 1500); 2]).has_redirects);
    }

    #[test]
    fn only_an_active_backup_bond_sends_where_it_receives() {
        for (mode, spreads_frames) in [
            ("IEEE 802.3ad Dynamic link aggregation", true),
            ("load balancing (xor)", true),
            ("fault-tolerance (active-backup) (fail_over_mac active)", false),
        ] {
            let status = format!(
                "Bonding Mode: {mode}\nCurrently Active Slave: eth1\n\nSlave Interface: eth0\nMII Status: up\n\n\
                 Slave Interface: eth1\nSlave queue ID: 0\n"
            );
            assert_eq!(Bond::parse(&status), Bond { members: vec!["eth0", "eth1"], spreads_frames });
        }
    }

    #[test]
    fn guide_has_the_table_of_drivers() {
        let row = |Driver { name, mtu_limit, needs_queue_per_cpu, restart }: &Driver| {
            let mtu = match mtu_limit {
                Some(MtuLimit::Refuses(mtu) | MtuLimit::HidesFrames(mtu)) => mtu.to_string(),
                None => "jumbo".to_owned(),
            };
            let queues = if *needs_queue_per_cpu { "yes" } else { "no" };
            let restart = match restart {
                Restart::Never => "never",
                Restart::AtAttach => "at load and unload",
                Restart::AtEachProgram => "at load, unload and upgrade",
            };
            format!("| `{name}` | {mtu} | {queues} | {restart} |\n")
        };
        let rows: String = DRIVERS.iter().map(row).collect();
        let guide = include_str!("../../../../docs/install.md");
        assert!(guide.contains(&format!("---|\n{rows}\n")), "put these rows into install.md:\n{rows}");
    }
}
