//! The HTTP listener, with Prometheus and a browser as its clients.

mod browser;
mod console;
mod groups;
mod listener;
mod prometheus;

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::harness::output_text;

/// Returns the value of a series, given as in the text: `redirector_node_alive{node="n1"}`.
pub(crate) fn sample(metrics: &str, series: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Lets promtool check the format and the names.
fn ensure_promtool_accepts(metrics: &str) -> Result<()> {
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut promtool = promtool.spawn().context("cannot run promtool")?;
    promtool.stdin.take().context("no pipe")?.write_all(metrics.as_bytes())?;
    let output = promtool.wait_with_output()?;
    ensure!(output.status.success(), "promtool: {}", output_text(&output));
    Ok(())
}
