//! Checks a host for settings that break or slow down XDP forwarding, and names a fix for each.
//!
//! This module only reads, measures and evaluates; it changes nothing. Only in [`TestMode::Try`] it attaches a program,
//! for a moment.
//!
//! ```text
//! /proc, ethtool, netlink, timer latency ─► gather ─► Facts ─► evaluate (pure) ─► Findings
//! ```
//!
//! Facts that cannot be determined are `None`. They count neither as good nor as bad.

mod attach_test;
pub mod backend;
pub mod driver_drops;
mod host;
mod interface;
mod kernel_features;
pub mod latency_check;
mod rules;
#[cfg(test)]
mod tests;
pub mod veth;
mod wakeup_latency;

use std::io;

pub use driver_drops::driver_drops;
pub use host::Host;
pub use interface::{Controller, Interface, Program};
pub use kernel_features::KernelFeature;
use redirector_base::{netlink, worker};
use redirector_tables::desired::local_clients::{CLIENT_END, XDP_END};
use redirector_types::net::interface::Interface as KernelInterface;
use serde::Serialize;
pub use wakeup_latency::WakeupLatency;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// Matters only in some setups.
    Note,
    /// Works, but slower or with limits.
    Warning,
    Error,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// An error makes `doctor` fail.
    pub level: Level,
    /// The interface, VIP or part of the host that it concerns.
    pub subject: String,
    /// What was found, and its effect.
    pub message: String,
    /// How to fix it; a command if possible.
    pub fix: Option<String>,
}

impl Finding {
    fn new(level: Level, subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self { level, subject: subject.into(), message: message.into(), fix: None }
    }

    fn ok(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Ok, subject, message)
    }

    fn note(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Note, subject, message)
    }

    fn warning(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Warning, subject, message)
    }

    fn error(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Error, subject, message)
    }

    fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

/// Facts about this host, not yet evaluated.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Facts {
    /// Facts about the host as a whole.
    pub host: Host,
    /// Facts about its interfaces.
    pub interfaces: Vec<Interface>,
}

/// How much the checks may disturb the host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TestMode {
    /// Read only.
    #[default]
    Look,
    /// Also attach a program that passes all packets, for a moment. Many drivers reset the NIC for it.
    Try,
}

/// The facts cannot be gathered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Netlink failed, or the interface does not exist.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The asynchronous runtime cannot be started.
    #[error("cannot start an asynchronous runtime")]
    Runtime(#[source] io::Error),
}

/// Gathers the facts in the calling thread's network namespace. Blocks for a quarter of a second. Without a name,
/// covers all interfaces that are up, except the loopback and veths in a bridge, which belong to containers.
/// A VLAN stands for the interface below it.
pub fn gather(interface: Option<&str>, mode: TestMode) -> Result<Facts, Error> {
    let interfaces = block_on(async || {
        let all = netlink::interfaces().await?;
        let wanted = match interface {
            Some(name) => vec![netlink::interface(name).await?.nic(&all).clone()],
            None => all.iter().filter(|interface| is_relevant(interface, &all)).cloned().collect(),
        };
        let mut interfaces = Vec::new();
        for interface in wanted {
            interfaces.push(interface::gather(interface, &all, mode).await?);
        }
        Ok(interfaces)
    })?;
    Ok(Facts { host: host::gather(), interfaces })
}

/// Runs `work` on its own thread, which shares this thread's network namespace. This also works inside another runtime.
fn block_on<T: Send>(work: impl AsyncFnOnce() -> Result<T, netlink::Error> + Send) -> Result<T, Error> {
    worker::in_new_thread(|| {
        let runtime = worker::runtime().map_err(Error::Runtime)?;
        Ok(runtime.block_on(work())?)
    })
}

fn is_relevant(interface: &KernelInterface, all: &[KernelInterface]) -> bool {
    let container = interface.kind.as_deref() == Some("veth") && interface.controller.is_some();
    // The agent sets this pair up itself.
    let is_own = [CLIENT_END, XDP_END].contains(&interface.name.as_str());
    interface.up && interface.name != "lo" && !container && !is_own && interface.below_vlan(all).is_none()
}

/// Evaluates the facts: first the host, then each interface.
pub fn evaluate(facts: &Facts) -> Vec<Finding> {
    let mut findings = rules::host(&facts.host);
    if facts.interfaces.is_empty() {
        findings.push(
            Finding::error("interfaces", "no interface is up except the loopback")
                .fix("ip link set dev INTERFACE up, or name the interface to check"),
        );
    }
    // Once a node runs, its other interfaces do not matter: a bridge for containers has neither XDP nor a carrier.
    let is_running = facts.interfaces.iter().any(is_in_use);
    for interface in &facts.interfaces {
        if is_running && !is_in_use(interface) {
            let fix = format!("redirector doctor {} checks it", interface.name);
            findings.push(Finding::note(&interface.name, "not in use by this node").fix(fix));
            continue;
        }
        findings.extend(rules::interface(interface, &facts.host));
    }
    findings
}

fn is_in_use(interface: &Interface) -> bool {
    interface.programs.iter().any(Program::is_ours)
}

/// Reads a setting below `/proc/sys/net`, in this thread's network namespace.
fn net_setting(path: &str) -> Option<i64> {
    host::number(&format!("/proc/sys/net/{path}"))
}
