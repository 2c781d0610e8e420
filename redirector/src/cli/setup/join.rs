//! `join`: makes this host a member of a cluster. It sends the join token and a certificate signing request to a node,
//! writes the certificate and configuration that it gets back, and starts the agent.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use anyhow::{Context as _, Result, ensure};
use redirector_agent::config::store;
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_config::{CLUSTER_FILE, ConfigVersion};
use redirector_policy::state::MemberState;
use redirector_transport::join::{JoinRequest, Welcome};
use redirector_transport::pki::{Certificate, MemberRole, NextKey, Token};
use redirector_transport::{join, pki};
use redirector_types::net::route::Destination;
use redirector_types::node::NodeId;

use super::files::{CA, CA_KEY, CERTIFICATE, DEFAULT_PORT, NodeFiles, PRIVATE_KEY, hex};
use super::forget::forget_data;
use super::network::Network;
use super::service;
use crate::cli::agent::NodeAgent;
use crate::cli::outcome::Outcome;
use crate::cli::target::NodeArgs;

const DAY_S: u64 = 24 * 3600;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Join {
    /// Address or name of the node that has made the join token, with `:PORT` if that is not 4201.
    #[arg(value_name = "NODE")]
    server: String,
    /// The join token. With `-`, it is read from standard input, so that other users do not see it.
    #[arg(long)]
    token: String,
    /// Join as a witness: a voter without a data plane.
    #[arg(long)]
    witness: bool,
    /// Take the place of the lost member that has this host's address or name, also if it was one of two servers. A member
    /// that responds is never replaced.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    network: Network,
    /// An unused address from which backends in mode `snat` get this node's packets. Give up to four of each family.
    #[arg(long = "source", value_name = "ADDRESS", conflicts_with = "witness")]
    sources: Vec<IpAddr>,
    #[command(flatten)]
    node: NodeArgs,
}

/// What the data directory of a host shows before it joins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PriorState {
    /// It has no data, or no committed state.
    Blank,
    /// It has run standalone. Its data plane and Raft log would form a second cluster, so `join` sets them aside.
    Alone,
    /// It is a member of the token's cluster.
    Member(NodeId),
}

impl Join {
    pub(in crate::cli) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let token: Token = match self.token.as_str() {
            "-" => {
                let bytes = redirector_config::named_file::read_from(io::stdin()).context("cannot read the token")?;
                String::from_utf8_lossy(&bytes).parse()?
            }
            text => text.parse()?,
        };
        let server = resolve(&self.server)?;
        let mut files = NodeFiles::read(self.node.path())?;
        let prior_state = self.prior_state(&files, &token)?;
        let id = if let PriorState::Member(id) = prior_state { Some(id) } else { None };

