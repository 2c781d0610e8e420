//! `init`: creates a cluster on its first node.
//!
//! It writes the configuration and the certificates (see [`super::files`]), starts the agent, bootstraps Raft, and
//! prints the join commands. Steps that are already done are skipped, so the command is safe to repeat.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use axum::http::StatusCode;
use redirector_agent::config::{adopt_first_member, store};
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_cluster::raft::commands::is_alone;
use redirector_config::{
    CLUSTER_FILE, Config, ConfigVersion, EditAction, NodeConfig, ObjectEdit, ObjectKind, source_field, text,
};
use redirector_policy::state::backup::Backup;
use redirector_status::snapshot::NodeSnapshot;
use redirector_transport::pki;
use redirector_transport::pki::{Authority, MemberRole, NodeName};
use redirector_types::net::interface::Interface;
use redirector_types::node::NodeId;
use toml_edit::{DocumentMut, Item};

use super::files::{CA, CA_KEY, NodeFiles, PRIVATE_KEY, field, tables};
use super::network::Network;
use super::token::{self, Validity};
use super::{live_cluster, restore, service};
use crate::api::{Changed, ClientError, duration_text};
use crate::cli::agent::NodeAgent;
use crate::cli::outcome::Outcome;
use crate::cli::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Init {
    /// Start with the configuration in a file of `redirector backup`, because all nodes are lost.
    #[arg(long, value_name = "BACKUP")]
    from: Option<PathBuf>,
    /// Create a cluster even if members of another one send to this host.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    network: Network,
    /// An unused address from which backends in mode `snat` get this node's packets. Give up to four of each family.
    #[arg(long = "source", value_name = "ADDRESS")]
    sources: Vec<IpAddr>,
    /// How long certificates are valid. Members renew them after half of this time [default: 365d].
    #[arg(long, value_name = "TIME", value_parser = duration_text)]
    certificate_lifetime: Option<String>,
    #[command(flatten)]
    validity: Validity,
    #[command(flatten)]
    node: NodeArgs,
}

impl Init {
    pub(in crate::cli) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let backup = self.from.as_deref().map(restore::read).transpose()?;
        let files = NodeFiles::read(self.node.path())?;
        store::check_format(&files.node()?.data_dir)?;
        if !files.cluster_has("certificate") {
            if !self.force {
                live_cluster::ensure_none(files.agent_port())?;
            }
            self.write_files(files, backup.as_ref())?;
            outcome.changed = true;
        } else if !files.cluster_has("ca_key") {
            return self.start_without_ca(backup, outcome);
        }

