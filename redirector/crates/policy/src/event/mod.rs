//! All that can happen to a node and its cluster. The part that changes a state emits the event, for these subscribers:
//!
//! ```text
//!           ┌─► event log, from which incidents are made
//! Event ────┼─► hooks
//!           └─► outage log: the downtime of services
//! ```
//!
//! Backends have names such as `web/b1`. Points in time are milliseconds since the host booted.

mod counter;
mod kind;
mod logged;
mod moment;
mod raft;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

pub use counter::ErrorCounter;
pub use kind::EventKind;
pub use logged::LoggedEvent;
pub use moment::Moment;
pub use raft::RaftEvent;
use redirector_config::{ConfigVersion, DownAction, Prefix};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use crate::access::Permission;
use crate::state::LogIndex;
use crate::summary::summary;

/// A change, as this node sees it. In a message, "it" is the [peer](Event::peer).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    // The agent.
    #[error("the agent has started")]
    AgentStarted,
    #[error("the agent stops; the data plane keeps forwarding")]
    AgentStopped,
    #[error("the witness votes")]
    WitnessStarted,
    #[error("the witness stops")]
    WitnessStopped,
    #[error("upgrade: the agent restarts with release {release}")]
    UpgradeStarted { release: String },
    #[error("upgrade: the new binary stays")]
    UpgradeKept,
    #[error("upgrade: the old binary runs again: {reason}")]
    UpgradeRolledBack { reason: String },
    #[error("hook {hook} failed, will resend the current state: {error}")]
    HookFailed { hook: String, error: String },
    #[error("{0} events before this one were not stored")]
    EventsLost(u64),

    // Credentials.
    #[error("the CA is replaced: its certificates, the old keys and join tokens are void")]
    CaReplaced,
    #[error("the certificate is renewed, and valid until {until}")]
    CertificateRenewed { until: String },
    #[error("certificate of {role} {name} issued to the host at {host}")]
    CertificateIssued { node: NodeId, role: String, name: String, host: IpAddr },
    #[error("{error}")]
    RenewalFailed { error: String },
    #[error("no host can join through this node: {error}")]
    JoinUnavailable { error: String },
    #[error("no host can join through this node until it can listen on TCP port {port}: {error}")]
    JoinPortUnavailable { port: u16, error: String },
    #[error("the host at {host} may not join: {reason}")]
    JoinRejected { host: IpAddr, reason: String },
    #[error("its request was denied: its role lacks the permission {permission:?}")]
    RequestDenied { node: NodeId, permission: Permission },

    // Changes of the configuration. Only root sees the text after the first colon.
    #[error("{by} asked for: {changes}; version {version}")]
    ChangeRequested { by: String, changes: String, version: ConfigVersion },
    #[error("version {version} is applied: {changes}")]
    VersionApplied { version: ConfigVersion, changes: String },
    #[error("backends have changed in DNS: {changes}")]
    DnsChanged { changes: String },
    #[error("a controller has changed its objects: {changes}")]
    ManagedObjectsChanged { changes: String },
    #[error("isolated by an unconfirmed version: this node uses the one before it")]
    RevertedLocally,
    #[error("it stays at version {version}: {problem}")]
    PeerLagging { node: NodeId, version: ConfigVersion, problem: String },
    #[error("it uses version {version} now")]
    PeerCaughtUp { node: NodeId, version: ConfigVersion },
    #[error("version {version} differs from the text that `get config` shows: {changes}")]
    TextDiffers { version: ConfigVersion, changes: String },
    #[error("version {0} is the running configuration")]
    VersionInstalled(ConfigVersion),

    // Consensus.
    #[error("{0}")]
    Raft(RaftEvent),
    #[error("quorum lost: no changes are possible")]
    QuorumLost,
    #[error("quorum reached: changes are possible")]
    QuorumRestored,
    #[error("each slot and VIP has a second node again")]
    Redundant,

    // This node.
    #[error("this node is syncing: it serves after it has received its flows")]
    Syncing,
    #[error("this node serves")]
    Serving,
    #[error("no peer replies: this node is isolated, or the last one")]
    Isolated,
    #[error("this node reaches no backend, and its own link is the likely cause")]
    Disconnected,
    #[error("this node is no longer a cluster member: stop its agent, and run `redirector unload`")]
    Removed,
    #[error("this node has a faulty link: {}", cause.as_deref().unwrap_or("other nodes have its traffic"))]
    LinkFaulty { cause: Option<String> },
    #[error("this node accepts traffic again: no peer has a better link")]
    LinkRecovered,
    #[error("detection paused: this host stalled, or most peers became unreachable at once")]
    DetectionPaused,
    #[error("detection resumed after {paused_ms}ms")]
    DetectionResumed { paused_ms: u64 },

    // Peers.
    #[error("suspected: the next owners serve its slots")]
    NodeSuspected { node: NodeId, fault: Detection },
    #[error("it has stopped after its drain")]
    NodeStopped(NodeId),
    #[error("it replies, and receives flows before it serves")]
    NodeSyncing(NodeId),
    #[error("it has stopped replying before it served")]
    NodeSyncAborted(NodeId),
    #[error("it serves{}", if *was_alive { " again: the suspicion was false" } else { "" })]
    NodeServing { node: NodeId, was_alive: bool },
    #[error("it serves, but its agent is inactive")]
    PeerAgentInactive(NodeId),
    #[error("it serves, and its agent is active again")]
    PeerAgentActive(NodeId),
    #[error("it is no peer any more")]
    NodeRemoved(NodeId),
    /// `last_seen_ms` is `None` if this node still hears the peer.
    #[error("committed as down")]
    NodeEjected { node: NodeId, last_seen_ms: Option<u64> },
    #[error("it is down: by a commit or, without a quorum, by this node's suspicion")]
    NodeDown(NodeId),
    #[error("it has its flows again")]
    NodeUp(NodeId),
    #[error("packets to it use {interface}, since it does not reply on the preferred interface")]
    PeerRerouted { node: NodeId, interface: String },
    #[error("packets to it use {interface} again")]
    PeerRerouteEnded { node: NodeId, interface: String },

    // VIPs.
    #[error("VIP {0} acquired")]
    VipAcquired(IpAddr),
    #[error("VIP {0} released")]
    VipReleased(IpAddr),
    #[error("source address {0} acquired")]
    SourceAcquired(IpAddr),
    #[error("source address {0} released")]
    SourceReleased(IpAddr),
    #[error("the holder of {vip} does not answer for it")]
    VipUnreachable { vip: IpAddr, fault: Detection },
    #[error("this node is no longer the temporary holder of {0}")]
    VipHandedBack(IpAddr),
    #[error("route to VIP {0} withdrawn: all its services are down")]
    RouteWithdrawn(Prefix),
    #[error("route to VIP {0} no longer withdrawn")]
    RouteRestored(Prefix),

    // Backends and pools.
    #[error("{}: suspected, no path works", summary(backends))]
    BackendsSuspected { backends: Vec<String>, fault: Detection },
    /// They work again, or were removed.
    #[error("{}: no longer suspect", summary(.0))]
    BackendsRecovered(Vec<String>),
    #[error("{0} fails its checks for the whole cluster, but panic mode may still use it")]
    BackendDown(String),
    #[error("{backend} gets no new flows: {reason}")]
    BackendEjected { backend: String, reason: String },
    /// It is no longer down. A standby gets no flows all the same.
    #[error("{backend} gets new flows again")]
    BackendUp { backend: String, is_standby: bool },
    #[error("{0} is the active backend")]
    BackendActivated(String),
    #[error("{0} is no longer active: its connections end")]
    BackendFenced(String),
    #[error("{0} is no longer active: this node has no quorum")]
    BackendPaused(String),
    #[error("{}", drain_text(backend, *state))]
    Drain { backend: String, state: DrainState },
    #[error("panic mode: {healthy_percent} % of pool {pool} is healthy, using all its backends")]
    PanicStarted { pool: String, healthy_percent: u8 },
    #[error("panic mode off for pool {pool}")]
    PanicEnded { pool: String },
    #[error("no backend is healthy for {}: their backup pools serve", summary(services))]
    OnBackup { services: Vec<String> },
    #[error("no backup pool serves any more")]
    BackupEnded,
    #[error("the router {router} reports an MTU of {mtu} towards {target}")]
    PathMtuLearned { router: IpAddr, target: IpAddr, mtu: u32 },

    // Services.
    /// Each service has the time at which it last worked. `is_local`: this node is disconnected, or removed.
    #[error("{}", services_down_text(services, *is_local))]
    ServicesDown { services: BTreeMap<String, u64>, is_local: bool },
    #[error("{}: no longer down", summary(&[&up[..], removed].concat()))]
    ServicesBack { up: Vec<String>, removed: Vec<String> },
    #[error("the canary of {service} is aborted: {backend} fails its checks")]
    CanaryAborted { service: String, backend: String },

    // Drills.
    #[error("{by} asked for: a drill of {name}")]
    DrillRequested { by: String, name: String },
    #[error("this node is unreachable for a drill of {}", humantime::format_duration(*duration))]
    DrillStarted { duration: Duration },
    #[error("the drill has dropped its last packet of a client")]
    DrillLoss { at_ms: u64 },
    #[error("the drill is over: this node answers again")]
    DrillEnded { at_ms: u64 },

    // The data plane, and its audit.
    #[error("the maps are wrong: {difference}")]
    MapsWrong { difference: String },
    #[error("the maps still differ from the committed state, will retry")]
    MapsStillWrong,
    #[error("the maps were rewritten from the committed state")]
    MapsRewritten,
    #[error("its tables differ from this node's at log index {index}")]
    DigestsDiffer { node: NodeId, index: LogIndex },
    #[error("its tables have the same digests as this node's again")]
    DigestsAgree(NodeId),
    #[error("this node's tables differ from the majority's: giving up leadership")]
    LeaderDiverged,
    #[error("fetching the committed state from it again")]
    Refetching(NodeId),
    #[error("{interface}: the driver dropped the XDP program, reattached it")]
    ProgramDropped { interface: String },
    #[error("{interface} was recreated: XDP program reattached")]
    InterfaceRecreated { interface: String },
    #[error("the {family} flow table has grown to {flows} flows")]
    FlowTableGrown { family: String, flows: u32 },
    #[error("the {family} flow table cannot grow: {error}")]
    FlowTableGrowthFailed { family: String, error: String },

    // Damaged files and invalid input.
    #[error("the saved configuration is damaged and was moved aside")]
    SavedConfigDamaged,
    #[error("the stored incarnation is damaged: deriving the next one from the clock")]
    IncarnationDamaged,
    #[error("cannot read {file}, so this node's earlier downtime is unknown: {error}")]
    OutageLogUnreadable { file: String, error: String },
    #[error("damaged files of {group} were repaired from another host: check this node's disk")]
    GroupFilesRepaired { group: String },
    #[error("{increase} {counter}")]
    ErrorsCounted { counter: ErrorCounter, increase: u64 },
}

