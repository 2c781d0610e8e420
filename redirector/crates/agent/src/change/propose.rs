//! Proposes changes to the cluster: a configuration, and its first, last and draining members. Responds to the same
//! requests of other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::ProposeError;
use redirector_cluster::raft::node::{BootstrapError, ProposalError};
use redirector_config::{Config, ConfigFiles, ConfigVersion, EditAction, ObjectEdit, ObjectKind, text};
use redirector_dataplane::host_addresses;
use redirector_ebpf::tables::names::kind;
use redirector_health::backend::probe::authorities;
use redirector_health::doctor::latency_check;
use redirector_policy::change::rules::{self, Removals};
use redirector_policy::change::{SavedConfig, UnsafeChange, warnings};
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{Command, CommandError, Content, ContentChange, History, KeySeed};
use redirector_policy::summary::summary;
use redirector_tables::committed;
use redirector_transport::pki::CaKeys;
use redirector_types::time::Time;
use tokio::sync::oneshot;

use super::applied::Applied;
use super::error::ApplyError;
use super::outcome::{Change, PendingChange};
use super::warnings::{Warnings, lost_pools, new_next_hops};
use crate::Agent;
use crate::reconcile::new_programs::NewPrograms;
use crate::reconcile::routes;
use crate::request::config::{ConfigRequest, ConfigResponse};
use crate::request::peer::Caller;

/// Most addresses of an interface that a node reports to its peers. It may hold thousands of floating VIPs.
const ADDRESSES_MAX: usize = 16;

impl Agent {
    /// Proposes an operator's file, which may be stale or partial. The members that it does not list stay. `force`
    /// allows it to remove floating VIPs, all services, or some that have traffic. The nodes return to the version
    /// before unless the operator confirms it within the time `confirm`.
    ///
    /// # Errors
    /// Fails if the file is invalid or lacks a floating VIP, or [`Self::apply`] rejects it. The running configuration stays.
    pub(crate) async fn apply_file(
        &mut self,
        name: &str,
        text: &str,
        expect: Option<ConfigVersion>,
        confirm: Option<Duration>,
        force: bool,
        by: &str,
    ) -> Result<Change, ApplyError> {
        let text = self.config.keep_unlisted(text).text;
        let mut next = self.config.parse(name, &text)?;
        next.confirm_within = confirm.unwrap_or_default();
        if !force {
            rules::check_floating_vips(&self.config.configured, &next)?;
        }
        self.apply(&next, &text, expect, Removals { force, members: &[] }, by).await
    }

    /// Proposes a configuration to the cluster. All nodes apply it after the decision. `by` says who asked for it.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, a safety check rejects the change, or this
    /// host cannot run it. The running configuration stays.
    pub(super) async fn apply(
        &self,
        next: &Config,
        text: &str,
        expect: Option<ConfigVersion>,
        removals: Removals<'_>,
        by: &str,
    ) -> Result<Change, ApplyError> {
        let mut change = self.change(next, text, expect, removals, by)?;
        let programs = self.check_compatibility(next).await?;
        if let Change::Asked(pending) = &mut change {
            pending.programs = Some(programs);
            pending.disk = Some(self.config.writer.for_test_write(&self.config.saved));
        }
        Ok(change)
    }

    /// Changes objects of the running configuration. Also returns what an operator should know about the change.
    ///
    /// # Errors
    /// Fails if an edit cannot be made in the text, or [`Self::apply`] rejects the result. The running configuration
    /// stays.
    pub(crate) async fn edit(
        &mut self,
        edits: &[ObjectEdit],
        expect: Option<ConfigVersion>,
        force: bool,
        by: &str,
    ) -> Result<(Change, Warnings), ApplyError> {
        let version = self.config.check_version(expect)?;
        let text = edits.iter().try_fold(self.config.saved.content.text.to_string(), |text, edit| edit.apply(&text))?;
        // Such a text would keep the member that the edit removes.
        if !self.config.running.members.is_empty() && !text::has_table(&text, "member") {
            return Err(UnsafeChange::NoMembers.into());
        }
        let next = self.config.parse("the changed configuration", &text)?;
        let warnings = self.warnings(&next).await?;
        let members: Vec<&str> = edits.iter().filter(|edit| removes_member(edit)).map(|edit| &*edit.name).collect();
        Ok((self.apply(&next, &text, Some(version), Removals { force, members: &members }, by).await?, warnings))
    }