        let config = self.load_config()?;
        self.start(&config, backup.as_ref(), outcome)?;
        token::print_commands(&config, self.validity, outcome)
    }

    /// Creates the cluster from files that the operator has written for all members. No host can join by a token.
    fn start_without_ca(&self, backup: Option<Backup>, outcome: &mut Outcome) -> Result<()> {
        let config = self.node.config()?;
        // This would enable a node's systemd unit, which would then start beside the witness's at each boot.
        ensure!(!config.is_witness(), "{} is a witness, which only votes: run this on a node", config.node.name);

        service::start(&self.node, MemberRole::Node, outcome)?;
        let agent = self.node.agent()?;
        match backup {
            Some(backup) => restore::create_cluster(&agent, backup, outcome),
            None => bootstrap_once(&agent, outcome),
        }
    }

    /// Returns the configuration that lists this node as a member.
    fn load_config(&self) -> Result<Config> {
        let config = self.node.config()?;
        if config.accepts_joins() {
            return Ok(config);
        }

        // The node has run standalone: its saved configuration has no members, and only the new file lists it.
        let config = redirector_config::load(self.node.path())?;
        if config.accepts_joins() && !service::is_running(&self.node.agent()?) {
            adopt_first_member(self.node.path(), &config.node.data_dir)?;
        }
        Ok(config)
    }

    fn write_files(&self, mut files: NodeFiles, backup: Option<&Backup>) -> Result<()> {
        let node = files.node()?;
        let interfaces = runtime()?.block_on(netlink::interfaces())?;
        let shared = match backup {
            // Use the backup only on a host without saved state, so that a standalone node keeps its services.
            Some(backup) if store::peek(&node.data_dir).is_err() => {
                self.adopt_backup(&mut files, &node, &interfaces, backup)?
            }
            _ => shared_tables(&files, &node)?,
        };
        let shared = self.add_member(&mut files, &node, &interfaces, shared)?;

        files.create_directory()?;
        if !files.cluster_has("key") && !files.cluster_has("key_file") {
            // The flow hash derives from this key. With another one, open connections would get other backends.
            let key = store::own_key(&node.data_dir, &node.run_dir);
            files.set_cluster_key(key.with_context(|| format!("cannot keep a key in {}", node.data_dir.display()))?)?;
        }
        files.set_identity()?;
        files.set("cluster", "ca_key", CA_KEY)?;
        if let Some(lifetime) = &self.certificate_lifetime {
            files.set("cluster", "certificate_lifetime", lifetime.as_str())?;
        }

        create_certificates(&files, &files.check(&shared)?)?;
        files.write_secret(CLUSTER_FILE, &shared)?;
        files.write("")
    }

    /// Returns this host's interface and address. `listed` is the address of its `[[member]]`.
    fn find_network(
        &self,
        files: &NodeFiles,
        interfaces: &[Interface],
        listed: Option<IpAddr>,
    ) -> Result<(String, IpAddr)> {
        let network = match (listed, files.interfaces().into_iter().next()) {
            (Some(address), _) => Network { interface: None, address: Some(address) },
            (None, Some(first)) => self.network.clone().or(Network { interface: Some(first), address: None }),
            (None, None) => {
                let interface = default_route_interface(interfaces)?;
                self.network.clone().or(Network { interface, address: None })
            }
        };
        network.find(interfaces, false)
    }

    /// Gives the node the cluster id of a backup. Returns the shared tables of the backup, adapted to this host.
    fn adopt_backup(
        &self,
        files: &mut NodeFiles,
        node: &NodeConfig,
        interfaces: &[Interface],
        backup: &Backup,
    ) -> Result<String> {
        files.set("cluster", "id", i64::from(backup.cluster))?;
        let listed = listed_member(&backup.text, interfaces).ok().flatten();
        let (interface, address) = self.find_network(files, interfaces, listed.map(|listed| listed.address))?;
        restore::with_host(&backup.text, &restore::Host { name: &node.name, interface: &interface, address }, files)
    }

    /// Gives the node its name, id and interface. Returns the shared tables, which list it.
    fn add_member(
        &self,
        files: &mut NodeFiles,
        node: &NodeConfig,
        interfaces: &[Interface],
        shared: String,
    ) -> Result<String> {
        let listed = listed_member(&shared, interfaces)?;
        let (interface, address) =
            self.find_network(files, interfaces, listed.as_ref().map(|listed| listed.address))?;

        let name = listed.as_ref().map_or(&node.name, |listed| &listed.name);
        // A node that has run before must keep its id and name: its maps, Raft log and control socket use them.
        let has_served = store::peek(&node.data_dir).is_ok();
        ensure!(
            !has_served || *name == node.name,
            "this node is called {}, but the [[member]] with its address is called {name}: use one name",
            node.name
        );
        let id = listed.as_ref().and_then(|listed| listed.id).unwrap_or(NodeId::of_name(name));
        files.set_member(name, if has_served { node.id } else { id })?;
        files.default_interfaces(std::slice::from_ref(&interface));
        println!("{name} uses {address} on {interface}");

        let source = source_field(&self.sources);
        let action = if listed.is_some() {
            let Some(source) = source else { return Ok(shared) };
            EditAction::Set(vec![source])
        } else {
            let interface = files.shared_name(&interface);
            let fields = [format!("address=\"{address}\""), format!("interface={interface:?}")];
            EditAction::Add(fields.into_iter().chain(source).collect())
        };
        Ok(ObjectEdit { kind: ObjectKind::Member, name: name.clone(), action }.apply(&shared)?)
    }

    /// Starts the agent with the new files, creates the cluster, and waits until it can commit changes.
    fn start(&self, config: &Config, backup: Option<&Backup>, outcome: &mut Outcome) -> Result<()> {
        let agent = self.node.agent()?;
        let is_running = service::start(&self.node, MemberRole::Node, outcome)?;
        if !is_running {
            if !is_alone(config) || !self.node.config()?.accepts_joins() {
                println!("then run this command again, which creates the cluster");
            }
            return Ok(());
        }

        ensure_certificate_in_use(&agent, outcome)?;
        if agent.consensus()?.version == ConfigVersion::NONE {
            match backup.filter(|_| !is_alone(config)) {
                Some(backup) => restore::create_cluster(
                    &agent,
                    Backup { text: agent.configuration()?.1, ..backup.clone() },
                    outcome,
                )?,
                None => bootstrap_once(&agent, outcome)?,
            }
        }
        wait_until_committed(&agent)?;

        if let Some(backup) = backup {
            restore::apply_if_blank(&agent, config, backup, outcome)?;
        }
        println!("{} is ready", config.node.name);
        Ok(())
    }
}

/// Returns the name of the interface with a default route. IPv4 is preferred.
fn default_route_interface(interfaces: &[Interface]) -> Result<Option<String>> {
    let routes = runtime()?.block_on(netlink::routes())?.default;
    let index = routes.iter().min_by_key(|route| route.v6).map(|route| route.interface);
    let interface = interfaces.iter().find(|interface| Some(interface.index) == index);
    Ok(interface.map(|interface| interface.name.clone()))
}

/// Restarts an agent that was started before its certificate existed.
fn ensure_certificate_in_use(agent: &NodeAgent, outcome: &mut Outcome) -> Result<()> {
    if service::wait("the agent does not respond", || has_certificate(agent))? {
        return Ok(());
    }
    service::restart(agent, outcome)?;
    reload(agent)?;
    service::wait("the agent does not use its certificate", || has_certificate(agent)?.then_some(()))
}

