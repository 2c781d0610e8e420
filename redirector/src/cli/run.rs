//! `run`, `reload`, `load`, `unload`: start and remove the data plane.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use redirector_agent::config::{Prefer, store};
use redirector_agent::history::note_data_plane;
use redirector_agent::upgrade::Ending;
use redirector_agent::{Loaded, logging, upgrade};
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_config::{LogFormat, NodeConfig, XdpMode};
use redirector_dataplane::bpf::pin_lock;
use redirector_dataplane::network::vip_routes;
use redirector_dataplane::program::offloads::Restored;
use redirector_dataplane::program::{attach, load};
use redirector_transport::quic::Identity;

use super::outcome::Outcome;
use super::target::{NodeArgs, Target, interface_pins, require_capabilities};
use super::{config_link, decap, output, setup};
use crate::api;

/// Runs an agent or a witness. During an upgrade, this process `exec`s the new binary.
fn run_member(node: &NodeArgs, member: impl Future<Output = Result<Ending>>) -> Result<()> {
    let log = logging::start(node.log_format());
    let ending = runtime()?.block_on(upgrade::launch(node.path(), Box::pin(member)))?;
    drop(log);
    match ending {
        Ending::Exit => Ok(()),
        Ending::Replace(mut next) => {
            Err(next.exec()).with_context(|| format!("cannot run {}", next.get_program().display()))
        }
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Run {
    #[command(flatten)]
    node: NodeArgs,
    /// Attach XDP in this mode instead of the configured one. With `auto`, the log shows the mode in use.
    #[arg(long, value_enum)]
    mode: Option<XdpMode>,
    /// Run a witness: a voter without a data plane, for clusters of two nodes.
    #[arg(long, conflicts_with_all = ["mode", "decap"])]
    witness: bool,
    /// Run on a backend, and remove tunnel headers there. The configuration needs only a [decap] table.
    #[arg(long)]
    decap: bool,
    /// Format of the log of --decap. Nodes and witnesses have `log_format` in [node].
    #[arg(long, value_enum, value_name = "FORMAT", requires = "decap")]
    log_format: Option<LogFormat>,
}

impl Run {
    pub(super) fn run(self) -> Result<()> {
        let node = self.node.prefer_default();
        let path = node.path();
        if self.witness {
            let witness = redirector_agent::witness::run(path, |config, agent| api::listen(path, config, agent));
            return run_member(&node, witness);
        }
        require_capabilities()?;
        if self.decap {
            return decap::run(path, self.mode.unwrap_or(XdpMode::Auto), self.log_format.unwrap_or_default());
        }
        let agent = redirector_agent::run(path, self.mode, |config, agent| {
            config_link::write(path, &config.node);
            api::listen(path, config, agent)
        });
        run_member(&node, agent)
    }
}

/// Does what `SIGHUP` does, and fails if a file cannot be used.
pub(super) fn reload(node: &NodeArgs, outcome: &mut Outcome) -> Result<()> {
    // The agent only logs an error in a certificate, and a witness does not read the other files.
    Identity::load(&node.config()?.cluster)?;
    let done = node.agent()?.client().post("/v1/config/reload")?;
    if !done.changes.is_empty() {
        return outcome.commit(done);
    }
    outcome.warn(&done.warnings);
    outcome.set("version", done.version.0);
    println!("nothing to apply: version {} stays", done.version);
    Ok(())
}

#[derive(Debug, clap::Args)]
pub(super) struct Load {
    #[command(flatten)]
    node: NodeArgs,
    /// Only attach a program that passes all packets to this interface. The far end of a veth pair needs one to receive
    /// packets that XDP sends. It stays until the `redirector unload` command that is printed.
    #[arg(long, value_name = "IFACE")]
    pass: Option<String>,
    /// Attach XDP in this mode instead of the configured one.
    #[arg(long, value_enum)]
    mode: Option<XdpMode>,
}

impl Load {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        require_capabilities()?;
        let prefer = if self.node.is_named() { Prefer::File } else { Prefer::EditedFile };
        let node = self.node.prefer_default();
        let _log = logging::start(node.log_format());
        match self.pass {
            Some(interface) => attach_pass(&interface, self.mode.unwrap_or(XdpMode::Auto))?,
            None => load_data_plane(node.path(), self.mode, prefer)?,
        }
        outcome.changed = true;
        Ok(())
    }
}

fn load_data_plane(file: &Path, mode: Option<XdpMode>, prefer: Prefer) -> Result<()> {
    let Loaded { config, nics, mode, is_new } =
        with_progress(|| runtime()?.block_on(redirector_agent::load_alone(file, mode, prefer)))?;
    let is_found = config_link::write(file, &config.node);

    let nics = nics.join(", ");
    let done = if is_new { "attached" } else { "updated" };
    let services = output::counted(config.services.len(), "service");
    let backends = output::counted(config.pools.iter().map(|pool| pool.backends.len()).sum(), "backend");
    let pins = config.node.pin_dir.display();
    let flag = if is_found { String::new() } else { format!(" --config {}", file.display()) };
    output::print(format_args!(
        "{nics}: XDP program {done} in {mode} mode\n\
         maps: {services} and {backends}, pinned in {pins}\n\
         next: `redirector run{flag}` starts the agent, which announces the VIPs and checks the backends\n"
    ))
}

/// Runs `load`, and tells the user what it waits for if that takes over a second.
fn with_progress<T>(load: impl FnOnce() -> T) -> T {
    // A timer of the runtime would not fire, since the verifier blocks its thread.
    // Dropping `_loading` on return disconnects the channel, which ends the thread.
    let (_loading, finished) = mpsc::channel::<()>();
    thread::spawn(move || {
        if finished.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            tracing::info!("loading: the kernel verifies the XDP programs and resolves the next hops");
        }
    });
    load()
}

