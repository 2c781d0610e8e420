//! Chooses the copy of a [standby group](super)'s files to promote after all its supervisors have restarted.
//!
//! While a supervisor was not running, its disk may have been emptied, or restored from an image. Its copy cannot know
//! that, so it must prove itself against the committed record and against the other hosts.

use std::collections::{BTreeMap, BTreeSet};

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::history::Position;
use super::record::{CopyId, GroupRecord};
use super::view::View;

/// Whether the files of a copy are a state that the application has written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// They are, as far as the host knows.
    #[default]
    Consistent,
    /// A resync has begun, and has not ended.
    Inconsistent,
    /// They differ from their manifest.
    Damaged,
}

/// What a host knows about its copy of the replicated directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// The position on its disk. `None` if it has never been part of a group.
    pub position: Option<Position>,
    /// Whether its files can be used.
    pub condition: Condition,
    /// Whether its manifest has no files.
    pub is_empty: bool,
    /// Whether checkpoints belong to the files. They do not survive a restart.
    pub has_checkpoints: bool,
}

/// The copies that the instances have reported, at one revision of the record.
pub type Copies = BTreeMap<NodeId, (CopyId, FileState)>;

/// Why no copy is recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRecovery {
    /// A copy is still in sync, so it is promoted in the usual way.
    NotNeeded,
    /// This host has not reported, and may have the better copy.
    WaitsFor(NodeId),
    /// Each choice may lose data, so an operator must make it.
    NeedsOperator,
}

/// Returns the hosts whose copies may be promoted. They are equally good.
///
/// # Errors
/// - [`NoRecovery::NotNeeded`] if a consistent copy is still in sync.
/// - [`NoRecovery::WaitsFor`] if a host that may have a better copy has not reported.
/// - [`NoRecovery::NeedsOperator`] if every choice may lose data.
pub fn recoverable(view: &View, copies: &Copies) -> Result<BTreeSet<NodeId>, NoRecovery> {
    let record = &view.record;
    let is_in_sync = |(node, (copy, files)): (&NodeId, &(CopyId, FileState))| {
        record.in_sync.get(node) == Some(copy) && files.condition == Condition::Consistent
    };
    if copies.iter().any(is_in_sync) {
        return Err(NoRecovery::NotNeeded);
    }

    // The first holder may have died before it stored anything.
    let is_unused = |(_, files): &(CopyId, FileState)| files.position.is_none() && !files.has_checkpoints;
    if record.in_sync.is_empty() || (record.floor.is_none() && copies.values().all(is_unused)) {
        return first_copies(view, copies);
    }

    wait_for(record.in_sync.keys().filter(|node| view.hosts.contains_key(node)), copies)?;
    let newest = newest_copies(record, copies);
    if newest.is_empty() || copies.values().any(|(_, files)| files.has_checkpoints) {
        return Err(NoRecovery::NeedsOperator);
    }
    Ok(newest)
}

fn wait_for<'a>(mut nodes: impl Iterator<Item = &'a NodeId>, copies: &Copies) -> Result<(), NoRecovery> {
    match nodes.find(|node| !copies.contains_key(node)) {
        Some(node) => Err(NoRecovery::WaitsFor(*node)),
        None => Ok(()),
    }
}

/// Chooses for a group that has never had files.
fn first_copies(view: &View, copies: &Copies) -> Result<BTreeSet<NodeId>, NoRecovery> {
    let with_data: Vec<_> = copies.iter().filter(|(_, (_, files))| !files.is_empty).collect();
    match with_data[..] {
        [] => {
            wait_for(view.hosts.keys(), copies)?;
            Ok(copies.keys().copied().collect())
        }
        // Files with a position are of a group that this record does not know, as after a restore of the cluster.
        [(node, (_, FileState { position: None, condition: Condition::Consistent, .. }))] => Ok([*node].into()),
        _ => Err(NoRecovery::NeedsOperator),
    }
}

