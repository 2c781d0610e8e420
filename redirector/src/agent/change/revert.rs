//! Returns from versions that nobody has confirmed in time. `confirmation.rs` decides when.

use std::time::Instant;

use redirector_base::event_log::Kind;

use super::confirm::Step;
use super::history;
use super::outcome::{ApplyError, Change, PendingChange};
use super::store::SavedConfig;
use crate::agent::Agent;
use crate::cluster::raft::node::Role;

impl Agent {
    /// Returns to the version before one that nobody has confirmed in time.
    pub(crate) async fn check_confirmation(&mut self) {
        let Some(status) = self.cluster.consensus.as_ref().map(|consensus| consensus.overview().status) else { return };
        let leads = status.role == Role::Leader;
        if leads && status.has_quorum {
            self.propose_returned();
        }
        let within = self.config.in_force.confirm_within;
        let step = self.config.confirmation.step(within, Instant::now(), status.has_quorum, leads);
        if step == Step::Wait {
            return;
        }
        let version = self.config.saved.version;
        let (number, before) = match history::before(&self.config.in_force.node.data_dir, version) {
            Ok(before) => before,
            Err(error) => return tracing::error!(version, %error, "cannot return from the unconfirmed version"),
        };
        tracing::warn!(version, "nobody has confirmed the version in time: returning to the one before");
        if step == Step::Propose {
            let next = self.config.parse("the version before", &before).map_err(ApplyError::from);
            match next.and_then(|next| self.change(&next, &before, Some(version), history::NOT_CONFIRMED)) {
                Ok(change) => drop(tokio::spawn(change.log("the unconfirmed version is undone"))),
                Err(error) => tracing::error!("cannot propose it: {:#}", anyhow::Error::new(error)),
            }
        } else if let Err(error) = self.return_alone(number, before).await {
            tracing::error!("cannot put it in force: {:#}", anyhow::Error::new(error));
        }
    }

    /// Puts an earlier text in force on this node alone, until the cluster commits another version.
    async fn return_alone(&mut self, version: u64, text: String) -> Result<(), ApplyError> {
        let next = self.config.merge("the version before", &text)?;
        let mut desired = self.data_plane.compile(&next, self.config.key).await?;
        desired.slots.clone_from(&self.data_plane.desired.slots);
        let saved = SavedConfig { text, returned_to: Some(version), ..self.config.saved.clone() };
        self.put_in_force(next, desired, saved).await?;
        let message = "cut off by an unconfirmed version: this node uses the one before it";
        self.events.event_log.note(Kind::Change, None, message);
        Ok(())
    }

    /// Proposes the text in force if this node has returned to it alone. The other nodes have done so too, or will, but a
    /// new node would get what is committed.
    fn propose_returned(&mut self) {
        let (saved, Some(state)) = (&self.config.saved, self.cluster.state()) else { return };
        let has_returned =
            saved.returned_to.is_some() && state.config.version == saved.version && state.config.text != saved.text;
        if !has_returned || !saved.is_committed || !self.config.confirmation.may_propose_returned(Instant::now()) {
            return;
        }
        let (saved, Ok(consensus)) = (&self.config.saved, self.cluster.consensus()) else { return };
        let proposal =
            consensus.propose(&self.config.in_force, history::NOT_CONFIRMED, &saved.text, Some(saved.version));
        let change = PendingChange::of(proposal, "- the unconfirmed version".to_owned());
        tokio::spawn(Change::Asked(Box::new(change)).log("the unconfirmed version is undone"));
    }
}