fn attach_pass(interface: &str, mode: XdpMode) -> Result<()> {
    let pins = interface_pins("pass", interface)?;
    let directory = load::prepare(&pins)?;
    let mut ebpf = load::open_decap(&directory)?;
    let program = load::program(&mut ebpf, "redirector_pass")?;
    let found = runtime()?.block_on(netlink::interface(interface))?;
    let mode = attach::attach(program, &directory, &found, mode)?;
    println!(
        "{interface}: passes all packets ({mode}); `redirector unload --pins {}` removes the program",
        pins.display()
    );
    Ok(())
}

#[derive(Debug, clap::Args)]
pub(super) struct Unload {
    /// Start over: also set aside the saved configuration, its history, and the files of `init` or `join`.
    #[arg(long, conflicts_with = "pins")]
    forget: bool,
    #[command(flatten)]
    target: Target,
}

impl Unload {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        require_capabilities()?;
        // Read first, to fail for a misspelt `--config`. `--forget` would otherwise act on the default directories.
        let settings = self.target.settings()?;
        if self.forget {
            return setup::forget(&self.target.node, outcome);
        }
        let pins = self.target.pins()?;
        let flag = self.target.node.flag();
        let advice = format!("to start over, run `redirector unload --forget{flag}`");
        ensure!(detach(&pins, settings.as_ref())?, "nothing is loaded at {}; {advice}", pins.display());
        outcome.changed = true;
        if settings.is_some_and(|settings| store::peek(&settings.data_dir).is_ok()) {
            println!("the saved configuration stays: {advice}");
        }
        Ok(())
    }
}

/// Removes a data plane, and undoes its changes of the host. Returns whether there was one.
pub(super) fn detach(pins: &Path, settings: Option<&NodeConfig>) -> Result<bool> {
    ensure_only_own_pins(pins)?;
    let directory = load::directory(pins);
    // A running agent would keep the maps open.
    let _held = if directory.exists() { Some(pin_lock::hold(&directory)?) } else { None };
    let Some(offloads) = attach::unload(pins)? else { return Ok(false) };
    if let Some(settings) = settings {
        note_data_plane(&settings.data_dir);
        // An agent may have left its routes. They would attract packets that nothing forwards.
        if let Err(error) = runtime()?.block_on(vip_routes::withdraw_all()) {
            let cause = with_causes(&error);
            eprintln!("warning: routes to VIPs may remain, check `ip route show table {}`: {cause}", vip_routes::TABLE);
        }
        config_link::remove(settings).context("the data plane is unloaded, but its link in /run remains")?;
    }
    println!("XDP program detached, and {} removed", pins.display());
    for Restored { interface, offload, is_on } in offloads {
        if is_on {
            println!("{interface}: {offload} is on again, as before XDP was attached")
        } else {
            println!("{interface}: {offload} was on before XDP was attached: ethtool -K {interface} {offload} on")
        }
    }
    Ok(true)
}

/// Fails unless a directory has nothing but the pins of data planes. `unload` deletes what is below it, and a parent
/// such as `/sys/fs/bpf` also has the pins of other programs.
fn ensure_only_own_pins(pins: &Path) -> Result<()> {
    /// From `linux/magic.h`.
    const BPF_FS_MAGIC: u32 = 0xcafe_4a11;

    // `unload` itself reports a missing directory.
    let Ok(entries) = fs::read_dir(pins) else { return Ok(()) };
    let is_bpf = rustix::fs::statfs(pins).is_ok_and(|found| found.f_type as u32 == BPF_FS_MAGIC);
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_version = name.strip_prefix('v').is_some_and(|number| number.parse::<u32>().is_ok());
        ensure!(
            is_bpf && is_version,
            "nothing was changed: {} has `{name}`, which is no data plane. Name the `pin_dir` of a node, such as \
             /sys/fs/bpf/redirector",
            pins.display()
        );
    }
    Ok(())
}
