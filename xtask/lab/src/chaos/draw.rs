//! Draws the faults of an episode from those that fit a site.

use clap::ValueEnum as _;
use fastrand::Rng;

use super::layout::{Layout, POOLS};
use super::site::{BACKENDS, Shape};
use crate::testbed::{Config, Fault, FaultKind, Lab};

/// Changes of the network. Each comes alone, since peers need their agents to follow them.
const NETWORK_CHANGES: [FaultKind; 10] = [
    FaultKind::NewAddress,
    FaultKind::NewMac,
    FaultKind::NewInterface,
    FaultKind::ManyRoutes,
    FaultKind::ForgedReply,
    FaultKind::Snooping,
    FaultKind::ForeignHost,
    FaultKind::Bridge,
    FaultKind::SmallMtu,
    FaultKind::DeadSite,
];

/// The backend that changes of the network affect. Every pool has it.
const COMMON_BACKEND: &str = "b2";

impl FaultKind {
    /// Returns whether it can happen in a site, and the site promises to get over it.
    fn fits(self, shape: Shape) -> bool {
        match self {
            // These end a fault, or are variants of other faults.
            Self::Resume | Self::Plug | Self::Link | Self::Replace | Self::DrainAndWait => false,
            // These belong to the site with a standby group.
            Self::PowerCut | Self::Blackout | Self::SaveDisk | Self::OlderDisk | Self::Switchover => false,
            Self::SmallMtu => shape.layout == Layout::Tunnels,
            Self::DeadSite => shape.is_routed && matches!(shape.layout, Layout::Tier | Layout::Tunnels),
            // These need a switch.
            Self::ForgedReply | Self::Snooping | Self::Bridge if shape.layout == Layout::Tunnels => false,
            Self::Bridge => !shape.layout.is_on_nodes(),
            Self::KillWitness => shape.has_witness,
            Self::PartitionFromOneBackend => shape.layout.translates(),
            Self::ForeignHost => !shape.is_routed && !shape.layout.is_on_nodes(),
            Self::MoveService => shape.layout == Layout::Tier,
            Self::DrainBackend | Self::Weight => shape.layout != Layout::Floating,
            Self::DeadBackend
            | Self::ShortCutBackend
            | Self::ClosedPort
            | Self::AddBackend
            | Self::ForgedReply
            | Self::PartitionFromBackends => !shape.layout.is_on_nodes(),
            _ => true,
        }
    }
}

/// Returns the changes of the network that fit a site, in random order.
pub(super) fn network_changes(shape: Shape, config: &Config, random: &mut Rng) -> Vec<Fault> {
    let mut kinds: Vec<FaultKind> = NETWORK_CHANGES.into_iter().filter(|kind| kind.fits(shape)).collect();
    random.shuffle(&mut kinds);

    let vips = config.vip.iter().map(|vip| vip.address.as_str()).collect::<Vec<_>>().join(",");
    let mut node = || format!("n{}", random.u8(1..=shape.nodes));
    let fault = |kind| match kind {
        FaultKind::ForeignHost => Fault::new(kind, COMMON_BACKEND).with(&vips),
        FaultKind::SmallMtu => Fault::new(kind, COMMON_BACKEND),
        FaultKind::DeadSite => Fault::new(kind, "all").with(&vips),
        FaultKind::ForgedReply => Fault::new(kind, &node()).with(COMMON_BACKEND),
        _ => Fault::new(kind, &node()),
    };
    kinds.into_iter().map(fault).collect()
}

/// Draws one fault, or two with different targets.
pub(super) fn faults(shape: Shape, random: &mut Rng) -> Vec<Fault> {
    // Deaths and bad links are the most common faults.
    let mut kinds =
        [FaultKind::value_variants(), &[FaultKind::Kill, FaultKind::DeadBackend, FaultKind::Loss].repeat(3)].concat();
    if shape.has_two_nics {
        // A cut takes only the NIC with the VIPs.
        kinds.extend([FaultKind::Cut; 6]);
    }
    kinds.retain(|kind| kind.fits(shape) && !NETWORK_CHANGES.contains(kind));
    // A second fault would cost the quorum that these sites need, or their last server.
    let most = if matches!(shape.layout, Layout::Tier | Layout::Nat | Layout::Snat | Layout::Tunnels) { 2 } else { 1 };
    let mut faults: Vec<Fault> = Vec::new();
    for _ in 0..random.usize(1..=3).min(most) {
        let kind = kinds[random.usize(..kinds.len())];
        let target = match kind {
            FaultKind::DrainBackend | FaultKind::Weight if shape.layout.is_on_nodes() => {
                format!("n{}", random.u8(1..=shape.nodes))
            }
            FaultKind::DeadBackend
            | FaultKind::ShortCutBackend
            | FaultKind::ClosedPort
            | FaultKind::DrainBackend
            | FaultKind::Weight => {
                format!("b{}", random.u8(1..BACKENDS))
            }
            FaultKind::AddBackend => format!("b{BACKENDS}"),
            FaultKind::KillWitness => Lab::WITNESS_HOST.to_owned(),
            FaultKind::MoveService => ["stateless4", "stateless4-echo", "stateful6"][random.usize(..3)].to_owned(),
            _ => format!("n{}", random.u8(1..=shape.nodes)),
        };
        if faults.iter().all(|other| other.target != target) {
            faults.push(with_argument(Fault::new(kind, &target), random));
        }
    }
    faults
}

/// Adds the strength or the pool to a fault that needs one.
fn with_argument(fault: Fault, random: &mut Rng) -> Fault {
    match fault.kind {
        FaultKind::Loss | FaultKind::Corrupt => fault.with([20, 50][random.usize(..2)]),
        FaultKind::Cpu => fault.with(2),
        FaultKind::Delay => fault.with(10),
        FaultKind::DrainBackend | FaultKind::Weight | FaultKind::AddBackend => fault.with(POOLS[0]),
        FaultKind::MoveService => fault.with(POOLS[1]),
        _ => fault,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn episodes_have_one_fault_or_two_with_different_targets() {
        let mut random = Rng::with_seed(1);
        let episodes: Vec<_> = (0..200).map(|number| faults(Shape::nth(Layout::Tier, number), &mut random)).collect();
        for episode in &episodes {
            assert!(
                matches!(&episode[..], [_]) || matches!(&episode[..], [a, b] if a.target != b.target),
                "{episode:?}"
            );
        }
        assert!([1, 2].iter().all(|count| episodes.iter().any(|episode| episode.len() == *count)));
    }
}