/// How a fault was noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detection {
    /// When the failed part last worked.
    pub last_seen_ms: u64,
    /// When the fault was detected. The kernel timer suspects a peer before the agent learns of it.
    pub detected_at_ms: u64,
    /// The services that depend on the failed part.
    pub services: Vec<String>,
}

/// How far a backend has drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainState {
    /// It may have flows.
    Draining,
    /// It has none.
    Empty,
    /// The time is over, and this action has ended its flows.
    TimedOut(DownAction),
    /// The operator has ended its flows.
    Out,
}

fn drain_text(backend: &str, state: DrainState) -> String {
    match state {
        DrainState::Draining => format!("{backend} may have flows again while it drains"),
        DrainState::Empty => format!("{backend} is drained: no flows left"),
        DrainState::Out => format!("{backend} is out: its flows are reset"),
        DrainState::TimedOut(DownAction::Reset) => {
            format!("{backend}: drain timeout reached, the remaining flows are reset")
        }
        DrainState::TimedOut(_) => {
            format!("{backend}: drain timeout reached, the remaining flows move to other backends")
        }
    }
}

fn services_down_text(services: &BTreeMap<String, u64>, is_local: bool) -> String {
    let names: Vec<String> = services.keys().cloned().collect();
    let state = if is_local { "down on this node, which is cut off" } else { "down, no backend passes its checks" };
    format!("{}: {state}", summary(&names))
}
