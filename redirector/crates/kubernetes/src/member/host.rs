//! The agent and the data plane of this host. It runs the same commands as an operator would, and needs no API server.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::backoff::Backoff;
use super::decide::{AgentState, Identity};
use super::files::{self, DRAIN_MARKER, NODE_FILE, PIN_DIR};
use super::network::{Uplink, has_interface};
use super::process::{self, AgentProcess};
use super::roster::Invitation;
use crate::agent::{Agent, MemberState, Membership, shorten};
use crate::node::accepts_connections;
use crate::pool::AddressPool;
use crate::readiness::PodState;
use crate::settings::SettingsWatch;

/// The TCP port at which an agent lets hosts join.
pub(super) const AGENT_PORT: u16 = 4201;

/// Time after which an agent that does not respond is restarted. A slow host verifies the BPF programs for half of it.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);

/// Time without a quorum after which an agent counts as isolated, if others have one.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Longest pause before an agent that keeps failing starts again.
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Time between the restarts of two agents for a new interface. If all restarted at once, health checks would pause.
const RESTART_SPACING: Duration = Duration::from_secs(8);

/// A part of the agent's error if the pinned maps have another layout.
const OTHER_LAYOUT: &str = "the data plane of another version";

pub(crate) fn parse_node_config(json: &str) -> Result<Value> {
    let tables: Value = serde_json::from_str(json)?;
    ensure!(tables.is_object() && tables.get("node").is_none_or(Value::is_object), "write tables of node.toml");
    Ok(tables)
}

/// A row of `redirector doctor`.
#[derive(Deserialize)]
struct Finding {
    level: String,
    subject: String,
    message: String,
    fix: Option<String>,
}

pub(crate) struct Host {
    pub(super) node: String,
    pub(super) address: IpAddr,
    pub(super) pools: Vec<AddressPool>,
    /// `None` while this host is not a member.
    pub(super) identity: Option<Identity>,
    /// `None` while the agent does not respond.
    pub(super) membership: Option<Membership>,
    /// The failures of the agent since it last responded.
    pub(super) restarts: Backoff,
    /// Whether the agent has been an active member of a quorum, since this pod started or joined.
    pub(super) has_served: bool,
    /// Further tables of the agent's node.toml: the value `nodeConfig` of the chart.
    node_config: Value,
    pool_source: SettingsWatch,
    /// Since when a pool has had an interface that the agent does not use.
    lacks_interface_since: Option<Instant>,
    run_dir: PathBuf,
    process: Option<AgentProcess>,
    responded_at: Instant,
    without_quorum_since: Instant,
    _lock: File,
}

impl Host {
    pub(crate) async fn open(
        node: &str,
        address: IpAddr,
        run_dir: PathBuf,
        node_config: Value,
        pool_source: SettingsWatch,
    ) -> Result<Self> {
        let lock = files::lock().await?;
        let mut host = Self {
            node: node.to_owned(),
            address,
            node_config,
            pools: Vec::new(),
            pool_source,
            lacks_interface_since: None,
            identity: files::read_identity()?,
            membership: None,
            restarts: Backoff::up_to(RESTART_PAUSE_MAX),
            has_served: false,
            run_dir,
            process: None,
            responded_at: Instant::now(),
            without_quorum_since: Instant::now(),
            _lock: lock,
        };
        if host.identity.is_none() {
            host.reset().await?;
        }
        Ok(host)
    }

    /// Keeps the agent of a member running, and reads its state.
    pub(super) async fn supervise(&mut self) {
        self.pools = self.pool_source.current().pools;
        if let Err(error) = self.keep_running().await {
            self.restarts.fail(&error);
        }

        self.membership = self.read_membership().await.ok();
        if let Some(membership) = &self.membership {
            self.has_served |= membership.is_active();
            self.responded_at = Instant::now();
            self.restarts.reset();
        }
        if self.membership.as_ref().is_none_or(Membership::has_quorum) {
            self.without_quorum_since = Instant::now();
        }
    }

    async fn read_membership(&self) -> Result<Membership> {
        self.agent().await?.membership().await
    }

