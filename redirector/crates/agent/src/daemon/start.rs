//! Agent startup: selects the configuration, loads or adopts the data plane, then starts heartbeats and Raft.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use redirector_base::bpf::link::Mode;
use redirector_base::breaker::{Breaker, Breakers};
use redirector_base::clock::TimeExt as _;
use redirector_base::netlink;
use redirector_config::{Config, ConfigFiles, XdpMode};
use redirector_dataplane::maps::install;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use redirector_dataplane::network::unsent_replies::ReplySender;
use redirector_dataplane::{host_addresses, program};
use redirector_health::diagnosis::HostWatch;
use redirector_health::doctor::latency_check;
use redirector_health::next_hop_verifier::NextHopVerifier;
use redirector_health::port_usage::PortUsageWatch;
use redirector_policy::change::SavedConfig;
use redirector_policy::event::Event;
use redirector_types::node::set_names;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::Agent;
use super::flow_scan::FlowScans;
use crate::config::active::ActiveConfig;
use crate::config::startup::{Prefer, Startup, load_running};
use crate::config::store;
use crate::data_dir::{self, DISK};
use crate::dns::DnsWatch;
use crate::drill::Drills;
use crate::error::ApplyError;
use crate::event_log::EventLog;
use crate::event_log::counters::CounterWatch;
use crate::history::{HistoryRecorder, record_off_time};
use crate::host::HostHealth;
use crate::member::{Cluster, connections};
use crate::reconcile::host_check;
use crate::reconcile::host_repair::HostRepair;
use crate::reconcile::installer::DataPlane;
use crate::request::{Handle, StatusCache};
use crate::upgrade::Upgrade;
use crate::{credentials, join};

impl Agent {
    /// Starts a node from its committed configuration, or from its files if there is none. `mode` overrides the XDP mode.
    pub(super) async fn start(node_file: &Path, mode: Option<XdpMode>) -> Result<Self> {
        let breakers = Breakers::default();
        let disk = breakers.breaker("data directory", DISK);
        let (mut config, data_plane, event_log) = load(node_file, mode, Prefer::Committed, &breakers, &disk).await?;
        tracing::info!(interfaces = data_plane.nics().join(", "), mode = %data_plane.mode(), "XDP program attached");
        config.note_members();
        let reply_sender = ReplySender::start(&data_plane.directory)?;
        let next_hop_verifier = NextHopVerifier::open(&data_plane.directory)?;
        let route_ranges = RangeWatch::start(&data_plane.directory)?;
        let host = HostHealth::start(&config.running, breakers, disk)?;
        let cluster = Cluster::start(&config, &data_plane, &host.disk, &event_log)?;
        let history = HistoryRecorder::start(&config.running, &host.breakers, &event_log)?;
        let upgrade = Upgrade::start(node_file, &config.running.node, &event_log);
        Ok(Self {
            config,
            data_plane,
            host,
            cluster,
            last_abort: None,
            drills: Drills::default(),
            host_watch: HostWatch::default(),
            flow_scans: FlowScans::default(),
            dns: DnsWatch::default(),
            controller_seen_at: Time::now(),
            port_usage: PortUsageWatch::default(),
            reply_sender,
            next_hop_verifier,
            _route_ranges: route_ranges,
            counters: CounterWatch::new(event_log.clone()),
            event_log,
            history,
            upgrade,
            vips: None,
            host_repair: HostRepair::default(),
            status_cache: StatusCache::default(),
            status_cache_due: Time::now(),
            jobs: JoinSet::new(),
            prepared: None,
            unchecked_since: None,
            is_unsaved: false,
            ending: None,
        })
    }

    /// Starts to keep this node's credentials current, and to serve hosts that join if its configuration asks for that.
    pub(super) fn start_signing(&self, requests: &Handle) {
        let (Some(transport), Some(consensus)) = (self.cluster.transport(), &self.cluster.consensus) else { return };
        let config = &self.config.running;
        let event_log = &self.event_log;
        credentials::start(config, transport, consensus.handle(), event_log);
        if config.accepts_joins()
            && let Err(error) = join::start(config, transport, consensus.handle(), requests, event_log)
        {
            // Forwarding does not depend on it.
            event_log.record(Event::JoinUnavailable { error: format!("{error:#}") });
        }
    }
}

/// A data plane that was loaded without an agent.
#[derive(Debug)]
pub struct Loaded {
    /// The configuration in its maps.
    pub config: Config,
    /// The interfaces that have the XDP program.
    pub nics: Vec<String>,
    /// Their XDP mode.
    pub mode: Mode,
    /// `false` if it has adopted one that was forwarding.
    pub is_new: bool,
}

