//! Detects unapplied edits in the operator's file of cluster-wide settings. The agent never writes that file.
//!
//! The file differs from the running configuration if it was edited, or if a change was made elsewhere. A three-way
//! comparison with the *base*, a copy of the file as it was last applied, distinguishes the two:
//!
//! | base to file | base to running | `reload` |
//! |---|---|---|
//! | no edit, or only edits that run already | any | changes nothing |
//! | edits | nothing that the file would undo | applies the file |
//! | edits | changes that the file would undo | fails |

use std::sync::Arc;
use std::time::Duration;

use redirector_config::{Config, ConfigFiles, NamedText, diff, text};
use redirector_policy::change::file::{Comparison, compare, is_refused, without_old_members};
use redirector_policy::summary::summary;
use redirector_status::problem::{ClusterProblem, ProblemKind};

use super::active::ActiveConfig;
use super::operator_files::Note;
use crate::error::ApplyError;

/// The edits of a file that are not applied. They undo nothing.
pub(crate) struct Edits {
    /// The text to apply.
    pub(crate) text: String,
    changes: Vec<String>,
    /// Whether `reload` may refuse them, for example since they remove a service.
    may_be_refused: bool,
}

impl ActiveConfig {
    /// Writes the committed members to [`MEMBERS_FILE`](super::MEMBERS_FILE), if they have changed.
    pub(crate) fn note_members(&mut self) {
        if !self.running.accepts_joins() || !self.saved.is_committed {
            return;
        }
        let members = text::members(&self.saved.content.text).join("\n") + "\n";
        if members != self.files.members {
            self.files.members.clone_from(&members);
            // Cannot fail: the thread runs as long as this sender exists.
            let _ = self.files.writer.send(Note::Members(members));
        }
    }

    /// Returns the edits of the file that are not applied. If there are none, the file becomes the base.
    pub(crate) fn find_edits(&mut self, files: &ConfigFiles) -> Result<Option<Edits>, ApplyError> {
        let file = files.shared();
        if self.is_provisional {
            return Err(ApplyError::Provisional { file: file.name.clone(), version: self.saved.version });
        }
        if self.files.base.as_deref() == Some(&file.text) {
            return Ok(None);
        }

        files.check_not_empty()?;
        let is_running = text::without_version(&file.text) == &*self.saved.content.text;
        let edits = if is_running { None } else { self.compare_with_base(file)? };
        if edits.is_none() {
            self.files.set_base(&file.text);
        }
        Ok(edits)
    }

    fn compare_with_base(&self, file: &NamedText) -> Result<Option<Edits>, ApplyError> {
        let (text, base) = without_old_members(&file.text, self.base_of(&file.text), &self.saved.content.text);
        // The base may name an interface that this node has no more.
        let base = base.and_then(|base| self.merge(&file.name, &self.keep_unlisted(&base).text).ok());
        let next = self.merge(&file.name, &self.keep_unlisted(&text).text)?;
        let running = Config { confirm_within: Duration::ZERO, ..self.configured.clone() };
        match compare(base.as_ref(), &next, &running) {
            Comparison::Applied => Ok(None),
            Comparison::Edited(changes) => {
                let may_be_refused = is_refused(&self.configured, &next);
                Ok(Some(Edits { text, changes, may_be_refused }))
            }
            Comparison::Undoes(undone) => Err(ApplyError::Undoes { file: file.name.clone(), undone }),
        }
    }

    /// Returns the text that the operator started to edit. A fresh copy from `get config` names its version.
    fn base_of(&self, file: &str) -> Option<Arc<str>> {
        let known = self.files.base.as_deref().and_then(text::version_of);
        let copied = text::version_of(file).filter(|version| Some(*version) > known);
        match copied.and_then(|version| self.saved.content_of(version)) {
            Some(content) => Some(content.text),
            None => self.files.base.clone(),
        }
    }

    /// Checks that a file without new edits is not the version that was just undone.
    ///
    /// # Errors
    /// The file is that version. A successful `reload` would wrongly suggest that it runs again.
    pub(crate) fn check_not_undone(&self, file: &NamedText) -> Result<(), ApplyError> {
        let Some((undone, next)) = self.undone_version().zip(self.with_running_members(file)) else { return Ok(()) };
        let changes = self.changes_to(&next);
        if changes.is_empty() || !diff(&undone, &next).is_empty() {
            return Ok(());
        }
        Err(ApplyError::Undoes { file: file.name.clone(), undone: changes })
    }