/// Waits until the cluster has a quorum, and has committed the running configuration.
fn wait_until_committed(agent: &NodeAgent) -> Result<()> {
    service::wait("the cluster cannot commit changes", || {
        let running_version = agent.configuration().ok()?.0;
        let consensus = agent.consensus().ok()?;
        (consensus.quorum && consensus.version >= running_version).then_some(())
    })
}

/// Commits the members in the new file, as soon as a restarted agent responds.
fn reload(agent: &NodeAgent) -> Result<()> {
    let reloaded = service::wait("the agent does not respond", || match agent.client().post("/v1/config/reload") {
        Ok(_) => Some(Ok(())),
        Err(ClientError::Rejected(problem)) if problem.status != StatusCode::SERVICE_UNAVAILABLE => Some(Err(problem)),
        Err(_) => None,
    })?;
    reloaded.context("cannot apply the new cluster file: correct that, and run `redirector init` again")
}

/// Returns whether the agent uses a certificate. `None` if it does not respond.
fn has_certificate(agent: &NodeAgent) -> Option<bool> {
    let snapshot = agent.quick_client().status::<NodeSnapshot>().ok()?;
    Some(snapshot.certificate_expires_at_s.is_some())
}

/// Creates the cluster of the members that the files list, unless this node is in one. A node without peers may do that
/// by itself at the same time.
fn bootstrap_once(agent: &NodeAgent, outcome: &mut Outcome) -> Result<()> {
    let Changed { node, version, warnings, .. } = match agent.client().post("/v1/cluster") {
        Ok(done) => done,
        Err(_) if service::is_member(agent) => {
            println!("{} is in a cluster already", agent.settings.name);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    outcome.changed = true;
    outcome.warn(warnings);
    println!("created a cluster with {node} and its configuration, version {version}");
    Ok(())
}

/// Returns the shared tables for the new cluster file. Unless the operator has edited the old file, the committed
/// configuration is used, since the file lacks the changes that were made by commands.
fn shared_tables(files: &NodeFiles, node: &NodeConfig) -> Result<String> {
    let file = files.shared_file()?;
    let is_unedited = text::is_of_node(&file) || store::applied_file(&node.data_dir).is_some_and(|base| base == file);
    match store::peek(&node.data_dir) {
        Ok(saved) if saved.is_committed && is_unedited => Ok(saved.content.text.to_string()),
        _ => text::shared(&file).context("the configuration is not TOML: `redirector check` shows all errors"),
    }
}

/// A `[[member]]` that the operator has written.
struct ListedMember {
    name: String,
    id: Option<NodeId>,
    address: IpAddr,
}

impl ListedMember {
    /// Returns `None` if the table lacks a name or a valid address.
    fn read(table: &Item) -> Option<Self> {
        let address: IpAddr = field(table, "address")?.parse().ok()?;
        let name = field(table, "name")?.to_owned();
        let id = table.get("id").and_then(|id| id.as_integer()?.try_into().ok()).map(NodeId);
        Some(Self { name, id, address })
    }

    fn is_on(&self, interfaces: &[Interface]) -> bool {
        interfaces.iter().flat_map(|interface| &interface.addresses).any(|(address, _)| *address == self.address)
    }
}

/// Returns the `[[member]]` that has an address of this host. `None` if there are no members.
fn listed_member(shared: &str, interfaces: &[Interface]) -> Result<Option<ListedMember>> {
    let shared: DocumentMut = shared.parse().context("the configuration is not TOML")?;
    if !shared.contains_key("member") {
        return Ok(None);
    }

    let own = tables(&shared, "member").filter_map(ListedMember::read).find(|member| member.is_on(interfaces));
    own.map(Some).context("no [[member]] has a name and an address of this host: add one, or remove them all")
}

/// Creates the CA unless its files exist, and this node's key and certificate.
fn create_certificates(files: &NodeFiles, config: &Config) -> Result<()> {
    let ca = files.beside(CA);
    let ca_key = files.beside(CA_KEY);
    let key = files.beside(PRIVATE_KEY);
    match (ca.exists(), ca_key.exists()) {
        (false, false) => drop(pki::init(&files.beside("."), config.cluster.id, false)?),
        (true, true) => println!("using the CA in {}", ca.display()),
        _ => bail!("only one of {} and {} exists: add the other one, or remove it", ca.display(), ca_key.display()),
    }

    pki::create_key(&key)?;
    // This host may have been in another cluster.
    files.write_member_keys(&Default::default())?;

    let name = NodeName { node: config.node.id, cluster: config.cluster.id };
    let lifetime = config.cluster.certificate_lifetime.context("[cluster] has no `ca_key`")?;
    files.write_certificate(&Authority::read(&ca, &ca_key)?.sign(&pki::signing_request(&key)?, name, lifetime)?)
}