/// Returns the consistent copies that no other copy is ahead of, if a host in sync has kept what the record expects.
fn newest_copies(record: &GroupRecord, copies: &Copies) -> BTreeSet<NodeId> {
    let mut positions = BTreeMap::new();
    for (node, (_, files)) in copies {
        // A damaged copy counts, since it shows what the others lack. So does one in sync that has skipped a file.
        let counts = files.condition != Condition::Inconsistent || record.in_sync.contains_key(node);
        if let Some(position) = files.position.filter(|_| counts) {
            positions.insert(*node, position);
        }
    }

    let is_expected = |position: &Position| {
        record.floor.is_none_or(|floor| floor.lineage == position.lineage && !position.is_behind(floor))
    };
    // A damaged journal may have lost its last positions, so a stale copy that has reached them may still lack changes.
    let is_intact =
        |node: &&NodeId| copies.get(node).is_some_and(|(_, files)| files.condition == Condition::Consistent);
    let Some(mut newest) =
        record.in_sync.keys().filter(is_intact).filter_map(|node| positions.get(node)).find(|it| is_expected(it))
    else {
        return BTreeSet::new();
    };
    for position in positions.values() {
        if newest.is_behind(*position) {
            newest = position;
        }
    }
    // A copy with a later fencing token than the record shows that the record is outdated.
    if newest.token > record.token {
        return BTreeSet::new();
    }

    let is_best = |node: &NodeId| positions[node] == *newest && copies[node].1.condition == Condition::Consistent;
    positions.keys().copied().filter(is_best).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;
    use crate::lease::{Host, Token};

    const EMPTY: Option<FileState> =
        Some(FileState { position: None, condition: Condition::Consistent, is_empty: true, has_checkpoints: false });

    fn position(syncs: u64) -> Position {
        Position { lineage: 1, token: Token(5), syncs }
    }

    fn at(syncs: u64) -> Option<FileState> {
        Some(FileState { position: Some(position(syncs)), ..FileState::default() })
    }

    fn with(condition: Condition, files: Option<FileState>) -> Option<FileState> {
        files.map(|files| FileState { condition, ..files })
    }

    /// Decides for two restarted hosts. `None` has not reported.
    fn decide(in_sync: &[u8], floor: Option<u64>, hosts: [Option<FileState>; 2]) -> Result<Vec<u8>, NoRecovery> {
        let in_sync = in_sync.iter().map(|node| (NodeId(*node), CopyId(1))).collect();
        let record = GroupRecord { token: Token(5), in_sync, floor: floor.map(position), ..GroupRecord::default() };
        let host = Host {
            name: String::new(),
            address: Ipv4Addr::LOCALHOST.into(),
            is_last_resort: false,
            is_draining: false,
        };
        let view = View {
            record,
            lease: Duration::ZERO,
            port: 0,
            voters: BTreeMap::new(),
            hosts: NodeId::up_to(2).map(|node| (node, host.clone())).collect(),
        };
        let copies = NodeId::up_to(2).zip(hosts).filter_map(|(node, files)| Some((node, (CopyId(2), files?))));
        Ok(recoverable(&view, &copies.collect())?.into_iter().map(|node| node.0).collect())
    }

    #[test]
    fn newest_consistent_copy_is_recovered() {
        let ask = Err(NoRecovery::NeedsOperator);
        let both = |hosts| decide(&[1, 2], Some(0), hosts);
        assert_eq!(both([at(10), None]), Err(NoRecovery::WaitsFor(NodeId(2))));
        assert_eq!(both([at(10), at(100)]), Ok(vec![2]));
        assert_eq!(both([at(100), at(100)]), Ok(vec![1, 2]));
        assert_eq!(both([EMPTY, at(100)]), Ok(vec![2]));
        assert_eq!(both([EMPTY, EMPTY]), ask);
        assert_eq!(both([with(Condition::Damaged, at(100)), at(100)]), Ok(vec![2]));
        assert_eq!(both([with(Condition::Inconsistent, at(100)), at(10)]), ask);
        assert_eq!(both([with(Condition::Damaged, at(100)), at(10)]), ask);
        assert_eq!(both([at(100).map(|files| FileState { has_checkpoints: true, ..files }); 2]), ask);
    }

    #[test]
    fn only_copy_in_sync_must_reach_the_floor() {
        let alone = |hosts| decide(&[1], Some(50), hosts);
        assert_eq!(alone([at(60), None]), Ok(vec![1]));
        assert_eq!(alone([at(60), with(Condition::Inconsistent, at(61))]), Ok(vec![1]));
        assert_eq!(alone([at(10), None]), Err(NoRecovery::NeedsOperator), "an older image");
        assert_eq!(alone([EMPTY, at(50)]), Err(NoRecovery::NeedsOperator), "the other host is stale");
        assert_eq!(alone([with(Condition::Damaged, at(50)), at(50)]), Err(NoRecovery::NeedsOperator));
    }

    #[test]
    fn first_start_serves_the_only_data() {
        let first = |hosts| decide(&[], None, hosts);
        let data = Some(FileState::default());
        assert_eq!(first([EMPTY, None]), Err(NoRecovery::WaitsFor(NodeId(2))));
        assert_eq!(first([EMPTY, EMPTY]), Ok(vec![1, 2]));
        assert_eq!(first([EMPTY, data]), Ok(vec![2]));
        assert_eq!(first([data, data]), Err(NoRecovery::NeedsOperator));
        assert_eq!(first([at(10), EMPTY]), Err(NoRecovery::NeedsOperator), "the cluster was restored from a backup");
    }
}
