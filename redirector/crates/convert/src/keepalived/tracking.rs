//! Converts `track_script`, `track_process` and `track_interface` to the single `command` probe of a floating VIP.

use std::collections::BTreeSet;
use std::time::Duration;

use super::election::{Election, WeightEffect};
use super::instances::Group;
use super::scripts::{self, shell_line, shell_word};
use crate::site::{LocalCheck, Probe, ProbeRequest, Site, Timing};
use crate::statement::Statement;

/// The keywords that list what an instance tracks.
pub(crate) const LISTS: &str = "track_script|track_process|track_interface";

/// The defaults of a `vrrp_script`. Its timeout is its interval.
const DEFAULT: Timing = Timing { interval: Duration::from_secs(1), timeout: Duration::MAX, rise: 1, fall: 1 };

const NO_EFFECT: &str = "with these priorities or `nopreempt`, its weight never moves the VIP, so the probe ignores \
                         its result: remove `|| true` from all new files to fail over";

/// A tracked script, process or interface.
struct Tracked<'a> {
    entry: &'a Statement,
    command: Vec<String>,
    timing: Timing,
    /// With 0, a failure makes the node give up the addresses. Otherwise it changes the node's priority.
    weight: i32,
}

/// Combines all that a group tracks into one check, which fails when keepalived would fail over.
pub(crate) fn check(group: &Group<'_>, election: &Election<'_>, check_user: &mut Option<String>) -> Option<LocalCheck> {
    let all: Vec<Tracked<'_>> = group.blocks().flat_map(|block| tracked_in(group, block, check_user)).collect();
    let timing = all.first()?.timing;
    let is_weighted = all.iter().all(|tracked| tracked.weight != 0);
    let total = all.iter().map(|tracked| tracked.weight.abs()).sum();
    let mut parts = Vec::new();
    for Tracked { entry, command, timing: own_timing, weight } in &all {
        if *own_timing != timing {
            entry.mark_changed("a VIP has one probe: it runs all checks with the timing of the first");
        }
        let counts = match election.effect_of(*weight, total) {
            _ if *weight == 0 => true,
            WeightEffect::Never => {
                entry.mark_changed(NO_EFFECT);
                false
            }
            _ if !is_weighted => {
                entry.mark_lost("a VIP has one probe, in which only the checks without a weight count");
                false
            }
            WeightEffect::Sometimes => {
                entry.mark_changed("each failure moves the VIP to a node that passes all checks, whatever the weight");
                true
            }
            WeightEffect::Always => true,
        };
        parts.push(Part { command, counts });
    }
    Some(LocalCheck { probe: Probe { request: ProbeRequest::Command(joined(parts)), timing }, is_weighted })
}

/// One of the commands of a probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Part<'a> {
    command: &'a [String],
    /// Whether the probe fails with it.
    counts: bool,
}

/// Returns one command for all parts. Each runs whatever the results are, since many scripts restart their application.
fn joined(mut parts: Vec<Part<'_>>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    parts.retain(|part| seen.insert(*part));
    if let [Part { command, counts: true }] = parts[..] {
        return scripts::probe_command(command.to_vec());
    }
    let mut program = "failed=0; ".to_owned();
    for Part { command, counts } in parts {
        program += &format!("{}{} || failed=1; ", shell_line(command), if counts { "" } else { " || true" });
    }
    scripts::in_shell(&(program + "exit $failed"))
}

/// Returns what an instance or a sync group tracks.
fn tracked_in<'a>(group: &Group<'a>, block: &'a Statement, check_user: &mut Option<String>) -> Vec<Tracked<'a>> {
    let entries = |list| block.entries(list).into_iter();
    let mut all: Vec<Tracked<'a>> =
        entries("track_script").filter_map(|entry| script(group.node, entry, check_user)).collect();
    let ignores_weights = group.ignores_weights_in(block);
    for ignored in all.extract_if(.., |tracked| ignores_weights && tracked.weight != 0) {
        ignored.entry.mark_unneeded("keepalived runs no weighted script of an instance in a sync group");
    }
    all.extend(entries("track_process").filter_map(|entry| process(group.node, entry)));
    all.extend(entries("track_interface").filter_map(|entry| interface(group, entry)));
    for tracked in all.iter_mut().filter(|tracked| ignores_weights && tracked.weight != 0) {
        tracked.entry.mark_changed("its weight does not count in a sync group: the holder must pass this check");
        tracked.weight = 0;
    }
    all
}

