//! The command line, with one file for each command. Commands read the maps, ask the agent or the kernel, and print the
//! result. They make no decisions.
//!
//! Exit status: 0 success, 1 failure, 2 wrong arguments, 3 a change is committed but not applied on all live nodes.
//! `status` also returns 4 the cluster is degraded, 5 a service is down. `apply --dry-run --exit-code` returns 6 if the
//! file would change anything.

mod agent;
mod backup;
mod canary;
mod capacity;
mod config;
mod config_link;
mod convert;
mod decap;
mod doctor;
mod drain;
mod drill;
mod endpoint;
mod generate;
mod get;
mod help;
mod history;
mod maps;
mod members;
mod outcome;
mod output;
mod pki;
mod prepare_backend;
mod relocate;
mod rotate_keys;
mod run;
mod set;
mod setup;
mod shutdown;
mod status;
mod suggestions;
mod supervise;
mod target;
#[cfg(test)]
mod tests;
mod trace;
mod unsafe_recover;
mod upgrade;
mod wait;
mod why;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::umask;

use self::outcome::WithOutput;

/// Exit status if a committed change is not applied on all live nodes.
const NOT_APPLIED: u8 = 3;

/// Exit status if a dry run has found changes.
const WOULD_CHANGE: u8 = 6;

/// Balance TCP, UDP and ICMP flows in XDP, with connections that survive the death of a node.
#[derive(Debug, Parser)]
#[command(name = "redirector", version, max_term_width = 100, help_template = help::template())]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node's agent, a witness or a backend's decapsulator in the foreground. The agent loads the data plane, or
    /// takes over a loaded one.
    Run(run::Run),
    /// Apply the edits of cluster.toml, unless they undo other changes.
    Reload(WithOutput<target::NodeArgs>),
    /// Load and attach the data plane without an agent.
    Load(WithOutput<run::Load>),
    /// Detach the data plane and remove its BPF maps.
    Unload(WithOutput<run::Unload>),
    /// Generate man pages, or completions for a shell. The packaging runs this.
    #[command(subcommand, hide = true)]
    Generate(generate::Generate),
    /// Check a configuration file and report all errors.
    Check(config::Check),
    /// Convert the configuration of keepalived or HAProxy. Each line that is not carried over is named.
    Convert(WithOutput<convert::Convert>),
    /// Apply a new configuration to the cluster: all changes or none.
    Apply(WithOutput<config::Apply>),
    /// Change fields of a backend, service, pool, VIP or member: `set backend web/b1 weight=3`.
    Set(WithOutput<set::Set>),
    /// Add a backend, service, pool, VIP or member: `add backend web/b4 address=10.0.0.14`.
    Add(WithOutput<set::Add>),
    /// Remove a backend, service, pool, VIP or member: `remove member lb3`. A member also leaves the cluster.
    Remove(WithOutput<set::Remove>),
    /// Try another pool with some new flows of a service.
    #[command(subcommand)]
    Canary(canary::Canary),
    /// Return to an earlier version of the configuration, as a new version.
    Rollback(WithOutput<history::Rollback>),
    /// Create a cluster on its first node, and print the command by which other hosts join. A node that serves alone keeps
    /// its connections. It is safe to repeat.
    Init(WithOutput<setup::Init>),
    /// Make this host a node or witness of a cluster, with a join token of `init` or `pki token`. It is safe to repeat.
    Join(WithOutput<setup::Join>),
    /// Save the cluster's committed state to a file.
    Backup(WithOutput<backup::Backup>),
    /// DANGER: make this node the only voter, because the quorum is lost for good.
    UnsafeRecover(WithOutput<unsafe_recover::UnsafeRecover>),
    /// Take servers, backends or nodes out of service, and wait until they are safe to stop. Open connections continue.
    Drain(WithOutput<drain::Drain>),
    /// Let drained servers, backends or nodes serve again.
    Undrain(WithOutput<drain::Undrain>),
    /// Drain this node until `at-boot`. The init system runs this.
    #[command(hide = true)]
    AtShutdown(target::NodeArgs),
    /// End the drain of `at-shutdown`. The init system runs this.
    #[command(hide = true)]
    AtBoot(target::NodeArgs),
    /// Remove the floating VIPs that a peer takes over while the agent is stopped. The agent and the init system run this.
    #[command(hide = true)]
    WatchEvictions(target::Target),
    /// Upgrade all members, one at a time, to the binary that is installed on their hosts.
    Upgrade(upgrade::Upgrade),
    /// Make a node unreachable for some seconds, and report how the others took over.
    Drill(drill::Drill),
    /// Move a floating VIP, or the active role of a standby group, to another node.
    ///
    /// A VIP moves with its VIP group, and their connections break. A standby group loses no acknowledged or timed change.
    Move(WithOutput<relocate::Move>),
    /// Show the whole cluster and its problems. Exit status: 0 all is well, 4 degraded, 5 a service is down, 1 unknown.
    Status(status::Status),
    /// Show nodes, services, backends, flows, events, incidents and more.
    #[command(subcommand, infer_subcommands = true)]
    Get(get::Get),
    /// Show services, slots and flows as the BPF maps have them, or any single map. The agent need not run.
    #[command(subcommand)]
    Maps(maps::Maps),
    /// Explain what the cluster does with the packets of a client, and why.
    Why(why::Why),
    /// Show what the nodes decide about matching packets, live. tcpdump cannot see these packets.
    Trace(trace::Trace),
    /// Check this host for settings that break or slow down XDP forwarding.
    Doctor(doctor::Doctor),
    /// Put VIPs on this backend's lo without answering ARP for them, now and at each boot.
    PrepareBackend(WithOutput<prepare_backend::PrepareBackend>),
    /// Run an application and restart it if it fails. If it keeps failing, take its node or backend out of service. With
    /// --group, one of several hosts runs it at a time.
    Supervise(supervise::Supervise),
    /// Make join tokens, replace all keys, or issue certificates by hand.
    #[command(subcommand)]
    Pki(pki::Pki),
}

