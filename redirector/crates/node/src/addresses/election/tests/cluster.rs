//! Tests with several state machines, under network partitions and changes of eligibility.

use proptest::prelude::*;
use redirector_policy::vip_plan::plan;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;

/// Several state machines on one network segment. Nodes in different parts of a partition exchange no heartbeats and do
/// not answer each other's probes.
struct Cluster {
    machines: Vec<VipStateMachine>,
    part: Vec<u8>,
    eligibility: Vec<Eligibility>,
    now: Time,
    /// Nodes that have not seen the latest change yet.
    stale: BTreeSet<usize>,
}

const STEP: Duration = Duration::from_millis(5);

impl Cluster {
    fn new(count: u8, vips: u8) -> Self {
        let members: Vec<(NodeId, u32)> = NodeId::up_to(count).map(|id| (id, 1)).collect();
        let plan = plan((1..=vips).map(|last| IpAddr::from([192, 0, 2, last])), &members);
        let machine = |id| VipStateMachine::new(id, &plan, &BTreeSet::new());
        let count = usize::from(count);
        Self {
            machines: NodeId::up_to(count as u8).map(machine).collect(),
            part: vec![0; count],
            eligibility: vec![Eligibility::Ready; count],
            now: Time::from_secs(1000),
            stale: (0..count).collect(),
        }
    }

    fn sees(&self, node: usize) -> NodeSet {
        nodes((0..self.part.len()).filter(|other| self.part[*other] == self.part[node]).map(|other| other as u8 + 1))
    }

    fn view(&self, node: usize) -> ClusterLiveness {
        let alive = self.sees(node);
        let near = |other: &usize| *other != node && alive.is_alive(*other as u8 + 1);
        ClusterLiveness {
            own_link: Default::default(),
            members: NodeId::up_to(self.part.len() as u8).collect(),
            alive,
            peers: (0..self.part.len()).filter(near).map(|other| (NodeId(other as u8 + 1), self.sees(other))).collect(),
            ineligible: nodes(
                (0..self.part.len())
                    .filter(|other| near(other) && self.eligibility[*other] != Eligibility::Ready)
                    .map(|other| other as u8 + 1),
            ),
            without_agent: NodeSet::default(),
            serving_apart: NodeSet::default(),
            eligibility: self.eligibility[node],
        }
    }

    fn holds(&self, node: usize, vip: IpAddr) -> bool {
        self.machines[node].vips[&vip].1.holds()
    }

    /// Holders in the same part answer probes at once.
    fn act(&mut self, node: usize, actions: Vec<VipAction>) {
        for action in actions {
            let VipAction::Probe(vip) = action else { continue };
            let responds =
                |other: usize| other != node && self.part[other] == self.part[node] && self.holds(other, vip);
            if (0..self.machines.len()).any(responds) {
                let done = self.machines[node].handle_response(vip, self.now);
                assert!(done.iter().all(|action| !matches!(action, VipAction::Probe(_))));
            }
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        for node in 0..self.machines.len() {
            if self.stale.remove(&node) {
                let view = self.view(node);
                let actions = self.machines[node].handle_view(view, self.now);
                self.act(node, actions);
            }
            let actions = self.machines[node].handle_time(self.now);
            self.act(node, actions);
        }
    }

    /// Runs the cluster for some time. Returns the longest time in which a part with a ready node had no holder for a
    /// VIP.
    fn run(&mut self, time: Duration) -> Duration {
        let end = self.now + time;
        let mut longest = Duration::ZERO;
        let mut since: BTreeMap<(u8, IpAddr), Time> = BTreeMap::new();
        while self.now < end {
            self.step();
            for (part, vip) in self.vips_by_holders(|holders| holders == 0) {
                let begin = *since.entry((part, vip)).or_insert(self.now);
                longest = longest.max(self.now - begin);
            }
            let without_holder = self.vips_by_holders(|holders| holders == 0);
            since.retain(|key, _| without_holder.contains(key));
        }
        longest
    }

    /// Returns the VIPs, by part with a ready node, whose number of holders matches the condition.
    fn vips_by_holders(&self, matches: impl Fn(usize) -> bool) -> BTreeSet<(u8, IpAddr)> {
        let is_eligible = |node: &usize| self.eligibility[*node] == Eligibility::Ready;
        let parts: BTreeSet<u8> = (0..self.part.len()).filter(is_eligible).map(|node| self.part[node]).collect();
        let vips: Vec<IpAddr> = self.machines[0].vips.keys().copied().collect();
        let holders = |part: u8, vip: IpAddr| {
            (0..self.part.len()).filter(|node| self.part[*node] == part && self.holds(*node, vip)).count()
        };
        let pairs = parts.into_iter().flat_map(|part| vips.iter().map(move |vip| (part, *vip)));
        pairs.filter(|(part, vip)| matches(holders(*part, *vip))).collect()
    }
}

/// A network partition, or a change of a node's eligibility.
#[derive(Clone, Debug)]
enum Change {
    Cut(Vec<u8>),
    Eligibility(usize, Eligibility),
}

fn changes() -> impl Strategy<Value = Change> {
    let eligibility = prop_oneof![Just(Eligibility::Ready), Just(Eligibility::Draining), Just(Eligibility::Ineligible)];
    prop_oneof![
        3 => prop::collection::vec(0u8..3, 5).prop_map(Change::Cut),
        1 => (0usize..5, eligibility).prop_map(|(node, eligibility)| Change::Eligibility(node, eligibility)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn each_part_has_a_holder_and_a_healed_cluster_has_exactly_one(
        count in 1usize..=5, changes_and_times in prop::collection::vec((changes(), 1u64..4_000), 0..8)
    ) {
        let mut cluster = Cluster::new(count as u8, 4);
        // A view arrives within one step. Then a node may probe in vain, perhaps just before the holder releases the
        // VIP.
        let max_gap = 2 * u32::from(PROBES) * (PROBE_TIMEOUT + STEP) + CONTESTED_RETRY;
        cluster.run(3 * HOLD_DOWN);
        for (change, millis) in changes_and_times {
            match change {
                Change::Cut(parts) => cluster.part = parts[..count].to_vec(),
                Change::Eligibility(node, eligibility) => cluster.eligibility[node % count] = eligibility,
            }
            cluster.stale = (0..count).collect();
            let without_holder = cluster.run(Duration::from_millis(millis));
            prop_assert!(without_holder <= max_gap, "a VIP had no holder for {without_holder:?}");
        }
        cluster.part = vec![0; count];
        cluster.eligibility = vec![Eligibility::Ready; count];
        cluster.stale = (0..count).collect();
        cluster.run(6 * HOLD_DOWN);
        prop_assert_eq!(cluster.vips_by_holders(|holders| holders != 1), BTreeSet::new());
        for (vip, (ranks, _)) in &cluster.machines[0].vips {
            prop_assert!(cluster.holds(usize::from(ranks[0]) - 1, *vip), "{vip} is not held by its first node");
        }
    }
}
