//! The server side of `redirector join`: checks a host's join token, commits it as a member, and signs its certificate.
//! It has its own thread, and edits the configuration through the agent's [`Handle`] like any other client.
//!
//! Any host can connect, so each step before the check of the join token has a limit.

mod refusals;
mod replace;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_base::worker;
use redirector_cluster::raft::driver;
use redirector_config::{Config, ConfigVersion, ObjectEdit};
use redirector_policy::access::KeyHash;
use redirector_policy::event::Event;
use redirector_policy::state::{ClusterState, Command};
use redirector_transport::join;
use redirector_transport::join::place::{self, Place};
use redirector_transport::join::{JoinRequest, JoinResponse, NodeWelcome, REQUEST_BYTES_MAX, Welcome};
use redirector_transport::pki::{self, Authority, MemberRole, NodeName, Token};
use redirector_transport::quic::Transport;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use refusals::Refusals;
use replace::Applicant;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::request::clocks::Clocks;
use super::request::{Configuration, Handle, Operation, Rejection};
use crate::event_log::EventLog;

/// Limit of concurrent connections. It exceeds the number that [`ACCEPT_PAUSE`] admits during [`REQUEST_TIMEOUT`], so
/// idle connections cannot exhaust it.
const CONNECTIONS_MAX: usize = 128;

/// Most connections from one address. Further ones are closed at once, so one host cannot delay the others.
const PER_ADDRESS_MAX: usize = 4;

/// Time between two attempts to listen at a port that is in use.
const BIND_PAUSE: Duration = Duration::from_secs(1);

/// Pause after each new connection. It limits the CPU time of handshakes.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Time limit for the handshake and the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for sending the response, which has the whole configuration.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a join waits for an election, or for other changes.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Name of the configuration in error messages.
const NAME: &str = "the cluster's configuration";

struct Server {
    /// This node's configuration at its start. Only its own tables are used.
    own: Config,
    ca: PathBuf,
    ca_key: PathBuf,
    lifetime: Duration,
    transport: Transport,
    consensus: driver::Handle,
    agent: Handle,
    event_log: EventLog,
    refusals: Mutex<Refusals>,
}

/// Starts to listen at the agents' port, by TCP.
pub(super) fn start(
    config: &Config,
    transport: &Transport,
    consensus: &driver::Handle,
    agent: &Handle,
    event_log: &EventLog,
) -> Result<()> {
    let cluster = &config.cluster;
    let (Some(files), Some(ca_key), Some(lifetime)) =
        (&cluster.identity, &cluster.ca_key, cluster.certificate_lifetime)
    else {
        bail!("[cluster] has no `ca_key`");
    };
    let server = Server {
        // Drop the services and pools, which may be large. Drop the members too: they go stale, and their ids must not
        // override those of the committed text.
        own: Config {
            services: Vec::new(),
            pools: Vec::new(),
            members: Vec::new(),
            witnesses: Vec::new(),
            ..config.clone()
        },
        ca: files.ca.clone(),
        ca_key: ca_key.clone(),
        lifetime,
        transport: transport.clone(),
        consensus: consensus.clone(),
        agent: agent.clone(),
        event_log: event_log.clone(),
        refusals: Mutex::default(),
    };
    // A host may join as soon as the agent is ready.
    let listener = bind(cluster.agent_port).ok();
    worker::spawn_async("join", async move || Arc::new(server).accept(listener).await)?;
    Ok(())
}

/// Listens at all addresses of the host, as the transport does.
fn bind(port: u16) -> io::Result<std::net::TcpListener> {
    let (socket, address) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
        // The kernel runs without IPv6.
        Err(_) => (Socket::new(Domain::IPV4, Type::STREAM, None)?, Ipv4Addr::UNSPECIFIED.into()),
    };
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(address, port).into())?;
    socket.listen(CONNECTIONS_MAX as i32)?;
    Ok(socket.into())
}

impl Server {
    /// Waits until the port is free.
    async fn listen(&self) -> TcpListener {
        let port = self.own.cluster.agent_port;
        let mut is_logged = false;
        loop {
            match bind(port).and_then(TcpListener::from_std) {
                Ok(listener) => return listener,
                Err(_) if is_logged => {}
                Err(error) => {
                    self.event_log.record(Event::JoinPortUnavailable { port, error: error.to_string() });
                    is_logged = true;
                }
            }
            sleep(BIND_PAUSE).await;
        }
    }