    /// Reads the certificates again, and proposes the operator's file if it has edits that are not applied. Also returns
    /// what an operator should know.
    ///
    /// # Errors
    /// Fails if the files are invalid or change this node's own tables, if the file would undo a change that was made
    /// elsewhere, or if [`Self::apply_file`] rejects it. The running configuration stays.
    pub(crate) async fn reload(&mut self, by: &str) -> Result<(Change, Warnings), ApplyError> {
        self.cluster.renew_certificate(&self.config.running);
        let files = ConfigFiles::read(&self.config.files.node_file)?;
        self.config.check_own_files()?;
        let file = files.shared();
        let version = self.config.saved.running_version();
        let Some(edits) = self.config.find_edits(&files)? else {
            let unlisted = warnings::unlisted_members(&file.name, &self.config.keep_unlisted(&file.text).unlisted);
            let known = self.config.warning_if_behind(file).into_iter().chain(unlisted).collect();
            return Ok((Change::Done(Applied::unchanged(version)), Warnings { known, hops: Vec::new() }));
        };
        // A node file may have both kinds of tables. Its own ones are checked.
        let text = redirector_config::text::shared(&edits.text).unwrap_or(edits.text);
        let (_, warnings) = self.review_file(&file.name, &text).await?;
        Ok((self.apply_file(&file.name, &text, Some(version), None, false, by).await?, warnings))
    }

    /// Validates a change on this node and prepares its proposal. Each new configuration passes here.
    pub(crate) fn change(
        &self,
        next: &Config,
        text: &str,
        expected: Option<ConfigVersion>,
        Removals { force, members }: Removals<'_>,
        by: &str,
    ) -> Result<Change, ApplyError> {
        self.cluster.check_membership()?;
        let now = &self.config.configured;
        let version = self.config.saved.version;
        // The members are checked against this node's version. A newer one may have a host that has just joined.
        let expected = expected.or((self.config.saved.is_committed && !now.members.is_empty()).then_some(version));
        rules::check_members(now, next)?;
        // If the cluster has another version, consensus rejects the change, and the client may try again.
        let is_expected = |committed| expected.is_none_or(|expected| expected == committed);
        if let Some(state) = self.cluster.state().filter(|state| is_expected(state.config.version)) {
            rules::check_removed_members(&state, next, members)?;
        }
        self.cluster.check_remaining_voters(next)?;
        rules::check_confirmation(now, next, self.config.before_unconfirmed().as_ref())?;
        self.config.check_own_tables(next)?;
        if !force {
            self.check_services(next)?;
        }
        let content = Content::of(next, &self.config.shared_text(text));
        let changes = self.config.changes_to(next);
        let consensus = self.cluster.consensus.as_ref().filter(|consensus| consensus.state().is_some());
        let configuration = self.cluster.config_peers(next).map(|peers| (self.check_request(&content, force), peers));
        let is_known = self.config.saved.is_committed && !self.config.is_provisional || consensus.is_none();
        let proposal = if is_known && changes.is_empty() && is_expected(version) {
            let Some(consensus) = consensus else { return Ok(Change::Done(Applied::unchanged(version))) };
            if !consensus.overview().status.has_quorum {
                return Err(ProposeError::NotAccepted(ProposalError::NoQuorum).into());
            }
            consensus.running_version(self.cluster.node.reconciler().running_version())
        } else {
            let origin = commands::origin(next, by, summary(&changes));
            consensus.ok_or(ApplyError::NoCluster)?.propose(&content, origin, expected)
        };
        Ok(Change::Asked(Box::new(PendingChange { proposal, changes, configuration, disk: None, programs: None })))
    }

    /// Returns the request that asks another node to check a new content.
    fn check_request(&self, content: &Content, force: bool) -> ConfigRequest {
        let state = self.cluster.state().unwrap_or_default();
        let change = ContentChange::between(&state.config.content, content);
        ConfigRequest::Check { base: state.config.version, change, force }
    }

    /// Returns what [`Self::apply_file`] would change, and what an operator should know before.
    pub(crate) async fn review_file(&self, name: &str, text: &str) -> Result<(Vec<String>, Warnings), ApplyError> {
        let completed = self.config.keep_unlisted(text);
        let next = self.config.parse(name, &completed.text)?;
        let mut warnings = self.warnings(&next).await?;
        warnings.known.extend(warnings::unlisted_members(name, &completed.unlisted));
        Ok((self.config.changes_to(&next), warnings))
    }

