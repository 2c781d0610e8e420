//! The addresses that no file names. The user fills them in, and `redirector check` rejects the file until then.

use std::collections::BTreeSet;

use super::render::{list, string};
use super::site::{Family, Site};

const MEMBER: &str = "FILL-IN";

/// How a file shows the unknown addresses. The methods return values as TOML.
#[derive(Clone, Copy)]
pub(super) enum Blanks {
    /// As placeholders, each with a comment.
    Marked,
    /// As addresses that no site uses, so that the rest can be validated: 240.0.0.0/4 is reserved (RFC 1112), and
    /// 100::/64 is for packets that are discarded (RFC 6666).
    Filled,
}

impl Blanks {
    pub(super) fn member(self, id: usize) -> String {
        match self {
            Self::Marked => format!("{}  # the node's own address", string(MEMBER)),
            Self::Filled => string(&format!("100::{id:x}")),
        }
    }

    pub(super) fn sources(self, id: usize, families: &BTreeSet<Family>) -> String {
        let filled = |family: &Family| match family {
            Family::V4 => format!("240.0.1.{id}"),
            Family::V6 => format!("100::1:{id:x}"),
        };
        match self {
            Self::Marked => {
                let sources = list(families.iter().copied().map(source_placeholder));
                format!("{sources}  # unused, in the subnet that leads to the backends")
            }
            Self::Filled => list(families.iter().map(filled)),
        }
    }

    pub(super) fn vip(self, family: Family) -> String {
        match (self, family) {
            (Self::Marked, _) => format!("{}  # the address for the clients", string(vip_placeholder(family))),
            (Self::Filled, Family::V4) => string("240.0.2.1"),
            (Self::Filled, Family::V6) => string("100::2:1"),
        }
    }
}

fn source_placeholder(family: Family) -> &'static str {
    match family {
        Family::V4 => "FILL-IN-SOURCE-IPV4",
        Family::V6 => "FILL-IN-SOURCE-IPV6",
    }
}

pub(super) fn vip_placeholder(family: Family) -> &'static str {
    match family {
        Family::V4 => "FILL-IN-VIP-IPV4",
        Family::V6 => "FILL-IN-VIP-IPV6",
    }
}

/// Returns a task for each kind of placeholder in the cluster file.
pub(super) fn tasks(site: &Site) -> Vec<String> {
    let mut tasks = Vec::new();
    if site.members.contains(&None) {
        let surplus = if site.members.len() > 1 { " Remove its [[member]] if it has another one." } else { "" };
        tasks.push(format!("Replace each \"{MEMBER}\" in cluster.toml by the address of that node.{surplus}"));
    }
    for family in [Family::V4, Family::V6] {
        if site.vip(family.unknown_vip()).is_some() {
            tasks.push(format!(
                "Replace every \"{}\" in cluster.toml by one unused address in the nodes' subnet. Clients connect to it.",
                vip_placeholder(family)
            ));
        }
        if site.snat_families.contains(&family) {
            tasks.push(format!(
                "Replace \"{}\" in each [[member]] by an unused address of its own, in the subnet that leads to the \
                 backends. They see it as their client.",
                source_placeholder(family)
            ));
        }
    }
    tasks
}