    async fn keep_running(&mut self) -> Result<()> {
        let hangs = self.responded_at.elapsed() >= WATCHDOG_TIMEOUT;
        if let Some(process) = self.process.take_if(|process| process.has_exited() || hangs) {
            let cause = process.stop().await?;
            ensure!(!hangs, "the agent has not responded for {WATCHDOG_TIMEOUT:?}");
            ensure!(cause.contains(OTHER_LAYOUT), "the agent has stopped: {cause}");
            tracing::warn!("this release has another map layout: replacing the data plane");
            unload().await?;
        }

        self.stop_for_new_interface().await?;
        if self.process.is_none() && self.identity.is_some() && self.restarts.is_due() {
            self.write_node_file()?;
            self.process = Some(AgentProcess::start()?);
            self.responded_at = Instant::now();
        }
        Ok(())
    }

    /// Stops the agent when it is its turn to attach to the interface of a new pool, which it does only at its start.
    async fn stop_for_new_interface(&mut self) -> Result<()> {
        let Some(membership) = &self.membership else { return Ok(()) };
        let attached = files::read_interfaces()?;
        let mut wanted = self.pools.iter().filter_map(|pool| pool.interface.as_ref());
        let Some(interface) = wanted.find(|name| has_interface(name) && !attached.contains(name)) else {
            self.lacks_interface_since = None;
            return Ok(());
        };
        let waited = self.lacks_interface_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= RESTART_SPACING * membership.position() {
            tracing::info!(interface, "a pool has a new interface: restarting the agent");
            self.stop().await?;
        }
        Ok(())
    }

    pub(super) async fn agent(&self) -> Result<Agent> {
        Ok(Agent::find(&self.run_dir).await?.0)
    }

    pub(super) fn agent_state(&self) -> AgentState {
        match &self.membership {
            None => AgentState::NotResponding,
            Some(membership) if membership.has_quorum() => AgentState::InQuorum,
            Some(membership) if membership.own().is_some() => {
                AgentState::WithoutQuorum(self.without_quorum_since.elapsed())
            }
            Some(_) => AgentState::NotAMember(self.without_quorum_since.elapsed()),
        }
    }

    /// Returns whether the agent of a member serves. `has_leader`: some pod has an agent with a quorum.
    pub(super) fn pod_state(&self, has_leader: bool) -> PodState {
        if let Some(error) = self.restarts.error() {
            return PodState::Failed(error.to_owned());
        }
        if let Err(error) = self.check_interfaces() {
            return PodState::Failed(error.to_string());
        }
        let describe = |cause: &str| format!("the agent {cause}: run `redirector status` in this pod");
        match self.agent_state() {
            AgentState::InQuorum if self.membership.as_ref().is_some_and(Membership::is_active) => PodState::Ready,
            AgentState::InQuorum => PodState::Waiting(describe("does not serve yet")),
            AgentState::NotResponding => PodState::Waiting(describe("does not respond")),
            AgentState::WithoutQuorum(time) | AgentState::NotAMember(time)
                if has_leader && time >= ISOLATION_TIMEOUT =>
            {
                PodState::Failed(describe("cannot reach the other agents"))
            }
            // It still serves. An upgrade replaces a pod that is not ready at once, even if it has the last working agent.
            AgentState::WithoutQuorum(_) if self.has_served => PodState::Ready,
            AgentState::WithoutQuorum(_) | AgentState::NotAMember(_) => PodState::Waiting(describe("has no quorum")),
        }
    }

    /// Checks that this host can run an agent. Once it is a member, its pods get no traffic without one.
    pub(super) async fn check_suitability(&self) -> Result<()> {
        ensure!(
            !accepts_connections(self.address, AGENT_PORT).await,
            "port {AGENT_PORT} is in use: if the hosts run agents of the package, set `agents` of the chart to 0"
        );
        self.check_interfaces()?;
        let uplink = Uplink::find(self.address)?;
        for interface in self.interfaces(&uplink) {
            let output = process::output(&["doctor", "--dry-run", "--output=json", interface], "").await?;
            let findings: Vec<Finding> = serde_json::from_slice(&output.stdout)
                .with_context(|| format!("cannot check this host: {}", String::from_utf8_lossy(&output.stderr)))?;
            if let Some(Finding { subject, message, fix, .. }) = findings.into_iter().find(|one| one.level == "error") {
                let fix = fix.unwrap_or_else(|| "correct that".to_owned());
                bail!("{subject}: {message}: {fix}. Or leave this Node out by `nodeSelector` of the chart");
            }
        }
        Ok(())
    }