    /// Returns what an operator should know before applying a configuration.
    ///
    /// # Errors
    /// The kernel's list of interfaces cannot be read.
    pub(super) async fn warnings(&self, next: &Config) -> Result<Warnings, ApplyError> {
        let interfaces = netlink::interfaces().await?;
        let addresses: Vec<_> = interfaces.iter().flat_map(|interface| interface.addresses.clone()).collect();
        let mut warnings = redirector_config::warnings(next, &addresses);
        let hops = new_next_hops(&self.config.running, next, &interfaces);
        warnings.extend(self.panic_warnings(next));
        warnings.extend(lost_pools(&self.data_plane.desired, next));
        warnings.extend(warnings::changed_translations(&self.config.running, next));
        warnings.extend(warnings::removals(&self.config.running, next));
        Ok(Warnings { known: warnings, hops })
    }

    /// Checks that a configuration removes neither all services nor one that has traffic on this node.
    fn check_services(&self, next: &Config) -> Result<(), ApplyError> {
        let has_traffic = |service: &str| self.config.traffic.has_traffic(&self.data_plane, service);
        Ok(rules::check_services(&self.config.configured, next, has_traffic)?)
    }

    /// Checks a change that another node is about to propose. A node whose log is at another version cannot evaluate
    /// it, and does not object.
    async fn check_for_peer(
        &self,
        base: ConfigVersion,
        change: &ContentChange,
        force: bool,
    ) -> Result<Option<NewPrograms>, ApplyError> {
        let state = self.cluster.state().filter(|state| state.config.version == base);
        let Some((content, _)) = state.and_then(|state| change.apply(&state.config.content)) else { return Ok(None) };
        let next = content.for_node(&self.config.running, "the new configuration")?;
        if !force {
            self.check_services(&next)?;
        }
        self.check_compatibility(&next).await.map(Some)
    }

    /// Checks that this host can run a configuration beside the managed objects.
    async fn check_compatibility(&self, next: &Config) -> Result<NewPrograms, ApplyError> {
        self.check_host(&self.config.saved.managed.check(next)?).await
    }

    /// Checks that this host can run a configuration that includes the managed objects. Returns the programs that
    /// the kernel has yet to accept.
    pub(super) async fn check_host(&self, next: &Config) -> Result<NewPrograms, ApplyError> {
        let next = &*self.config.saved.resolved.add_to(next);
        host_addresses::check(next, &netlink::interfaces().await?)?;
        latency_check::evaluate(next)?;
        authorities::check(next)?;
        routes::check(&self.data_plane.unrouted_paths(next).await?)?;
        self.data_plane.check(next, self.config.key).await
    }

    /// Responds to another agent's request about this node's configuration.
    pub(crate) async fn serve_config_request(&self, request: ConfigRequest, caller: Caller) {
        let mut response = self.config_response();
        let responder = caller.responder(&request);
        let ConfigRequest::Check { base, change, force } = &request else {
            responder.send(&response);
            return;
        };
        let checked = self.check_for_peer(*base, change, *force).await;
        tokio::spawn(async move {
            let loaded = match checked {
                Ok(Some(programs)) => programs.load().await,
                other => other.map(drop),
            };
            response.report.problem = loaded.err().map(|error| with_causes(&error));
            responder.send(&response);
        });
    }

    /// Returns which version this node uses, and why it could not use a newer one.
    pub(crate) fn config_response(&self) -> ConfigResponse {
        let interfaces = || self.data_plane.desired.host_interfaces.values();
        ConfigResponse {
            report: self.member_report(),
            macs: interfaces().map(|interface| interface.mac).collect(),
            addresses: interfaces()
                .flat_map(|interface| interface.addresses.iter().take(ADDRESSES_MAX))
                .copied()
                .collect(),
            rates: self.host.rates.latest(self.cluster.peer_versions.interval(), Time::now()),
        }
    }

    /// Proposes the running configuration again, if the Raft log has lost it.
    pub(crate) fn propose_lost_version(&mut self) {
        let has_cluster = self.cluster.followed().is_some();
        let Some(text) = self.config.lost_text_to_propose().filter(|_| has_cluster) else { return };
        match self.change(&self.config.configured, &text, None, Removals::default(), "repair of the Raft log") {
            Ok(Change::Asked(pending_change)) => {
                let (response, pending_proposal) = oneshot::channel();
                self.config.pending_proposal = Some(pending_proposal);
                tokio::spawn(async move {
                    let decided = pending_change.decide().await;
                    // The agent may have stopped.
                    let _ = response.send(decided.is_ok());
                    match decided {
                        Ok(Applied { version, .. }) => {
                            tracing::info!(%version, "running configuration restored to the Raft log")
                        }
                        Err(error) => {
                            tracing::error!(
                                "cannot commit the running configuration, will retry: {}",
                                with_causes(&error)
                            );
                        }
                    }
                });
            }
            Ok(Change::Done(_)) => self.config.lost = None,
            Err(error) => {
                tracing::error!("cannot propose the running configuration: {}", with_causes(&error));
                self.config.lost = None;
            }
        }
    }

