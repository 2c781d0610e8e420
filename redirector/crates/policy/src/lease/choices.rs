//! Tells the operator which copy of a group's files is the newest, and what the promotion of each one loses.

use redirector_types::node::NodeId;

use super::history::Position;
use super::recovery::{Condition, Copies, FileState};
use super::view::View;

/// Describes the choices. `awaited` is a host that has not reported, and may have the better copy.
pub fn describe_choices(group: &str, view: &View, copies: &Copies, awaited: Option<NodeId>) -> String {
    let name = |node: NodeId| view.hosts.get(&node).map_or("", |host| &host.name);
    let newest = newest(view, copies);
    let mut parts = Vec::new();
    match (awaited, newest) {
        (Some(node), _) => parts.push(format!("the group waits for {}, which may have better files", name(node))),
        (None, Some((node, _))) => parts.push(format!("{} has the newest files", name(node))),
        (None, None) => parts.push("the hosts cannot tell which files are the right ones".to_owned()),
    }

    for (&node, (_, files)) in copies {
        let mut losses = own_losses(files, view.record.floor);
        if let Some((other, best)) = newest.filter(|(other, _)| *other != node) {
            losses.extend(lag(files, best, name(other)));
        } else if newest.is_none() && copies.iter().any(|(other, (_, files))| *other != node && !files.is_empty) {
            losses.push("the files of the other hosts".to_owned());
        }
        losses.extend(awaited.map(|other| format!("whatever only {} has", name(other))));

        // The record knows this even if no disk does.
        if losses.is_empty() && !view.record.in_sync.is_empty() && !view.record.in_sync.contains_key(&node) {
            losses.push("whatever was written while it was stale".to_owned());
        }

        let flags = if files.condition == Condition::Consistent { "--force" } else { "--force --accept-damage" };
        let losses = if losses.is_empty() { "no synced file".to_owned() } else { losses.join(" and ") };
        parts.push(format!("`redirector move {group} {} {flags}` loses {losses}", name(node)));
    }
    parts.push("files that a forced choice replaces are set aside".to_owned());
    parts.join("; ")
}

/// Returns the copy that is furthest ahead. `None` if the copies are not comparable.
fn newest(view: &View, copies: &Copies) -> Option<(NodeId, Position)> {
    let mut positions = Vec::new();
    for (node, (_, files)) in copies.iter().filter(|(_, (_, files))| files.condition != Condition::Inconsistent) {
        // A forced promotion has superseded the other lineages.
        let is_current = |it: &Position| view.record.floor.is_none_or(|floor| floor.lineage == it.lineage);
        positions.extend(files.position.filter(is_current).map(|position| (*node, position)));
    }
    let is_in_sync = |node: &NodeId| view.record.in_sync.contains_key(node);
    let newest =
        positions.iter().copied().max_by_key(|(node, position)| (position.token, position.syncs, is_in_sync(node)))?;
    // A damaged copy may be further than it can tell.
    let is_damaged =
        |(node, (_, files)): (&NodeId, &(_, FileState))| is_in_sync(node) && files.condition == Condition::Damaged;
    if !is_in_sync(&newest.0) && copies.iter().any(is_damaged) {
        return None;
    }
    positions.iter().all(|(_, position)| position.lineage == newest.1.lineage).then_some(newest)
}

/// Returns what a copy is known to lack, whatever the others have.
fn own_losses(files: &FileState, floor: Option<Position>) -> Vec<String> {
    let is_behind_floor = files.condition != Condition::Damaged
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
