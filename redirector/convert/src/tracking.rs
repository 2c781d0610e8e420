//! Converts what a VRRP group tracks to the probe of its floating VIP.

use std::time::Duration;

use super::instances::Group;
use super::scripts::{self, shell_word};
use super::site::{Probe, ProbeRequest, Timing};
use super::statement::{Fate, Statement};

/// The lists of tracked things.
pub(super) const LISTS: &str = "track_script|track_process|track_interface";

/// The defaults of a `vrrp_script`. Its timeout is its interval.
const DEFAULT: Timing = Timing { interval: Duration::from_secs(1), timeout: Duration::MAX, rise: 1, fall: 1 };

/// An entry of such a list.
struct Tracked<'a> {
    entry: &'a Statement,
    script: String,
    timing: Timing,
}

/// Returns one probe that fails if anything tracked fails.
pub(super) fn probe(group: &Group<'_>, check_user: &mut Option<String>) -> Option<Probe> {
    let entries = |list| group.blocks().flat_map(move |block| block.entries(list));
    let mut all: Vec<Tracked<'_>> = Vec::new();
    all.extend(entries("track_script").filter_map(|entry| script(group.node, entry, check_user)));
    all.extend(entries("track_process").filter_map(|entry| process(group.node, entry)));
    all.extend(entries("track_interface").filter_map(|entry| interface(group, entry)));
    let timing = all.first()?.timing;
    let mut parts: Vec<&str> = Vec::new();
    for tracked in &all {
        if tracked.timing != timing {
            tracked.entry.mark(Fate::Changed, "a VIP has one probe: it runs all checks with the timing of the first");
        }
        if !parts.contains(&tracked.script.as_str()) {
            parts.push(&tracked.script);
        }
    }
    let script = match parts.as_slice() {
        [only] => (*only).to_owned(),
        _ => parts.iter().map(|part| format!("( {part} )")).collect::<Vec<_>>().join(" && "),
    };
    Some(Probe { request: ProbeRequest::Command(scripts::command(&script)), timing })
}

/// Marks the definitions that no probe uses.
pub(super) fn mark_untracked(node: &Statement) {
    for definition in node.all("vrrp_script|vrrp_track_process").into_iter().filter(|one| one.verdict().is_none()) {
        definition.mark_all_unneeded("no floating VIP tracks it");
    }
}

fn script<'a>(node: &Statement, entry: &'a Statement, check_user: &mut Option<String>) -> Option<Tracked<'a>> {
    let definition = definition(node, "vrrp_script", entry)?;
    let Some(script) = definition.take("script").and_then(scripts::only_script) else {
        definition.mark(Fate::Lost, "it has no valid `script`");
        return entry.lose("its vrrp_script is not carried over");
    };
    scripts::choose_user(node, definition, check_user);
    let rise = definition.value("rise").unwrap_or(1);
    let fall = definition.value("fall").unwrap_or(1);
    let timing =
        scripts::timing(definition.take("interval"), definition.take("timeout"), Timing { rise, fall, ..DEFAULT });
    Some(Tracked { entry, script, timing })
}

fn process<'a>(node: &Statement, entry: &'a Statement) -> Option<Tracked<'a>> {
    let definition = definition(node, "vrrp_track_process", entry)?;
    let Some(name) = definition.value::<String>("process").filter(|name| name.len() <= 15) else {
        definition.mark(Fate::Lost, "only the name of a process, without arguments, is carried over");
        return entry.lose("its vrrp_track_process is not carried over");
    };
    let script = match definition.value::<u32>("quorum") {
        None | Some(1) => format!("/usr/bin/pgrep -x {}", shell_word(&name)),
        Some(quorum) => format!("[ $(pgrep -cx {}) -ge {quorum} ]", shell_word(&name)),
    };
    Some(Tracked { entry, script, timing: scripts::timing(None, None, DEFAULT) })
}

fn interface<'a>(group: &Group<'_>, entry: &'a Statement) -> Option<Tracked<'a>> {
    let name = super::instances::interface_name(entry, entry.word(0))?;
    if group.interface.as_ref() == Some(&name) {
        entry.mark(Fate::Unneeded, "a node that its peers cannot reach loses its VIPs");
        return None;
    }
    check_weight(entry, entry.option("weight"))?;
    Some(Tracked { entry, script: scripts::carrier_test(&name), timing: scripts::timing(None, None, DEFAULT) })
}

/// Returns the definition that an entry names, unless its result is reversed.
fn definition<'a>(node: &'a Statement, keyword: &str, entry: &Statement) -> Option<&'a Statement> {
    let Some(definition) = node.all(keyword).into_iter().find(|one| one.word(1) == entry.word(0)) else {
        return entry.lose(format!("there is no {keyword} of this name"));
    };
    let default = definition.take("weight");
    match (entry.option("weight"), default) {
        (None, Some(default)) if check_weight(default, Some(default.word(1))).is_none() => {
            definition.mark(Fate::Lost, "a probe cannot be reversed");
            return entry.lose("a probe cannot be reversed");
        }
        (weight, _) => check_weight(entry, weight)?,
    }
    definition.mark_used();
    Some(definition)
}

/// Marks a statement by its weight. Returns `None` if it is lost.
fn check_weight(statement: &Statement, weight: Option<&str>) -> Option<()> {
    if statement.words.iter().any(|word| word == "reverse") {
        return statement.lose("a probe cannot be reversed");
    }
    match weight {
        None if statement.words.len() > 1 => statement.mark(Fate::Changed, "only the first word of an entry counts"),
        None | Some("0") => statement.mark_used(),
        Some(_) => statement.mark(Fate::Changed, "a failed probe moves the VIP, whatever the weight"),
    }
    Some(())
}