    /// Samples the packet counters of the services, if that is due.
    pub(crate) fn sample_traffic(&mut self) {
        self.config.traffic.update(&self.data_plane);
    }

    /// Proposes changes that are due.
    pub(crate) fn update_consensus(&mut self) {
        self.propose_lost_version();
        if let Some(consensus) = &self.cluster.consensus {
            let version = self.cluster.node.reconciler().running_version();
            consensus.configure(&self.config.running, version, self.config.saved.managed.revision);
        }
    }

    /// Creates a cluster from this node's configuration and slot table. Alive nodes keep their slots. Migrating Maglev
    /// entries become final, since no other node knows about the migration.
    pub(crate) fn bootstrap(
        &self,
    ) -> Result<impl Future<Output = Result<(), BootstrapError>> + Send + use<>, ApplyError> {
        self.cluster.check_messaging()?;
        let SavedConfig { version, is_committed, .. } = self.config.saved;
        // After the loss of all Raft logs, the nodes still have their running configuration.
        let is_lost = is_committed && self.cluster.state().is_none();
        let former = if is_lost { self.cluster.config_peers(&self.config.running) } else { None };
        let desired = &self.data_plane.desired;
        let sizes = committed::sizes(&self.data_plane.maps, desired)?;
        let name = |id: u16| desired.registry.name(kind::POOL, u32::from(id)).map(str::to_owned);
        let sizes = sizes.into_iter().filter_map(|(id, maglev_entries)| Some((name(id)?, maglev_entries))).collect();
        let consensus = self.cluster.consensus()?;
        let peers = self.cluster.alive_peers();
        let begun = self.cluster.peers_with_state();
        let bootstrap =
            consensus.bootstrap(&self.config.configured, &self.config.saved, sizes, &peers, &desired.slots, begun);
        Ok(async move {
            if let Some(former) = former {
                former.check_newest(version).await?;
            }
            bootstrap.await
        })
    }

    /// Creates a cluster from a backup.
    pub(crate) async fn restore(
        &self,
        backup: &Backup,
    ) -> Result<impl Future<Output = Result<(), BootstrapError>> + Send + use<>, ApplyError> {
        self.cluster.check_messaging()?;
        let next = self.config.merge("the backup", &backup.text)?;
        // Fails here if this host cannot run the configuration.
        self.data_plane.compile(&self.config.saved.resolved.add_to(&next), self.config.key).await?;
        let version = backup.version.max(self.config.saved.version).next();
        let restored = SavedConfig {
            version,
            content: Content::of(&next, &backup.text),
            history: History::default(),
            ..self.config.saved.clone()
        };
        let begun = self.cluster.peers_with_state();
        Ok(self.cluster.consensus()?.bootstrap(&next, &restored, BTreeMap::new(), &[], &[], begun))
    }

    /// Proposes to replace the heartbeat key, and before that the CA if this node has its key. The leader then takes each
    /// step when the members are ready for it.
    pub(crate) fn rotate_keys(&self) -> Result<PendingChange, ApplyError> {
        self.cluster.check_membership()?;
        let consensus = self.cluster.consensus()?;
        let state = consensus.state().ok_or(ApplyError::NoCluster)?;
        if !state.can_rotate_keys() {
            return Err(ProposeError::Rejected(CommandError::KeyIsChanging).into());
        }
        let ca = match &self.config.running.cluster.ca_key {
            Some(ca_key) => {
                self.cluster.check_all_connected(&state)?;
                Some(CaKeys::at(ca_key).create_next(self.config.running.cluster.id)?)
            }
            None => None,
        };

        let current = self.config.heartbeat_key(state.heartbeat_keys.current);
        let salt = loop {
            let mut random = [0; 16];
            getrandom::fill(&mut random).map_err(std::io::Error::other)?;
            let seed = KeySeed { salt: u128::from_le_bytes(random), ca: ca.as_ref().map(|ca| ca.key) };
            // Receivers tell keys apart by their numbers.
            if self.config.heartbeat_key(seed).number() != current.number() {
                break seed.salt;
            }
        };
        let what =
            if ca.is_some() { "a new CA, new certificates, and a new heartbeat key" } else { "a new heartbeat key" };
        Ok(PendingChange::of(consensus.proposal(Some(Command::RotateKeys { salt, ca })), what.to_owned()))
    }
}

fn removes_member(edit: &ObjectEdit) -> bool {
    matches!(edit.kind, ObjectKind::Member | ObjectKind::Witness)
        && matches!(edit.action, EditAction::Remove | EditAction::Forget)
}