/// Marks what a block tracks, if all its VIPs are balanced.
pub(crate) fn mark_without_probe(site: &Site, node: &Statement, block: &Statement) {
    for list in block.all(LISTS) {
        if site.replaces_haproxy && list.block.iter().all(|entry| watches_haproxy(node, entry)) {
            list.mark_all_unneeded("it watches HAProxy, whose place the nodes take");
        } else {
            list.mark_lost("a balanced VIP follows no probe; `redirector supervise` drains a node");
        }
    }
}

/// Returns whether a tracked script or process has HAProxy in its name or in its command.
fn watches_haproxy(node: &Statement, entry: &Statement) -> bool {
    let name = entry.word(0);
    let definition = node.named("vrrp_script", name).or_else(|| node.named("vrrp_track_process", name));
    let command = definition.and_then(|definition| definition.all("script|process").pop());
    [name, command.map_or("", |line| line.word(1))].iter().any(|text| text.to_lowercase().contains("haproxy"))
}

/// Marks the definitions that no probe uses.
pub(crate) fn mark_untracked(node: &Statement) {
    for definition in node.all("vrrp_script|vrrp_track_process").into_iter().filter(|one| one.outcome().is_none()) {
        definition.mark_all_unneeded("no floating VIP tracks it");
    }
}

fn script<'a>(node: &Statement, entry: &'a Statement, check_user: &mut Option<String>) -> Option<Tracked<'a>> {
    let (definition, weight) = definition(node, "vrrp_script", entry)?;
    let Some(command) = definition.take("script").and_then(scripts::only_script) else {
        definition.mark_lost("it has no valid `script`");
        return entry.lose("its vrrp_script is not carried over");
    };
    scripts::choose_user(node, definition, check_user);
    let rise = definition.value("rise").unwrap_or(1);
    let fall = definition.value("fall").unwrap_or(1);
    let timing =
        scripts::timing(definition.take("interval"), definition.take("timeout"), Timing { rise, fall, ..DEFAULT });
    Some(Tracked { entry, weight, command, timing })
}

fn process<'a>(node: &Statement, entry: &'a Statement) -> Option<Tracked<'a>> {
    let (definition, weight) = definition(node, "vrrp_track_process", entry)?;
    let Some(name) = definition.value::<String>("process").filter(|name| name.len() <= 15) else {
        definition.mark_lost("only the name of a process, without arguments, is carried over");
        return entry.lose("its vrrp_track_process is not carried over");
    };
    let command = match definition.value::<u32>("quorum") {
        None | Some(1) => vec!["/usr/bin/pgrep".to_owned(), "-x".to_owned(), name],
        Some(quorum) => scripts::in_shell(&format!("[ $(pgrep -cx {}) -ge {quorum} ]", shell_word(&name))),
    };
    Some(Tracked { entry, weight, command, timing: scripts::timing(None, None, DEFAULT) })
}

fn interface<'a>(group: &Group<'_>, entry: &'a Statement) -> Option<Tracked<'a>> {
    let name = super::instances::interface_name(entry, entry.word(0))?;
    if group.interface.as_ref() == Some(&name) {
        entry.mark_unneeded("a node that its peers cannot reach loses its VIPs");
        return None;
    }
    let weight = check_weight(entry, entry.option("weight"))?;
    Some(Tracked { entry, weight, command: scripts::carrier_test(&name), timing: scripts::timing(None, None, DEFAULT) })
}

/// Returns the definition that an entry names and its weight, unless its result is reversed.
fn definition<'a>(node: &'a Statement, keyword: &str, entry: &Statement) -> Option<(&'a Statement, i32)> {
    let Some(definition) = node.named(keyword, entry.word(0)) else {
        return entry.lose(format!("there is no {keyword} of this name"));
    };
    let default = definition.take("weight");
    let weight = match (entry.option("weight"), default) {
        (None, Some(default)) => {
            let Some(weight) = check_weight(default, Some(default.word(1))) else {
                let (_, reason) = default.outcome()?;
                definition.mark_lost(&reason);
                return entry.lose(reason);
            };
            check_weight(entry, None)?;
            weight
        }
        (weight, _) => check_weight(entry, weight)?,
    };
    definition.mark_used();
    Some((definition, weight))
}

/// Reads the weight of a statement. Returns `None` if the statement is lost.
fn check_weight(statement: &Statement, weight: Option<&str>) -> Option<i32> {
    if statement.words.iter().any(|word| word == "reverse") {
        return statement.lose("a probe cannot be reversed");
    }
    if weight.is_none() && statement.words.len() > 1 {
        statement.mark_changed("only the first word of an entry counts");
    }
    statement.mark_used();
    match weight.unwrap_or("0").parse() {
        Ok(weight @ -254..=254) => Some(weight),
        _ => statement.lose("the weight is not valid"),
    }
}
