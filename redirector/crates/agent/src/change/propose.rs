//! Validates a new configuration and proposes it to Raft. Also validates it for a peer that is about to propose it.

use std::time::Duration;

use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::ProposeError;
use redirector_cluster::raft::node::ProposalError;
use redirector_config::{Config, ConfigFiles, ConfigVersion, EditAction, EditError, ObjectEdit, ParsedText, text};
use redirector_dataplane::host_addresses;
use redirector_dataplane::network::routes;
use redirector_health::backend::probe::files;
use redirector_health::doctor::latency_check;
use redirector_policy::change::{Consent, Loss, UnsafeChange, confirmation, losses, members, warnings};
use redirector_policy::state::{Content, ContentChange};
use redirector_policy::summary::summary;
use tokio::sync::oneshot;

use super::Proposer;
use super::warnings::{Warnings, lost_pools};
use crate::config::active::{ActiveConfig, DrainedFile};
use crate::dns::review::UnprovenNames;
use crate::error::ApplyError;
use crate::member::outcome::{Change, PendingChange};
use crate::reconcile::new_programs::NewPrograms;
use crate::request::applied::Applied;
use crate::request::config::{ConfigRequest, ConfigResponse};
use crate::request::peer::Caller;

impl Proposer<'_> {
    /// Proposes an operator's file, which may be stale or partial: members that it omits are kept, and so are drains by
    /// command. `force` allows it to stop services. With `confirm`, the nodes revert unless the operator confirms the new
    /// version within that time.
    ///
    /// # Errors
    /// Fails if the file is invalid, or [`Self::apply`] rejects it. The running configuration stays.
    pub(crate) async fn apply_file(
        &self,
        name: &str,
        text: &str,
        expect: Option<ConfigVersion>,
        confirm: Option<Duration>,
        force: bool,
        by: &str,
    ) -> Result<Change, ApplyError> {
        let text = self.config.keep_unlisted(text).text;
        let DrainedFile { config: mut next, text, .. } = self.config.keep_drains(name, &text, ActiveConfig::parse)?;
        next.confirm_within = confirm.unwrap_or_default();
        self.apply(&next, &text, expect, Consent { force, edits: &[] }, by).await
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
        consent: Consent<'_>,
        by: &str,
    ) -> Result<Change, ApplyError> {
        let mut change = self.change(next, text, expect, consent, by)?;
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
        &self,
        edits: &[ObjectEdit],
        expect: Option<ConfigVersion>,
        force: bool,
        by: &str,
    ) -> Result<(Change, Warnings), ApplyError> {
        let version = self.config.check_version(expect)?;
        let running = self.config.saved.content.parsed();
        let resolved = &self.config.saved.resolved;
        let apply = |text: String, edit| match running.edit_for_dns(edit, resolved).apply(&text) {
            Err(EditError::Exists { .. } | EditError::Unknown { .. }) if self.is_done_already(edit) => Ok(text),
            edited => edited,
        };
        let text = edits.iter().try_fold(running.text.to_owned(), apply)?;
        // A text without any `[[member]]` keeps the current members, so the edit would not remove the last one.
        if !self.config.running.members.is_empty() && !text::has_table(&text, "member") {
            return Err(UnsafeChange::NoMembers.into());
        }
        let next = self.config.parse("the changed configuration", &text)?;
        let text = ParsedText { text: &text, objects: next.named() }.after_command(running, resolved);
        let warnings = self.warnings(&next).await?;
        Ok((self.apply(&next, &text, Some(version), Consent { force, edits }, by).await?, warnings))
    }

    /// Returns whether an edit adds an object that runs with the same fields, or removes one that does not exist.
    fn is_done_already(&self, edit: &ObjectEdit) -> bool {
        match &edit.action {
            EditAction::Add(fields) => {
                // Compare the parsed values, since they have several spellings, and defaults.
                let set = ObjectEdit { action: EditAction::Set(fields.clone()), ..edit.clone() };
                let Ok(text) = set.apply(&self.config.saved.content.text) else { return false };
                let next = self.config.parse("the changed configuration", &text);
                next.is_ok_and(|next| self.config.changes_to(&next).is_empty())
            }
            EditAction::Remove => !edit.has_object_in(&self.config.with_resolved()),
            EditAction::Set(_) | EditAction::Forget => false,
        }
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
            self.config.check_not_undone(file)?;
            let unlisted = warnings::unlisted_members(&file.name, &self.config.keep_unlisted(&file.text).unlisted);
            let drains = warnings::kept_drains(&self.config.saved.content.parsed().drains());
            let known = [self.config.warning_if_behind(file), unlisted, drains, self.drained_nodes()];
            let known = known.into_iter().flatten().collect();
            // A pending change may outdate the file, so wait for it. Without one, this reload needs no quorum.
            let running = self.cluster.node.reconciler().running_version();
            let change = match self.cluster.consensus.as_ref().filter(|consensus| consensus.is_proposing()) {
                Some(consensus) => Change::Asked(Box::new(PendingChange::empty(consensus.running_version(running)))),
                None => Change::Unchanged(version),
            };
            return Ok((change, Warnings { known, ..Warnings::default() }));
        };
        // A node file may mix node-local and shared tables. The node-local ones were checked above.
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
        consent: Consent<'_>,
        by: &str,
    ) -> Result<Change, ApplyError> {
        self.cluster.check_membership()?;
        let current = &self.config.configured;
        let version = self.config.saved.version;
        // Pin the version that the members are checked against: a newer one may list a host that has just joined.
        let has_committed_members = self.config.saved.is_committed && !current.members.is_empty();
        let expected = expected.or(has_committed_members.then_some(version));

        members::check_members(current, next)?;
        // If the cluster has another version, consensus rejects the change, and the client may try again.
        let is_expected = |committed| expected.is_none_or(|expected| expected == committed);
        if let Some(state) = self.cluster.state().filter(|state| is_expected(state.config.version)) {
            members::check_removed_members(&state, next, &consent.removed_members())?;
        }
        self.cluster.check_remaining_voters(next)?;
        confirmation::check(current, next, self.config.before_unconfirmed().as_ref())?;
        self.config.check_own_tables(next)?;
        let losses = self.losses(next);
        consent.check(&losses)?;

        let content = Content::of(next, &self.config.shared_text(text));
        let changes = self.config.changes_to(next);
        let consensus = self.cluster.consensus.as_ref().filter(|consensus| consensus.state().is_some());
        let configuration = self.cluster.config_peers(next).map(|peers| (self.check_request(&content), peers));
        let runs_committed = self.config.saved.is_committed && !self.config.is_provisional;
        let has_nothing_to_commit = changes.is_empty() && (runs_committed || consensus.is_none());
        let proposal = if has_nothing_to_commit && is_expected(version) {
            let Some(consensus) = consensus else { return Ok(Change::Unchanged(version)) };
            if !consensus.has_quorum() {
                return Err(ProposeError::NotAccepted(ProposalError::NoQuorum).into());
            }
            consensus.running_version(self.cluster.node.reconciler().running_version())
        } else {
            let mut origin = commands::origin(next, by, summary(&changes));
            if self.config.lost.is_some() && changes.is_empty() {
                origin.summary.clone_from(&self.config.saved.history.present.summary);
            }
            consensus.ok_or(ApplyError::NoCluster)?.propose(&content, origin, expected)
        };
        Ok(Change::Asked(Box::new(PendingChange {
            proposal,
            changes,
            losses,
            configuration,
            disk: None,
            programs: None,
        })))
    }

    /// Returns the request that asks another node to check a new content.
    fn check_request(&self, content: &Content) -> ConfigRequest {
        let state = self.cluster.state().unwrap_or_default();
        let change = ContentChange::between(&state.config.content, content);
        ConfigRequest::Check { base: state.config.version, change }
    }

    /// Returns the configuration that [`Self::apply_file`] would propose, and what an operator should know before.
    pub(crate) async fn review_file(&self, name: &str, text: &str) -> Result<(Config, Warnings), ApplyError> {
        let completed = self.config.keep_unlisted(text);
        let DrainedFile { config: next, drains, .. } =
            self.config.keep_drains(name, &completed.text, ActiveConfig::parse)?;
        let mut warnings = self.warnings(&next).await?;
        warnings.known.extend(warnings::unlisted_members(name, &completed.unlisted));
        warnings.known.extend(warnings::kept_drains(&drains).into_iter().chain(self.drained_nodes()));
        Ok((next, warnings))
    }

    /// Returns a warning if nodes are drained.
    pub(super) fn drained_nodes(&self) -> Option<String> {
        self.cluster.state().and_then(|state| warnings::drained_nodes(&state))
    }

    /// Returns what an operator should know before applying a configuration.
    pub(super) async fn warnings(&self, next: &Config) -> Result<Warnings, ApplyError> {
        let interfaces = netlink::interfaces().await?;
        let addresses: Vec<_> = interfaces.iter().flat_map(|interface| interface.addresses.clone()).collect();
        let mut warnings = redirector_config::warnings(next, &addresses);
        let hops = warnings::new_next_hops(&self.config.running, next, &interfaces);
        warnings.extend(warnings::panics(&self.cluster.node.backends().policy, next));
        warnings.extend(lost_pools(&self.data_plane.desired, next));
        warnings.extend(warnings::removals(&self.config.running, next));
        Ok(Warnings { known: warnings, hops, names: UnprovenNames::of(next, self.config) })
    }

    /// Returns what a configuration would stop.
    pub(crate) fn losses(&self, next: &Config) -> Vec<Loss> {
        let down_services = &self.cluster.node.backends().policy.summary().down_services;
        losses(&self.config.configured, next, &self.cluster.state().unwrap_or_default(), down_services)
    }

    /// Checks a change that another node is about to propose. A node whose log is at another version cannot evaluate
    /// it, and does not object.
    async fn check_for_peer(
        &self,
        base: ConfigVersion,
        change: &ContentChange,
    ) -> Result<Option<NewPrograms>, ApplyError> {
        let state = self.cluster.state().filter(|state| state.config.version == base);
        let Some((content, _)) = state.and_then(|state| change.apply(&state.config.content)) else { return Ok(None) };
        let next = content.for_node(&self.config.running, "the new configuration")?;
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
        files::check(next)?;
        routes::check(&self.data_plane.unrouted_paths(next).await?)?;
        self.data_plane.check(next, self.config.key).await
    }

    /// Responds to another agent's request about this node's configuration.
    pub(crate) async fn serve_config_request(
        &self,
        request: ConfigRequest,
        caller: Caller,
        mut response: ConfigResponse,
    ) {
        let responder = caller.responder(&request);
        let ConfigRequest::Check { base, change } = &request else {
            responder.send(&response);
            return;
        };
        let checked = self.check_for_peer(*base, change).await;
        tokio::spawn(async move {
            let loaded = match checked {
                Ok(Some(programs)) => programs.load().await,
                other => other.map(drop),
            };
            response.report.problem = loaded.err().map(|error| with_causes(&error));
            responder.send(&response);
        });
    }

    /// Proposes the running configuration again, if the Raft log lacks it.
    pub(crate) fn propose_lost_version(&mut self) {
        let has_cluster = self.cluster.followed().is_some();
        let Some(text) = self.config.lost_text_to_propose().filter(|_| has_cluster) else { return };
        let by = &self.config.saved.history.present.by;
        match self.change(&self.config.configured, &text, None, Consent::default(), by) {
            Ok(Change::Asked(pending)) => {
                let (is_committed, pending_proposal) = oneshot::channel();
                self.config.pending_proposal = Some(pending_proposal);
                tokio::spawn(commit_lost_version(*pending, is_committed));
            }
            Ok(Change::Unchanged(_)) => self.config.lost = None,
            Err(error) => {
                tracing::error!("cannot propose the running configuration: {}", with_causes(&error));
                self.config.lost = None;
            }
        }
    }

    /// Proposes changes that are due.
    pub(crate) fn update_consensus(&mut self) {
        self.propose_lost_version();
        if let Some(consensus) = &self.cluster.consensus {
            let version = self.cluster.node.reconciler().running_version();
            consensus.configure(&self.config.running, version, self.config.saved.managed.revision);
        }
    }
}

/// Waits for the outcome of proposing the running configuration again, and reports whether it was committed.
async fn commit_lost_version(pending: PendingChange, is_committed: oneshot::Sender<bool>) {
    let decided = pending.decide().await;
    // The agent may have stopped.
    let _ = is_committed.send(decided.is_ok());
    match decided {
        Ok(Applied { version, .. }) => tracing::info!(%version, "running configuration restored to the Raft log"),
        Err(error) => tracing::error!("cannot commit the running configuration, will retry: {}", with_causes(&error)),
    }
}