    fn check_interfaces(&self) -> Result<()> {
        for AddressPool { name, interface, .. } in &self.pools {
            if let Some(interface) = interface.as_ref().filter(|interface| !has_interface(interface)) {
                bail!(
                    "this Node has no interface {interface}: correct the pool {name}, or `nodeSelector` of the chart"
                );
            }
        }
        Ok(())
    }

    /// Returns the interfaces that need the XDP program.
    fn interfaces<'a>(&'a self, uplink: &'a Uplink) -> Vec<&'a str> {
        let mut names = vec![uplink.interface.as_str()];
        for name in self.pools.iter().filter_map(|pool| pool.interface.as_deref()) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    fn write_node_file(&self) -> Result<()> {
        let uplink = Uplink::find(self.address)?;
        files::write_node_file(&shorten(&self.node), &self.interfaces(&uplink), &self.node_config)
    }

    /// Makes this host a member of a cluster, and starts its agent. Without an invitation, it is the first member.
    pub(super) async fn enrol(&mut self, cluster: &str, invitation: Option<&Invitation>) -> Result<()> {
        self.write_node_file()?;
        let address = format!("--address={}", self.address);
        match invitation {
            None => process::run(&["init", "--force", &address]).await?,
            Some(Invitation { server, token, .. }) => {
                process::run_with_input(&["join", &server.to_string(), "--token=-", "--replace", &address], token)
                    .await?
            }
        };
        let identity = Identity { cluster: cluster.to_owned(), address: self.address };
        files::write_identity(&identity)?;
        self.identity = Some(identity);
        self.keep_running().await
    }

    /// Drains the node while it is cordoned, so that it holds no VIP when it is switched off.
    pub(super) async fn follow_cordon(&self, is_cordoned: bool) -> Result<()> {
        let Some(membership) = self.membership.as_ref().filter(|membership| membership.has_quorum()) else {
            return Ok(());
        };
        let Some(own) = membership.own() else { return Ok(()) };
        let has_successor = membership.peers().any(|peer| peer.state == MemberState::Up);
        if is_cordoned && has_successor && own.state == MemberState::Up {
            fs::write(DRAIN_MARKER, "").with_context(|| format!("cannot write {DRAIN_MARKER}"))?;
            self.agent().await?.drain(own.id).await.context("cannot drain the cordoned node")?;
        } else if !is_cordoned && Path::new(DRAIN_MARKER).exists() {
            self.agent().await?.undrain(own.id).await.context("cannot undrain the node")?;
            fs::remove_file(DRAIN_MARKER).with_context(|| format!("cannot delete {DRAIN_MARKER}"))?;
        }
        Ok(())
    }

    /// Stops the agent. The data plane keeps forwarding.
    pub(super) async fn stop(&mut self) -> Result<()> {
        self.membership = None;
        match self.process.take() {
            Some(process) => process.stop().await.map(drop),
            None => Ok(()),
        }
    }

    /// Stops the agent, unloads the data plane, and deletes all files.
    pub(super) async fn reset(&mut self) -> Result<()> {
        self.stop().await?;
        unload().await?;
        files::delete_all()?;
        self.identity = None;
        self.has_served = false;
        self.restarts.reset();
        Ok(())
    }
}

async fn unload() -> Result<()> {
    // Only with the node file does the command withdraw routes too. But that file may be missing or invalid.
    if is_loaded() && process::run(&["unload", "--config", NODE_FILE]).await.is_err() && is_loaded() {
        process::run(&["unload", "--pins", PIN_DIR]).await?;
    }
    Ok(())
}

fn is_loaded() -> bool {
    fs::read_dir(PIN_DIR).is_ok_and(|mut pins| pins.next().is_some())
}
