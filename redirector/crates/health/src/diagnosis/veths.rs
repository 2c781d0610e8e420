//! Watches the interfaces that are veths, as in containers. With the default settings of their peers, the checks of
//! backends pass and clients' requests fail.
//!
//! An agent in a container cannot read the peer's offloads. So it looks at the packets that come from there, such as
//! the responses to its checks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use redirector_base::bpf::link::Mode as XdpMode;
use redirector_base::clock::TimeExt as _;
use redirector_base::net::unfinished::ChecksumSampler;
use redirector_base::netlink::{self, VethPeer};
use redirector_config::Config;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::desired::Links;
use redirector_types::time::Time;

use crate::doctor::veth::{checksum_command, pass_command};

/// How long an unfinished checksum counts. Default checks get responses more often.
const LIFETIME: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Veth {
    peer: Option<VethPeer>,
    sampler: ChecksumSampler,
    unfinished_at: Option<Time>,
    has_warned: bool,
}

/// The configured interfaces by name and index, each with its state if it is a veth.
#[derive(Debug, Default)]
pub(super) struct VethWatch(BTreeMap<(String, u32), Option<Veth>>);

impl VethWatch {
    /// Looks at new interfaces, and at the packets of all veths. Logs what is wrong with a veth once, with the fix.
    pub(super) async fn update(&mut self, config: &Config, interfaces: &Links, mode: XdpMode) {
        self.0.retain(|(name, index), _| interfaces.get(name).is_some_and(|interface| interface.index == *index));
        for (name, interface) in interfaces {
            if let Entry::Vacant(new) = self.0.entry((name.clone(), interface.index)) {
                new.insert(inspect(name, interface.index, mode).await);
            }
        }
        for ((name, _), veth) in self.0.iter_mut().filter_map(|(key, veth)| Some((key, veth.as_mut()?))) {
            if veth.sampler.has_unfinished() && needs_finished_checksums(config) {
                veth.unfinished_at = Some(Time::now());
                if !std::mem::replace(&mut veth.has_warned, true) {
                    tracing::warn!("{}; run: {}", cause(name), checksum_command(veth.peer.as_ref()));
                }
            }
        }
    }

    /// Returns the first veth with unfinished checksums as a problem of the node with this name.
    pub(super) fn problem(&self, node: &str) -> Option<ClusterProblem> {
        self.0.iter().find_map(|((name, _), veth)| {
            let veth = veth.as_ref().filter(|veth| veth.unfinished_at.is_some_and(|at| at.elapsed() < LIFETIME))?;
            let next = checksum_command(veth.peer.as_ref());
            Some(ClusterProblem::new(ProblemKind::ChecksumsUnfinished, node, cause(name), next))
        })
    }
}

fn cause(interface: &str) -> String {
    format!("the peer of the veth {interface} leaves checksums unfinished, so backends drop clients' packets")
}

/// Returns whether XDP sends packets on as they are. NAT finishes checksums, and a node's own stack needs none.
fn needs_finished_checksums(config: &Config) -> bool {
    config.pools.iter().any(|pool| !pool.mode.is_translated())
}

/// Returns the state of an interface if it is a veth. Warns if its peer loses the frames of XDP.
async fn inspect(name: &str, index: u32, mode: XdpMode) -> Option<Veth> {
    netlink::interface(name).await.ok().filter(|interface| interface.kind.as_deref() == Some("veth"))?;
    let peer = netlink::far_end(index).await.ok().flatten();
    let features = netlink::xdp_features(index).await.ok().flatten();
    if mode == XdpMode::Native && features.is_some_and(|features| !features.transmit) {
        let fix = pass_command(peer.as_ref());
        tracing::warn!("the peer of the veth {name} has no XDP program, so it loses all that XDP sends; run: {fix}");
    }
    let sampler = ChecksumSampler::open(index)
        .inspect_err(|error| tracing::warn!(interface = name, %error, "cannot sample packets for checksum offload"));
    Some(Veth { peer, sampler: sampler.ok()?, unfinished_at: None, has_warned: false })
}
