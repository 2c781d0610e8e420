//! Chooses the Nodes that get a pod with an agent. It does no I/O.

use std::collections::BTreeSet;

/// Most candidates beyond the missing members. A fault that all Nodes share must not put a privileged pod on each.
const EXTRA_CANDIDATES_MAX: usize = 3;

/// How far a Node is on its way into the cluster of the agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Member,
    /// It has the label, and its agent has not joined yet.
    Candidate,
    Spare,
}

/// A Node that the chart's values allow.
#[derive(Clone, Debug)]
pub(super) struct Eligible {
    pub(super) name: String,
    pub(super) stage: Stage,
    pub(super) is_ready: bool,
    pub(super) is_cordoned: bool,
    pub(super) is_control_plane: bool,
    /// Whether a label or a taint keeps traffic away from it.
    pub(super) is_last_resort: bool,
}

/// The state of the agents' cluster.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    /// The value `agents` of the chart.
    pub(super) agents: usize,
    /// Whether no member has a quorum. All may be lost, and then only a further pod can replace them.
    pub(super) is_leaderless: bool,
    /// Whether the candidates have had their time to join.
    pub(super) is_stalled: bool,
}

/// Returns the names of the Nodes that should have the label.
pub(super) fn choose(mut nodes: Vec<Eligible>, demand: Demand) -> BTreeSet<String> {
    nodes.sort_by_key(|node| (node.stage, !node.is_ready, node.is_cordoned, node.is_control_plane, node.name.clone()));
    let (last_resort, ordinary): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.is_last_resort);
    if ordinary.is_empty() {
        return fill(&last_resort, demand);
    }

    let mut chosen = fill(&ordinary, demand);
    // The first worker of a cluster may be unable to run an agent, so the control plane serves until one does.
    if !in_stage(Stage::Member, &ordinary).any(|node| node.is_ready) {
        chosen.extend(in_stage(Stage::Member, &last_resort).map(|node| node.name.clone()));
    }
    chosen
}

/// Keeps the best members, and adds a candidate for each missing one. `nodes` has the best ones first.
fn fill(nodes: &[Eligible], demand: Demand) -> BTreeSet<String> {
    // A member that is not ready may be rebooting, and keeps its place.
    let mut chosen: Vec<_> = in_stage(Stage::Member, nodes).take(demand.agents).collect();
    let missing = (demand.agents - chosen.len()).max(demand.is_leaderless.into());

    // A candidate may finish joining even if it is no longer needed, since an aborted join can cost the quorum. One that
    // cannot join keeps its pod while a member is missing, so that its Event says why.
    if missing > 0 || !demand.is_stalled {
        chosen.extend(in_stage(Stage::Candidate, nodes));
    }
    let candidates = in_stage(Stage::Candidate, nodes).filter(|node| node.is_ready).count();
    let limit = if demand.is_stalled { missing + EXTRA_CANDIDATES_MAX } else { missing };
    let further = limit.saturating_sub(candidates).min(missing);
    chosen.extend(in_stage(Stage::Spare, nodes).filter(|node| node.is_ready).take(further));
    chosen.into_iter().map(|node| node.name.clone()).collect()
}

fn in_stage(stage: Stage, nodes: &[Eligible]) -> impl Iterator<Item = &Eligible> {
    nodes.iter().filter(move |node| node.stage == stage)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: Demand = Demand { agents: 2, is_leaderless: false, is_stalled: false };
    const STALLED: Demand = Demand { is_stalled: true, ..TWO };

    /// Takes descriptions of the Nodes `a`, `b` and so on, and returns the names of the chosen ones.
    fn chosen(descriptions: &[&str], demand: Demand) -> String {
        let nodes = descriptions.iter().zip('a'..).map(|(words, name)| Eligible {
            name: name.to_string(),
            stage: match words.split(' ').next_back() {
                Some("member") => Stage::Member,
                Some("candidate") => Stage::Candidate,
                _ => Stage::Spare,
            },
            is_ready: !words.contains("dead"),
            is_cordoned: words.contains("cordoned"),
            is_control_plane: words.contains("control-plane"),
            is_last_resort: words.contains("tainted"),
        });
        choose(nodes.collect(), demand).into_iter().collect()
    }

    #[test]
    fn only_the_needed_nodes_get_a_pod() {
        assert_eq!(chosen(&["dead spare", "cordoned spare", "control-plane spare", "spare", "spare"], TWO), "de");
        assert_eq!(chosen(&["spare", "candidate", "dead member", "member"], STALLED), "cd");
        assert_eq!(chosen(&["dead member", "member", "member"], TWO), "bc");
    }

    #[test]
    fn spare_steps_in_for_a_failed_candidate_or_a_lost_cluster() {
        let waiting = ["member", "candidate", "spare", "spare"];
        assert_eq!(chosen(&waiting, TWO), "ab");
        assert_eq!(chosen(&waiting, STALLED), "abc");
        let failing = ["member", "candidate", "candidate", "candidate", "candidate", "spare"];
        assert_eq!(chosen(&failing, STALLED), "abcde");
        assert_eq!(chosen(&["member", "dead candidate", "spare"], TWO), "abc");
        assert_eq!(chosen(&["member", "member", "spare", "spare"], Demand { is_leaderless: true, ..TWO }), "abc");
    }

    #[test]
    fn control_plane_runs_an_agent_only_until_another_node_does() {
        assert_eq!(chosen(&["tainted spare"], TWO), "a");
        assert_eq!(chosen(&["tainted spare", "spare"], TWO), "b");
        assert_eq!(chosen(&["tainted member", "tainted member", "spare"], TWO), "abc");
        assert_eq!(chosen(&["tainted member", "tainted member", "member"], TWO), "c");
    }
}