    async fn accept(self: Arc<Self>, listener: Option<std::net::TcpListener>) {
        let listener = match listener.map(TcpListener::from_std) {
            Some(Ok(listener)) => listener,
            _ => self.listen().await,
        };
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        // One entry for each open connection. Its task has the only strong reference, so the entry expires with it.
        let mut sources: Vec<Weak<IpAddr>> = Vec::new();
        while let Ok(permit) = permits.clone().acquire_owned().await {
            if let Ok((stream, source)) = listener.accept().await {
                let source = Arc::new(source.ip().to_canonical());
                sources.retain(|other| other.strong_count() > 0);
                let from_source = sources.iter().filter_map(Weak::upgrade).filter(|other| *other == source).count();
                if from_source >= PER_ADDRESS_MAX {
                    continue;
                }
                sources.push(Arc::downgrade(&source));

                let server = self.clone();
                tokio::spawn(async move {
                    if let Err(error) = server.serve(stream, *source).await {
                        tracing::debug!(%source, "join failed: {error:#}");
                    }
                    drop(permit);
                });
            }
            sleep(ACCEPT_PAUSE).await;
        }
    }

    async fn serve(&self, stream: TcpStream, source: IpAddr) -> Result<()> {
        // The operator may have replaced the CA.
        let authority = Authority::read(&self.ca, &self.ca_key)
            .inspect_err(|error| self.note_refusal(source, &error.to_string()))?;
        let (chain, key) = authority.join_server(self.own.cluster.id)?;
        let acceptor = join::acceptor(chain, key)?;
        let receive = async {
            let mut stream = acceptor.accept(stream).await?;
            let request: JoinRequest = join::receive(&mut stream, REQUEST_BYTES_MAX).await?;
            Ok((stream, request))
        };
        let (mut stream, request) = join::within(REQUEST_TIMEOUT, receive).await.inspect_err(|error| {
            if let Some(rustls::Error::AlertReceived(_)) = join::tls_error(error) {
                self.note_refusal(
                    source,
                    "it does not trust this node: its token names another CA, or a clock is wrong",
                );
            }
        })?;
        let response: JoinResponse =
            self.respond(&authority, source, &request).await.map_err(|error| format!("{error:#}"));
        match &response {
            Ok(Welcome { id, name, .. }) => {
                let role = request.role.to_string();
                self.event_log.record(Event::CertificateIssued { node: *id, role, name: name.clone(), host: source });
            }
            // Further lines may quote the configuration, which not all readers of events may see.
            Err(why) => self.note_refusal(source, why.lines().next().unwrap_or_default()),
        }
        Ok(join::within(SEND_TIMEOUT, join::send(&mut stream, &response)).await?)
    }

    fn note_refusal(&self, source: IpAddr, why: &str) {
        if self.refusals.lock().record(source, Time::now()) {
            tracing::warn!(%source, why, "join refused");
            self.event_log.record(Event::JoinRejected { host: source, reason: why.to_owned() });
        }
    }

    /// Checks the join token, and makes the host a member unless it is one.
    async fn respond(&self, authority: &Authority, source: IpAddr, request: &JoinRequest) -> Result<Welcome> {
        let is_blocked = self.refusals.lock().is_blocked(source, Time::now());
        ensure!(!is_blocked, "too many attempts from {source} were refused: try again in a minute");
        let token: Token = request.token.parse()?;
        token.verify(&self.own.node.data_dir, authority)?;
        ensure!(
            token.role == MemberRole::Node || request.role == MemberRole::Witness,
            "the token is for a witness: add `--witness`, or use a token for a node"
        );
        ensure!(!self.state().rotates_keys(), "the cluster replaces its keys: wait, and then make a new token");
        let mut clocks = Clocks::compare(&self.transport).await;
        // The host agrees too: it has accepted the short-lived certificate of this connection.
        clocks.agreeing += 1;
        clocks.check_majority()?;

        let (_, shared) = self.configuration().await?;
        let config = redirector_config::merge(NAME, &shared, &self.own)?;
        let id = place::find(&config, &self.ids_in_use(), source, request)?.id;
        // Keep the host's old key only if it is still this member's committed key. Any other may have been stolen.
        let has_committed_key = self.state().member_keys.get(id) == Some(pki::requested_key(&request.signing_request)?);
        let signing_request =
            request.new_signing_request.as_ref().filter(|_| !has_committed_key).unwrap_or(&request.signing_request);
        let key = pki::requested_key(signing_request)?;
        self.check_admission(&config, &Applicant { id, address: source, key, request }).await?;

        // A witness token works once. A node token is reusable, since its holder gets all secrets anyway.
        let mut may_change_cluster = token.role == MemberRole::Node;
        let deadline = Time::now() + COMMIT_TIMEOUT;
        // Each iteration commits what is still missing: first the member, then its key.
        loop {
            let (version, shared) = self.configuration().await?;
            let config = redirector_config::merge(NAME, &shared, &self.own)?;
            let Place { id, name, edit } = place::find(&config, &self.ids_in_use(), source, request)?;
            // Do all fallible steps before the commit, so that a failed join leaves no member behind.
            let node = match request.role {
                MemberRole::Node => Some(self.node_welcome(&config, &shared, request)?),
                MemberRole::Witness => None,
            };
            let subject = NodeName { node: id, cluster: config.cluster.id };
            let certificate = authority.sign(signing_request, subject, self.lifetime)?;
            let member_keys = self.state().member_keys.clone();
            if edit.is_none() && member_keys.get(id) == Some(key) {
                let certificate_lifetime_s = self.lifetime.as_secs();
                let ca = read(&self.ca)?;
                return Ok(Welcome { name, id, ca, certificate, member_keys, certificate_lifetime_s, shared, node });
            }
            let keys = self.keys_to_commit(id, key)?;

            may_change_cluster = may_change_cluster || token.spend(&self.own.node.data_dir)?;
            ensure!(
                may_change_cluster,
                "the token was used already: run `redirector pki token --witness` for a new one"
            );
            match edit {
                Some(edit) => self.commit(edit, version, source, deadline).await?,
                None => self.commit_keys(keys, deadline).await?,
            }
        }
    }

