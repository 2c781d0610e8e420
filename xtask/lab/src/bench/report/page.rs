//! Publishes the results: the guide "Benchmarks", its chart, and the figures in the README.
//!
//! `page.md` has the guide's text, with a name in braces for each result.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use xtask::user;

use super::answers::{self, Answer};
use super::{Results, chart};

pub(super) const PAGE: &str = "redirector/docs/benchmarks.md";
/// The results from which the other files were written.
pub(super) const RESULTS: &str = "redirector/docs/benchmarks.json";
pub(super) const CHART: &str = "redirector/docs/benchmarks.svg";
const README: &str = "README.md";

const BEGIN: &str = "<!-- bench: begin -->\n";
const END: &str = "<!-- bench: end -->";

const INCOMPLETE: &str = "these results lack a part of the default run: publish one without names";

/// Fails if the README has no place for the figures.
pub(in crate::bench) fn check_readme(root: &Path) -> Result<()> {
    readme_with(root, "").map(drop)
}

/// Writes all files, and returns their names.
pub(in crate::bench) fn publish(results: &Results, root: &Path) -> Result<[&'static str; 4]> {
    // After an error, the files must not be of different runs.
    let page = page(results).context(INCOMPLETE)?;
    let chart = chart::svg(results);
    let readme = readme_with(root, &readme_block(results).context(INCOMPLETE)?)?;

    results.write(&root.join(RESULTS))?;
    user::write(&root.join(PAGE), &page)?;
    user::write(&root.join(CHART), &chart)?;
    user::write(&root.join(README), &readme)?;
    Ok([RESULTS, PAGE, CHART, README])
}

/// Returns the README with this text between its markers.
fn readme_with(root: &Path, block: &str) -> Result<String> {
    let readme = fs::read_to_string(root.join(README)).context("cannot read README.md")?;
    let missing = || format!("README.md has no place for the figures: add the lines `{}` and `{END}`", BEGIN.trim());
    let (before, rest) = readme.split_once(BEGIN).with_context(missing)?;
    let (_, after) = rest.split_once(END).with_context(missing)?;
    Ok(format!("{before}{BEGIN}{block}{END}{after}"))
}

/// Returns the figures for the README. `None` if the results lack one.
pub(super) fn readme_block(results: &Results) -> Option<String> {
    Some(format!(
        "\
A node's CPU time for a frame, in a [model of a NIC]({PAGE}#beside-other-balancers) on {machine}:

![CPU time for a frame: Redirector, nftables and plain routing]({CHART})

With DSR, replies bypass the balancer, so compare masquerading with source NAT.

{host_death}
The pool change adds a backend before the death. A stateless hash then sends open connections to the wrong backend.
",
        machine = results.run.machine,
        host_death = markdown(answers::host_death(results)?),
    ))
}

/// Returns the guide. `None` if the results lack one of its tables.
pub(super) fn page(results: &Results) -> Option<String> {
    let run = &results.run;
    let parts = [
        ("{run}", format!("{}, {}; {}", run.build, run.machine, run.peers.join(", "))),
        ("{caveats}", results.caveats().into_iter().map(|caveat| caveat + "\n").collect()),
        ("{packet}", markdown(answers::packet(results)?)),
        ("{nic}", markdown(answers::nic(results)?)),
        ("{compare}", markdown(answers::compare(results)?)),
        ("{host_death}", markdown(answers::host_death(results)?)),
    ];
    let mut page = include_str!("page.md").to_owned();
    for (name, text) in parts {
        page = page.replace(name, &text);
    }
    Some(page)
}

fn markdown(Answer { caption, table }: Answer) -> String {
    format!("{caption}:\n\n{}", table.markdown())
}