pub fn main(arguments: Arguments) -> ExitCode {
    // With a umask of 0, any user could replace the control socket or a configuration.
    let others_write = Mode::WGRP | Mode::WOTH;
    // The inner call only reads the inherited mask.
    umask(umask(others_write) | others_write);

    let result = match arguments.command {
        Command::Run(command) => command.run(),
        Command::Reload(command) => command.run(|node, outcome| run::reload(&node, outcome)),
        Command::Load(command) => command.run(run::Load::run),
        Command::Unload(command) => command.run(run::Unload::run),
        Command::Generate(command) => command.run(Arguments::command()),
        Command::Check(command) => command.run(),
        Command::Convert(command) => command.run(convert::Convert::run),
        Command::Apply(command) => command.run(config::Apply::run),
        Command::Init(command) => command.run(setup::Init::run),
        Command::Set(command) => command.run(set::Set::run),
        Command::Add(command) => command.run(set::Add::run),
        Command::Remove(command) => command.run(set::Remove::run),
        Command::Canary(command) => command.run(),
        Command::Rollback(command) => command.run(history::Rollback::run),
        Command::Backup(command) => command.run(backup::Backup::run),
        Command::UnsafeRecover(command) => command.run(unsafe_recover::UnsafeRecover::run),
        Command::Join(command) => command.run(setup::Join::run),
        Command::Drain(command) => command.run(drain::Drain::run),
        Command::Undrain(command) => command.run(drain::Undrain::run),
        Command::AtShutdown(node) => shutdown::at_shutdown(&node),
        Command::AtBoot(node) => shutdown::at_boot(&node),
        Command::WatchEvictions(target) => target.pins().and_then(|pins| redirector_agent::watch_evictions(&pins)),
        Command::Upgrade(command) => command.run(),
        Command::Drill(command) => command.run(),
        Command::Move(command) => command.run(relocate::Move::run),
        Command::Status(command) => command.run(),
        Command::Get(command) => command.run(),
        Command::Maps(command) => command.run(),
        Command::Why(command) => command.run(),
        Command::Trace(command) => command.run(),
        Command::Doctor(command) => command.run(),
        Command::PrepareBackend(command) => command.run(prepare_backend::PrepareBackend::run),
        Command::Supervise(command) => command.run(),
        Command::Pki(command) => command.run(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<outcome::WouldChange>() => ExitCode::from(WOULD_CHANGE),
        Err(error) => {
            eprintln!("redirector: {}", crate::advice::adapt(&format!("{error:#}")));
            if let Some(not_well) = error.downcast_ref::<status::NotWell>() {
                not_well.exit_code()
            } else if error.is::<outcome::NotApplied>() {
                ExitCode::from(NOT_APPLIED)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}