/// Loads the data plane of a configuration without an agent.
pub async fn load_alone(path: &Path, mode: Option<XdpMode>, prefer: Prefer) -> Result<Loaded> {
    let breakers = Breakers::default();
    let disk = breakers.breaker("data directory", DISK);
    let (config, mut data_plane, _) = load(path, mode, prefer, &breakers, &disk).await?;
    if data_plane.is_new {
        // Commands read the names of nodes from the maps, and no agent has written them yet.
        let mut names = config.running.names();
        names.insert(config.running.node.id, config.running.node.name.clone());
        install::node_names(&mut data_plane.maps, &mut data_plane.desired.registry, &names)?;
    }
    Ok(Loaded { config: config.running, nics: data_plane.nics(), mode: data_plane.mode(), is_new: data_plane.is_new })
}

/// Selects the configuration, and loads its data plane.
async fn load(
    node_file: &Path,
    mode: Option<XdpMode>,
    prefer: Prefer,
    breakers: &Breakers,
    disk: &Arc<Breaker>,
) -> Result<(ActiveConfig, DataPlane, EventLog)> {
    let name = node_file.display().to_string();
    let Config { node, witnesses, .. } = load_running(node_file)?;
    if witnesses.iter().any(|witness| witness.id == node.id) {
        bail!("{} is a [[witness]], which has no data plane: start it with `redirector run --witness`", node.name);
    }
    let data = node.data_dir;
    data_dir::prepare(&data);
    let event_log = EventLog::start(&data, breakers.breaker("event log", DISK));
    let on_disk = store::read(&data, &event_log)
        .with_context(|| format!("cannot read what is committed in {}", data.display()))?;
    let startup = Startup::select(node_file, on_disk.clone(), prefer)?;
    let mut config = ActiveConfig::start(startup, node_file, mode, disk.clone())?;
    set_names(&config.running.names());
    let was_committed = config.saved.is_committed && on_disk.as_ref() == Some(&config.saved);
    if was_committed {
        if prefer != Prefer::Committed {
            ensure_file_is_applied(&mut config)?;
        }
        connections::wait_for_member_address(&config.running).await?;
    } else {
        // A host that starts with another node's file would impersonate that node in the cluster.
        let interfaces = netlink::interfaces().await?;
        host_addresses::check_member(&config.running, &interfaces)
            .with_context(|| format!("{name} is not the file of this host"))?;
        host_check::check_own_addresses(&config.running, &interfaces)?;
        ensure_services_stay(&name, &config.running, on_disk.as_ref())?;
    }
    latency_check::evaluate(&config.running)
        .map_err(|error| anyhow::anyhow!("{error}; {}", latency_check::fix(&config.running, &name)))?;
    let data_plane = DataPlane::load(&config.with_resolved(), config.key, was_committed).await?;
    if data_plane.is_new {
        record_off_time(&config.running, &event_log);
    }
    if !was_committed
        && on_disk.as_ref() != Some(&config.saved)
        && let Err(error) = config.writer.commit(&config.saved).await
    {
        // Forwarding does not depend on the disk. The next start gets the same result.
        tracing::error!(data = %data.display(), %error, "cannot save the running configuration: free disk space");
    }
    config.check_files();
    // An operator who has edited the file expects this start to use it.
    if let Some(problem) = &config.files.problem {
        tracing::warn!("{}; next, with the agent running: {}", problem.cause, problem.next);
    }
    Ok((config, data_plane, event_log))
}

/// Fails if `load` would ignore the edits of a file.
fn ensure_file_is_applied(config: &mut ActiveConfig) -> Result<()> {
    let files = ConfigFiles::read(&config.files.node_file)?;
    let name = &files.shared().name;
    if config.is_provisional || files.lacks_cluster_file() {
        return Ok(());
    }
    match config.find_edits(&files) {
        Ok(None) => {
            config.warning_if_behind(files.shared()).into_iter().for_each(|warning| tracing::warn!("{warning}"))
        }
        Err(ApplyError::Mistakes(mistakes)) => return Err(mistakes.into()),
        _ => bail!(
            "nothing was changed: {name} differs from the configuration of the cluster that this node is a member of. \
             Start the agent, and run `redirector apply {name}`. To start over, run `redirector unload --forget`"
        ),
    }
    Ok(())
}

/// Fails if a file without services, probably truncated, would remove all services from an attached data plane.
fn ensure_services_stay(file: &str, next: &Config, loaded: Option<&SavedConfig>) -> Result<()> {
    let had_services = loaded.is_some_and(|loaded| !loaded.content.objects.with_own(next).services.is_empty());
    let directory = program::load::directory(&next.node.pin_dir);
    if had_services && next.services.is_empty() && directory.exists() && program::attach::is_attached(&directory)? {
        bail!(
            "nothing was changed: {file} has no service. To remove all that are loaded, run `redirector unload` first"
        );
    }
    Ok(())
}