        files.create_directory()?;
        let next_key = create_key(&files)?;
        let agent = NodeAgent { settings: files.node()? };
        let (welcome, interface) = match runtime()?.block_on(self.ask(server, &token, &files, id)) {
            Ok(response) => response,
            // A script that runs again may have an expired token.
            Err(error) if id.is_some() && service::is_member(&agent) => {
                outcome.warn([format!("{error:#}")]);
                println!("{} is a member of this cluster already", agent.settings.name);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        outcome.changed = true;
        println!("this host is {} {} of the cluster", self.role(), welcome.name);

        if prior_state == PriorState::Alone {
            forget_data(&files, outcome)?;
        }
        files.write_member_keys(&welcome.member_keys)?;
        match id {
            // A member that joins again keeps its other files, since the operator may have edited them.
            Some(_) => files.write_certificate(&welcome.certificate)?,
            None => write_files(&mut files, &welcome, &interface, token.cluster, server.port())?,
        }
        // Switch to the next private key if the certificate was issued for it. Otherwise that key is not needed.
        if next_key.hash().is_some() && !next_key.adopt(&files.beside(CERTIFICATE))? {
            next_key.remove()?;
        }

        if id.is_none() && !self.witness && service::is_running(&agent) {
            service::restart(&agent, outcome)?;
        }
        if service::start(&self.node, self.role(), outcome)? {
            wait_until_member(&self.node.agent()?)?;
        }
        Ok(())
    }

    fn role(&self) -> MemberRole {
        if self.witness { MemberRole::Witness } else { MemberRole::Node }
    }

    /// Fails if this host serves, or has peers, in another cluster: that cluster is probably the one to keep.
    fn prior_state(&self, files: &NodeFiles, token: &Token) -> Result<PriorState> {
        let node = files.node()?;
        store::check_format(&node.data_dir)?;
        if !["committed.json", "raft.redb"].iter().any(|file| node.data_dir.join(file).exists()) {
            return Ok(PriorState::Blank);
        }
        let trusted = Certificate::read(&files.beside(CA)).unwrap_or_default();
        let has_certificate = files.cluster_has("certificate");
        let trusts_token_ca = trusted.iter().any(|ca| ca.fingerprint == token.ca);
        if !has_certificate || !trusts_token_ca {
            let voters = store::peek(&node.data_dir).map(|saved| saved.content.objects.names().count());
            let is_standalone = voters.map_or(!has_certificate, |voters| voters <= 1);
            ensure!(
                is_standalone,
                "nothing was changed: this host is a member of another cluster than the token's, or the token is older than \
                 the cluster's CA. If {} was reinstalled, that host must join: run `redirector pki token` on a node of this \
                 cluster, and follow \"Two clusters\" in recovery.md there",
                self.server
            );
            ensure!(
                !service::is_running(&NodeAgent { settings: node }),
                "nothing was changed: this host has served alone, and its agent still runs. If `redirector get config` \
                 shows nothing that you need, stop the agent, as by `systemctl stop redirector`, and join again"
            );
            return Ok(PriorState::Alone);
        }

        // An agent that starts without its data creates empty files.
        let has_committed = self.witness || store::peek(&node.data_dir).is_ok_and(|saved| saved.is_committed);
        let agent = NodeAgent { settings: node };
        let has_no_log = agent.consensus().is_ok_and(|consensus| consensus.version == ConfigVersion::NONE);
        Ok(if has_committed && !has_no_log { PriorState::Member(agent.settings.id) } else { PriorState::Blank })
    }

    /// Sends the join request. Returns the node's response, and the interface that has this host's address.
    async fn ask(
        &self,
        server: SocketAddr,
        token: &Token,
        files: &NodeFiles,
        id: Option<NodeId>,
    ) -> Result<(Welcome, String)> {
        let all = netlink::interfaces().await?;
        let route = netlink::look_up_routes(&[Destination { address: server.ip(), interface: None }]).await?;
        let route = route.into_iter().flatten().next();
        let route = route.with_context(|| format!("no route leads to {}, or it is this host", server.ip()))?;
        let network = self.network.clone().or(Network { interface: None, address: route.source });
        let (interface, address) = network.find(&all, server.is_ipv6())?;
        let mut interfaces = files.interfaces();
        if interfaces.is_empty() {
            interfaces = all.into_iter().map(|interface| interface.name).collect();
        }
        let request = JoinRequest {
            token: token.to_string(),
            role: self.role(),
            name: files.node()?.name,
            signing_request: pki::signing_request(&files.beside(PRIVATE_KEY))?,
            new_signing_request: pki::signing_request(NextKey::of(&files.beside(PRIVATE_KEY)).path()).ok(),
            id,
            interface: files.shared_name(&interface),
            interfaces: interfaces.iter().map(|name| files.shared_name(name)).collect(),
            is_routed: route.gateway.is_some(),
            replace: self.replace,
            sources: self.sources.clone(),
        };
        Ok((join::ask(address, server, token, &request).await?, interface))
    }
}

/// Creates this host's private key. If it has one from an earlier membership, creates the next key beside it instead.
fn create_key(files: &NodeFiles) -> Result<NextKey> {
    let path = files.beside(PRIVATE_KEY);
    let next_key = NextKey::of(&path);
    if !path.exists() {
        pki::create_key(&path)?;
        return Ok(next_key);
    }
    // While two CAs are trusted, the next key may be one that a rotation has committed.
    let may_rotate = Certificate::read(&files.beside(CA)).is_ok_and(|trusted| trusted.len() > 1);
    if !may_rotate || next_key.hash().is_none() {
        // An interrupted join may have written its certificate. If there is none, nothing is lost.
        let _ = next_key.adopt(&files.beside(CERTIFICATE));
        next_key.create()?;
    }
    Ok(next_key)
}

fn resolve(server: &str) -> Result<SocketAddr> {
    let found = if server.contains(':') && server.parse::<IpAddr>().is_err() {
        server.to_socket_addrs()
    } else {
        (server, DEFAULT_PORT).to_socket_addrs()
    };
    found.ok().and_then(|mut found| found.next()).with_context(|| format!("cannot find the address of {server}"))
}

fn write_files(files: &mut NodeFiles, welcome: &Welcome, interface: &str, cluster: u32, port: u16) -> Result<()> {
    let Welcome { name, id, ca, certificate, certificate_lifetime_s, shared, node, .. } = welcome;
    files.write_public(CA, ca)?;
    files.write_certificate(certificate)?;
    files.remove(&["key", "key_file", "path_heartbeat_key", "ca_key"]);
    files.set_member(name, *id)?;
    for (key, number) in [("id", cluster), ("agent_port", port.into())] {
        files.set("cluster", key, i64::from(number))?;
    }
    files.set_identity()?;
    let lifetime = match certificate_lifetime_s % DAY_S {
        0 => format!("{}d", certificate_lifetime_s / DAY_S),
        _ => format!("{certificate_lifetime_s}s"),
    };
    files.set("cluster", "certificate_lifetime", lifetime)?;
    // A node file without the shared tables would need an interface, which a witness does not have.
    let Some(node) = node else { return files.write(shared) };
    files.write_secret(CA_KEY, &node.ca_key)?;
    files.set("cluster", "ca_key", CA_KEY)?;
    files.set_cluster_key(node.key)?;
    if let Some(key) = node.path_heartbeat_key {
        files.set("cluster", "path_heartbeat_key", hex(key))?;
    }
    let local_name =
        |name: &String| if node.alias.as_ref() == Some(name) { interface.to_owned() } else { name.clone() };
    files.default_interfaces(&node.interfaces.iter().map(local_name).collect::<Vec<_>>());
    if let Some(alias) = &node.alias {
        files.set_alias(interface, alias);
    }
    files
        .check(shared)
        .context("the cluster's configuration is incompatible with this host: correct that, and join again")?;
    files.write_secret(CLUSTER_FILE, shared)?;
    files.write("")
}

fn wait_until_member(agent: &NodeAgent) -> Result<()> {
    let own = &agent.settings;
    service::wait(&format!("{} takes no part in the cluster", own.name), || {
        let consensus = agent.consensus().ok().filter(|consensus| consensus.quorum)?;
        let member = consensus.members.into_iter().find(|member| member.node == own.id)?;
        member.raft_role.filter(|_| !matches!(member.state, MemberState::Syncing | MemberState::Down))
    })?;
    println!("{} is ready; `redirector status` on a node shows when the cluster is redundant", own.name);
    Ok(())
}
