//! Explains to the operator why a [standby group](super) cannot recover by itself: which copy of its files is the
//! newest, and what a forced promotion of each copy would lose.

use redirector_types::node::NodeId;

use super::history::Position;
use super::recovery::{Condition, Copies, FileState};
use super::view::View;

/// Describes the choices. `awaited` is a host that has not reported, and may have the better copy.
pub fn describe_choices(group: &str, view: &View, copies: &Copies, awaited: Option<NodeId>) -> String {
    let name = |node: NodeId| view.hosts.get(&node).map_or("", |host| &host.name);
    let furthest = furthest(view, copies);
    // Trust the committed record over the disks: a disk that has lost the end of its journal understates its position.
    let newest = furthest.filter(|(node, _)| !is_stale(view, *node));
    let in_sync: Vec<&str> =
        view.record.in_sync.keys().copied().filter(|node| copies.contains_key(node)).map(name).collect();
    let mut parts = vec![match (awaited, newest) {
        (Some(node), _) => format!("the group waits for {}, which may have better files", name(node)),
        (None, Some((node, _))) => format!("{} has the newest files", name(node)),
        (None, None) if in_sync.is_empty() => "the hosts cannot tell which files are the right ones".to_owned(),
        (None, None) => format!("{} had all changes, but cannot prove that none is lost", in_sync.join(" and ")),
    }];

    for (&node, (_, files)) in copies {
        let mut losses = own_losses(files, view.record.floor);
        if newest.is_none() && view.record.in_sync.contains_key(&node) {
            losses.push(if files.is_empty { "all files" } else { "whatever its disk has lost" }.to_owned());
        } else if let Some((other, best)) = furthest {
            losses.extend(lag(files, best, name(other)));
        } else if copies.iter().any(|(other, (_, files))| *other != node && !files.is_empty) {
            losses.push("the files of the other hosts".to_owned());
        }
        match awaited {
            Some(other) => losses.push(format!("whatever only {} has", name(other))),
            None if is_stale(view, node) => losses.push("whatever was written while it was stale".to_owned()),
            None => {}
        }

        let flags = if files.condition == Condition::Consistent { "--force" } else { "--force --accept-damage" };
        let losses = if losses.is_empty() { "no synced file".to_owned() } else { losses.join(" and ") };
        parts.push(format!("`redirector move {group} {} {flags}` loses {losses}", name(node)));
    }
    parts.push("files that a forced choice replaces are set aside".to_owned());
    parts.join("; ")
}

fn is_stale(view: &View, node: NodeId) -> bool {
    !view.record.in_sync.is_empty() && !view.record.in_sync.contains_key(&node)
}

/// Returns the copy with the latest position on its disk. `None` if the copies are not comparable.
fn furthest(view: &View, copies: &Copies) -> Option<(NodeId, Position)> {
    let mut positions = Vec::new();
    for (node, (_, files)) in copies {
        if files.condition == Condition::Inconsistent && !view.record.in_sync.contains_key(node) {
            continue;
        }
        // A forced promotion has superseded the other lineages.
        let is_current = |it: &Position| view.record.floor.is_none_or(|floor| floor.lineage == it.lineage);
        positions.extend(files.position.filter(is_current).map(|position| (*node, position)));
    }
    let furthest = positions.iter().copied().max_by_key(|(node, it)| (it.token, it.syncs, !is_stale(view, *node)))?;
    positions.iter().all(|(_, position)| position.lineage == furthest.1.lineage).then_some(furthest)
}

/// Returns what a copy is known to lack, whatever the others have.
fn own_losses(files: &FileState, floor: Option<Position>) -> Vec<String> {
    let is_behind_floor = files.condition == Condition::Consistent
        && files.position.zip(floor).is_some_and(|(own, floor)| own.is_behind(floor));
    let losses = [
        (files.has_checkpoints && files.position.is_some(), "the checkpoints"),
        (files.condition == Condition::Inconsistent, "what its resync has not copied"),
        (files.condition == Condition::Damaged, "any damaged files"),
        (is_behind_floor, "changes that the cluster has recorded"),
    ];
    losses.into_iter().filter(|(applies, _)| *applies).map(|(_, loss)| loss.to_owned()).collect()
}

/// Returns what a copy lacks of the newest one, which is on the node `other`.
fn lag(files: &FileState, best: Position, other: &str) -> Option<String> {
    match files.position.filter(|own| own.lineage == best.lineage) {
        None => Some(format!("all files of {other}")),
        Some(own) if own.syncs < best.syncs => Some(format!("the last {} syncs of {other}", best.syncs - own.syncs)),
        Some(own) => own.is_behind(best).then(|| format!("the last changes of {other}")),
    }
}
