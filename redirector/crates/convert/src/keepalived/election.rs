//! Converts VRRP priorities and preemption to an order of nodes, and finds whether a tracking weight causes failover.

use std::cmp::Reverse;

use super::instances::Group;
use crate::site::Site;
use crate::statement::Statement;

/// How keepalived chooses the master of one virtual router.
pub(crate) struct Election<'a> {
    /// Node ids, the preferred node first.
    pub(crate) nodes: Vec<usize>,
    /// Whether the preferred node takes the addresses back.
    pub(crate) preempt: bool,
    /// The nodes that have a file, in the same order. There is at least one.
    ranked: Vec<&'a Group<'a>>,
    has_all_files: bool,
}

/// Whether keepalived's master yields to a healthy node when a weighted check fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WeightEffect {
    Always,
    /// It depends on the node, on other checks, or on a file that is missing.
    Sometimes,
    Never,
}

impl<'a> Election<'a> {
    pub(crate) fn of(site: &Site, peers: &[&'a Group<'a>]) -> Self {
        let mut ranked = peers.to_vec();
        ranked.sort_by_key(|group| Reverse((group.priority(), group.is_master())));
        let preferred = ranked[0];
        let has_all_files = site.files >= site.members.len();
        // A backup preempts only a master of lower priority (RFC 9568, section 6.4.2).
        let is_tie = ranked.iter().all(|group| group.priority() == preferred.priority()) && has_all_files;
        let preempt = preferred.preempts() && !is_tie;

        let mut nodes: Vec<usize> = Vec::new();
        for group in &ranked {
            if !nodes.contains(&group.id) {
                nodes.push(group.id);
            }
        }
        // The master is among the nodes without a file, unless a file says that it is the master.
        let without_file = site.files + 1..=site.members.len();
        if preferred.is_master() || !preempt {
            nodes.extend(without_file);
        } else {
            nodes = without_file.chain(nodes).collect();
        }

        let election = Self { nodes, preempt, ranked, has_all_files };
        election.mark_differences();
        election
    }

    /// Returns the line of the preferred node that decides about preemption, or else its instance.
    pub(crate) fn line(&self) -> &'a Statement {
        preemption_line(self.ranked[0])
    }

    /// Returns the effect of one weight. `total` is the sum of the absolute values of all weights.
    pub(crate) fn effect_of(&self, weight: i32, total: i32) -> WeightEffect {
        if !self.has_all_files {
            return WeightEffect::Sometimes;
        }
        if !self.ranked.iter().any(|group| group.preempts()) || self.gaps().all(|gap| total <= gap) {
            return WeightEffect::Never;
        }
        // keepalived clamps priorities to 1..=254, which can make two equal. It never changes 255, that of the address owner.
        let is_in_range = |priority: i32| priority < 255 && (1..=254).contains(&(priority + weight));
        let is_exact = self.ranked.iter().all(|group| is_in_range(group.priority().into()));
        // Only a sole weight that exceeds all gaps together moves the first node behind the last one.
        if is_exact && weight.abs() == total && total > self.gaps().sum::<i32>() {
            WeightEffect::Always
        } else {
            WeightEffect::Sometimes
        }
    }

    /// Returns the differences between the priorities of neighbours in the order.
    fn gaps(&self) -> impl Iterator<Item = i32> {
        self.ranked.windows(2).map(|pair| i32::from(pair[0].priority() - pair[1].priority()))
    }

    fn mark_differences(&self) {
        if self.preempt && self.gaps().any(|gap| gap == 0) {
            self.line().mark_changed("of two nodes with equal priorities, the first in `nodes` preempts the other");
        }
        for group in &self.ranked {
            if group.preempts() != self.ranked[0].preempts() {
                preemption_line(group).mark_changed(format!("`preempt` is {} for all nodes", self.preempt));
            }
            for delay in group.instances[0].all("preempt_delay") {
                if group.preempts() {
                    delay.mark_changed("the VIP moves without this delay")
                } else {
                    delay.mark_unneeded("the VIP does not return")
                }
            }
        }
    }
}

fn preemption_line<'a>(group: &Group<'a>) -> &'a Statement {
    let instance = group.instances[0];
    instance.take("nopreempt|preempt").or_else(|| instance.take("priority")).unwrap_or(instance)
}