    /// Returns the previous version, if a rollback or a missing confirmation has restored the one before it.
    fn undone_version(&self) -> Option<Config> {
        let previous = self.saved.before()?;
        let is_undone = previous.before()?.content.text == self.saved.content.text;
        let config = previous.content.objects.with_own(&self.running);
        is_undone.then_some(Config { confirm_within: self.running.confirm_within, ..config })
    }

    /// Parses a file whose members may be out of date.
    fn with_running_members(&self, file: &NamedText) -> Option<Config> {
        let (text, _) = without_old_members(&file.text, Some(file.text.as_str().into()), &self.saved.content.text);
        Some(Config { confirm_within: self.running.confirm_within, ..self.merge(&file.name, &text).ok()? })
    }

    /// Returns a warning if a file without edits differs from the running configuration.
    pub(crate) fn warning_if_behind(&self, file: &NamedText) -> Option<String> {
        let name = &file.name;
        let changes = self.changes_to(&self.with_running_members(file)?);
        (!changes.is_empty()).then(|| {
            format!(
                "{name} has no new edit, and lacks changes that were made elsewhere: `redirector get config > {name}` \
                 updates it. `redirector apply {name}` would undo them: {}",
                summary(&changes)
            )
        })
    }

    /// Reads the files, and records whether they have unapplied edits. Call it for each new version, so that the base
    /// stays current: otherwise a file that was applied elsewhere would look edited after the next change.
    pub(crate) fn check_files(&mut self) {
        let files = match ConfigFiles::read(&self.files.node_file) {
            Ok(files) => files,
            Err(error) => {
                self.files.checked = None;
                self.files.problem = Some(self.problem_of(&error.into()));
                return;
            }
        };
        let version = self.saved.running_version();
        // A new version can resolve a problem of unchanged files, but cannot cause one.
        let has_no_problem = self.files.problem.is_none();
        let is_up_to_date = self.files.checked.as_ref().is_some_and(|(checked_files, checked_version)| {
            *checked_files == files && (has_no_problem || *checked_version == version)
        });
        if !is_up_to_date {
            self.files.problem = self.find_problem(&files);
            self.files.checked = Some((files, version));
        }
    }

    fn find_problem(&mut self, files: &ConfigFiles) -> Option<ClusterProblem> {
        // An operator who changes everything by commands needs no file.
        let is_missing = files.lacks_cluster_file();
        let edits = if is_missing { Ok(None) } else { self.find_edits(files) };
        match self.check_own_files().and(edits) {
            Ok(None) => None,
            Ok(Some(Edits { changes, may_be_refused, .. })) => {
                let file = &files.shared().name;
                let cause = format!("{file} has edits that are not applied: {}", summary(&changes));
                let next = if may_be_refused { dry_run(file) } else { "redirector reload".to_owned() };
                Some(self.problem(cause, &next))
            }
            Err(error) => Some(self.problem_of(&error)),
        }
    }

    fn problem_of(&self, error: &ApplyError) -> ClusterProblem {
        let node_file = self.files.node_file.display();
        match error {
            ApplyError::Own(table) => self.problem(
                format!("`[{table}]` in {node_file} has edits that need a restart of the agent"),
                "systemctl restart redirector",
            ),
            ApplyError::Undoes { file, undone } => self.problem(
                format!("{file} has edits that are not applied, and would undo other changes: {}", summary(undone)),
                &dry_run(file),
            ),
            ApplyError::Provisional { file, version } => self.problem(
                format!("it runs {file}, since the committed version {version} does not fit its node file"),
                &format!("redirector apply {file}"),
            ),
            // The whole error would quote the file, which may have keys.
            ApplyError::Mistakes(mistakes) => {
                // A mistake without a line number is a file that is missing, empty or unreadable.
                let has_line = mistakes.list().iter().any(|mistake| mistake.line > 0);
                let command = if has_line { "redirector check" } else { "ls -l" };
                let cause = format!("{}, so it is not applied", mistakes.place());
                self.problem(cause, &format!("{command} {}", mistakes.file()))
            }
            other => self.problem(other.to_string(), &format!("redirector check {node_file}")),
        }
    }

    fn problem(&self, cause: String, command: &str) -> ClusterProblem {
        ClusterProblem::on_node(ProblemKind::FileNotApplied, &self.running.node.name, cause, command)
    }
}

/// Returns the command that shows what a file would change.
fn dry_run(file: &str) -> String {
    format!("redirector apply {file} --dry-run")
}
