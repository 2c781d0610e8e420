//! One broken piece of a host's network, with the commands that break and repair it.

use std::fmt;
use std::net::IpAddr;

use anyhow::{Result, bail};
use promises::{Exemption, Tally};
use xtask::step;

use crate::testbed::{Lab, Role};

/// What a case breaks or adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Address,
    /// A VIP on a node or backend.
    Vip,
    Route,
    /// The neighbour entry of a host. `None`: that of a VIP or a source address.
    Neighbour(Option<Role>),
    Sysctl,
    /// All frames of a link.
    Link,
    /// The large frames of a link, or its MTU.
    LargeFrames,
    /// A port of a TCP service, or of the agent.
    Port,
    /// The port of a UDP service.
    UdpService,
    /// Something that ordinary networks have, and that is no fault.
    Extra,
}

/// A change that shell commands make on one host.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) host: Role,
    pub(super) apply: String,
    /// Succeeds if the change is still in place. A filter must also have matched a packet.
    pub(super) confirm: String,
    pub(super) undo: String,
}

#[derive(Clone, Debug)]
pub(super) struct Case {
    /// The host that has the piece.
    pub(super) host: Role,
    /// The host at the other end, if the piece serves only that one.
    pub(super) other_end: Option<Role>,
    /// The address that the host cannot send to any more, if it is only one.
    pub(super) lost_address: Option<IpAddr>,
    pub(super) piece: Piece,
    /// Continues a sentence that begins with the host.
    pub(super) description: String,
    pub(super) changes: Vec<Change>,
}

impl Case {
    pub(super) fn inject(&self, lab: &Lab) -> Result<()> {
        self.changes.iter().try_for_each(|change| run_script(lab, change.host, &change.apply).map(drop))
    }

    /// Checks that the fault has taken effect, and has lasted.
    pub(super) fn confirm(&self, lab: &Lab, tally: &mut Tally) -> Result<()> {
        for change in self.changes.iter().filter(|change| run_script(lab, change.host, &change.confirm).is_err()) {
            match (self.host, self.piece) {
                (Role::Node(_), Piece::Vip) => tally.excuse(Exemption::UNDONE_BY_AGENT),
                _ => bail!("the fault has had no effect: `{}` fails on {}", change.confirm, name(change.host)),
            }
        }
        Ok(())
    }

    pub(super) fn repair(&self, lab: &Lab) -> Result<()> {
        self.changes.iter().try_for_each(|change| run_script(lab, change.host, &change.undo).map(drop))?;
        if self.piece == Piece::LargeFrames {
            // A cached path MTU would hide the loss of large frames from later cases.
            for host in lab.topology().hosts() {
                run_script(lab, host, "ip route flush cache; ip -6 route flush cache")?;
            }
        }
        Ok(())
    }

    /// Returns the nodes that are not good during the case.
    pub(super) fn nodes(&self) -> Vec<u8> {
        match (self.host, self.other_end) {
            (Role::Node(node), _) | (Role::Fabric, Some(Role::Node(node))) => vec![node],
            _ => Vec::new(),
        }
    }

    /// Returns whether `status` may blame the host with this name.
    pub(super) fn involves(&self, host: &str) -> bool {
        self.other_end.into_iter().chain([self.host]).any(|role| name(role) == host)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", name(self.host), self.description)
    }
}

pub(super) fn name(host: Role) -> String {
    if host == Role::Fabric { "router".to_owned() } else { host.name(Default::default()) }
}

/// Runs shell commands on a host, and returns their output.
pub(super) fn run_script(lab: &Lab, host: Role, script: &str) -> Result<String> {
    step::read(lab.host(&host.name(lab.topology().fabric))?.command("sh").args(["-ec", script]))
}