    fn state(&self) -> Arc<ClusterState> {
        self.consensus.state().borrow().clone()
    }

    /// Returns the keys to commit. The first join creates the allowlist, so it must include all current members.
    fn keys_to_commit(&self, id: NodeId, key: KeyHash) -> Result<BTreeMap<NodeId, KeyHash>> {
        let state = self.state();
        let mut keys = BTreeMap::from([(id, key)]);
        if state.member_keys.is_unused() {
            for member in state.members.keys().copied().chain([self.own.node.id]).filter(|member| *member != id) {
                let absent =
                    || format!("the first join needs all members, and {} is not connected", state.name(member));
                keys.insert(member, self.transport.key_of(member).with_context(absent)?);
            }
        }
        Ok(keys)
    }

    /// Proposes keys. Also returns `Ok` after a failure before the deadline: the caller rereads the state and retries.
    async fn commit_keys(&self, keys: BTreeMap<NodeId, KeyHash>, deadline: Time) -> Result<()> {
        let proposed = self.consensus.propose(Command::SetMemberKeys(keys)).await;
        if Time::now() >= deadline {
            proposed.context("the cluster cannot commit its key")?;
            bail!("the cluster has not committed its key in time: try again");
        }
        // This node may learn of the commit later than the leader.
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    async fn configuration(&self) -> Result<(ConfigVersion, String)> {
        match self.agent.fresh_status::<Configuration>().await {
            Ok(Configuration { version, text }) => Ok((version, text)),
            Err(_) => bail!("the agent is stopping: try again"),
        }
    }

    /// Returns the ids of all peers, and of removed members that still run.
    fn ids_in_use(&self) -> BTreeSet<NodeId> {
        let counters = self.transport.counters();
        counters.peers.into_keys().chain(counters.unlisted).collect()
    }

    /// Checks that the host has the interfaces that the configuration names, and returns the keys.
    fn node_welcome(&self, config: &Config, shared: &str, request: &JoinRequest) -> Result<NodeWelcome> {
        let mut host = self.own.clone();
        let alias = place::alias(config, request);
        let as_shared = |name| alias.as_ref().filter(|_| name == &request.interface).unwrap_or(name).as_str();
        let names: Vec<&str> = request.interfaces.iter().map(as_shared).collect();
        host.interfaces.retain(|interface| names.contains(&interface.shared_name()));
        if host.interfaces != self.own.interfaces {
            redirector_config::merge(NAME, shared, &host)
                .context("it lacks an interface that the configuration names: list its interfaces in its node file")?;
        }
        Ok(NodeWelcome {
            ca_key: read(&self.ca_key)?,
            key: host.cluster.key.context("[cluster] has no key")?.0,
            path_heartbeat_key: host.cluster.path_heartbeat_key.map(|key| key.0),
            interfaces: host.interfaces.iter().map(|interface| interface.shared_name().to_owned()).collect(),
            alias,
        })
    }

    /// Proposes the member. Also returns `Ok` after a temporary failure: the caller rereads the state and retries.
    async fn commit(&self, edit: ObjectEdit, version: ConfigVersion, source: IpAddr, deadline: Time) -> Result<()> {
        let operation = Operation::Edit { edits: vec![edit], expect: Some(version), force: false };
        if let Err(Rejection { reason, present, is_unsure, is_temporary }) =
            self.agent.execute(operation, format!("a join from {source}")).await
        {
            let may_work_later = present.is_some() || is_unsure || is_temporary;
            ensure!(may_work_later && Time::now() < deadline, "the cluster cannot add it:\n{reason}");
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

fn read(path: &Path) -> Result<String> {
    redirector_config::named_file::read_text(path).with_context(|| format!("cannot read {}", path.display()))
}
