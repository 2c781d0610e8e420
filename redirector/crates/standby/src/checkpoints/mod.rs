//! Checkpoints: application state that the supervisor keeps in memory and replicates, as named values (*sections*).
//!
//! A synchronous commit waits for the standbys. A *timed* one returns at once, and is sent with the next batch.

pub(crate) mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redirector_client::{Change, Event, Mode};
use redirector_policy::lease::Token;
use tokio::sync::Notify;

use crate::stream::operation::{Operation, Section};
use crate::stream::source::Source;
use crate::stream::{Epoch, Writer};

const NAME_MAX: usize = 255;
const SECTION_MAX: usize = 1 << 20;
/// Most bytes of all sections. Each counts with its name and [`OVERHEAD`].
const TOTAL_MAX: usize = 64 << 20;
const OVERHEAD: usize = 64;

/// Interval at which timed commits are sent to the standbys.
pub(crate) const TIMED_INTERVAL: Duration = Duration::from_millis(100);

/// Most changed sections that are tracked for a watcher. Beyond that, the watcher gets a full snapshot.
const UNSEEN_MAX: usize = 1 << 16;

/// Why a request is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error("this supervisor keeps no checkpoints: start it with --checkpoints")]
    Disabled,
    #[error("this instance is not active, so it cannot commit")]
    NotActive,
    #[error("the lease ended before the standby had the commit: it may or may not survive")]
    OutcomeUnknown,
    #[error("a section's name has {0} bytes: write 1 to {NAME_MAX}")]
    Name(usize),
    #[error("section {0:?} has {1} bytes, and the limit is {SECTION_MAX}: split it")]
    SectionSize(String, usize),
    #[error("all sections would have {0} bytes, and the limit is {TOTAL_MAX}: delete some")]
    TotalSize(usize),
    #[error("section {0:?} does not match the checksum that came with it")]
    Checksum(String),
    #[error("section {0:?} is damaged in this host's memory")]
    Damaged(String),
}

type Changes = Vec<(String, Option<Arc<Section>>)>;

/// The checkpoints of this host, and the role that was announced to its application.
pub(crate) struct Checkpoints {
    pub(crate) is_enabled: bool,
    writer: Arc<Writer>,
    state: Mutex<State>,
    /// Notified when a section or the announced role changes.
    changed: Notify,
}

#[derive(Default)]
struct State {
    sections: BTreeMap<String, Arc<Section>>,
    bytes: usize,
    /// Sections with timed commits that are not sent yet.
    unsent: BTreeSet<String>,
    watchers: Vec<Weak<Mutex<Unseen>>>,
    /// The fencing token with which the application should be active, and the one that it has confirmed.
    announced: Option<Token>,
    confirmed: Option<Token>,
}

/// The names of the sections that a watcher must get. `None`: all of them.
type Unseen = Option<BTreeSet<String>>;

/// What one client of `/watch` has received so far.
pub(crate) struct Watcher {
    unseen: Arc<Mutex<Unseen>>,
    token: Option<Token>,
}

fn size(name: &str, section: Option<&Arc<Section>>) -> usize {
    section.map_or(0, |section| name.len() + section.data.len() + OVERHEAD)
}

impl State {
    fn apply(&mut self, changes: &Changes) {
        for (name, section) in changes {
            let old = match section {
                Some(section) => self.sections.insert(name.clone(), section.clone()),
                None => self.sections.remove(name),
            };
            self.bytes = self.bytes + size(name, section.as_ref()) - size(name, old.as_ref());
        }
        debug_assert_eq!(self.bytes == 0, self.sections.is_empty(), "the byte count follows the sections");
        self.watchers.retain(|watcher| watcher.strong_count() > 0);
        for watcher in self.watchers.iter().filter_map(Weak::upgrade) {
            let mut unseen = watcher.lock();
            // A watcher that stops reading must not make this set grow without limit.
            unseen.take_if(|names| names.len() + changes.len() > UNSEEN_MAX);
            if let Some(names) = &mut *unseen {
                names.extend(changes.iter().map(|(name, _)| name.clone()));
            }
        }
    }

    /// Returns the current content of these sections; `None` for a deleted one.
    fn current(&self, names: impl IntoIterator<Item = String>) -> Changes {
        names
            .into_iter()
            .map(|name| {
                let section = self.sections.get(&name).cloned();
                (name, section)
            })
            .collect()
    }

    fn send_unsent(&mut self, source: &Source) -> u64 {
        let unsent = std::mem::take(&mut self.unsent);
        source.send(&Operation::Commit(self.current(unsent)))
    }
}

impl Checkpoints {
    pub(crate) fn new(is_enabled: bool, writer: Arc<Writer>) -> Self {
        Self { is_enabled, writer, state: Mutex::default(), changed: Notify::new() }
    }

    /// Applies changes atomically. If a section appears twice, the later change wins.
    pub(crate) async fn commit(&self, changes: Vec<Change>, mode: Mode) -> Result<(), CheckpointError> {
        if !self.is_enabled {
            return Err(CheckpointError::Disabled);
        }
        let changes = changes.into_iter().map(validate).collect::<Result<BTreeMap<_, _>, _>>()?;
        let source = self.writer.source().map_err(|_| CheckpointError::NotActive)?;
        source.wait_for_capacity().await.map_err(|_| CheckpointError::NotActive)?;
        let sequence = {
            let mut state = self.state.lock();
            // The lease may have ended during the wait for the lock, and the sections may be a standby's copy by now.
            source.check_lease().map_err(|_| CheckpointError::NotActive)?;
            let added: usize = changes.iter().map(|(name, section)| size(name, section.as_ref())).sum();
            let removed: usize = changes.keys().map(|name| size(name, state.sections.get(name))).sum();
            if state.bytes + added - removed > TOTAL_MAX {
                return Err(CheckpointError::TotalSize(state.bytes + added - removed));
            }
            state.unsent.extend(changes.keys().cloned());
            state.apply(&changes.into_iter().collect());
            (mode == Mode::Sync).then(|| state.send_unsent(&source))
        };
        self.changed.notify_waiters();
        match sequence {
            Some(sequence) => source.replicated(sequence).await.map_err(|_| CheckpointError::OutcomeUnknown),
            None => Ok(()),
        }
    }

    /// Sends the timed commits, if there are any.
    pub(crate) fn send_timed(&self) {
        let mut state = self.state.lock();
        if let Some(source) = self.writer.source().ok().filter(|_| !state.unsent.is_empty()) {
            state.send_unsent(&source);
        }
    }

    /// Sends the timed commits. Returns a sequence number that covers all changes so far.
    pub(crate) fn flush(&self, source: &Source) -> u64 {
        self.state.lock().send_unsent(source)
    }

    pub(crate) fn get(&self, name: &str) -> Result<Option<Arc<Section>>, CheckpointError> {
        match self.state.lock().sections.get(name).cloned() {
            Some(section) if !section.is_intact() => Err(CheckpointError::Damaged(name.to_owned())),
            section => Ok(section),
        }
    }

    /// Calls `work` with all sections. No commit happens until it returns.
    pub(crate) fn with_all<T>(&self, work: impl FnOnce(Vec<(String, Arc<Section>)>) -> T) -> T {
        let state = self.state.lock();
        work(state.sections.iter().map(|(name, section)| (name.clone(), section.clone())).collect())
    }

    pub(crate) fn sections(&self) -> Vec<(String, Arc<Section>)> {
        self.with_all(|sections| sections)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().bytes as u64
    }

    /// Returns the name of a section that does not match its checksum.
    pub(crate) fn find_damage(&self) -> Option<String> {
        self.sections().into_iter().find(|(_, section)| !section.is_intact()).map(|(name, _)| name)
    }

    /// On a standby: applies commits that the active instance has replicated.
    pub(crate) fn follow(&self, epoch: Epoch, changes: &Changes) -> io::Result<()> {
        self.follow_with(epoch, changes, |_| ())
    }

    /// Replaces all sections by those of the active instance.
    pub(crate) fn replace(&self, epoch: Epoch, sections: Vec<(String, Arc<Section>)>) -> io::Result<()> {
        let changes = sections.into_iter().map(|(name, section)| (name, Some(section))).collect();
        self.follow_with(epoch, &changes, |state| {
            (state.sections, state.bytes, state.unsent) = Default::default();
            state.watchers.iter().filter_map(Weak::upgrade).for_each(|watcher| *watcher.lock() = None);
        })
    }

    fn follow_with(&self, epoch: Epoch, changes: &Changes, prepare: impl FnOnce(&mut State)) -> io::Result<()> {
        if let Some((name, _)) = changes.iter().find(|(_, section)| section.as_ref().is_some_and(|it| !it.is_intact()))
        {
            return Err(io::Error::other(format!("section {name:?} of the active instance is damaged")));
        }
        let mut state = self.state.lock();
        // A late change from the previous holder must not overwrite sections after a promotion or a new connection.
        if self.writer.epoch() != epoch {
            return Err(io::Error::other("this instance has another role now"));
        }
        prepare(&mut state);
        state.apply(changes);
        self.changed.notify_waiters();
        Ok(())
    }

    /// Tells the watchers to promote the application with a fencing token, or to demote it.
    pub(crate) fn announce(&self, token: Option<Token>) {
        let mut state = self.state.lock();
        // A confirmation counts only after its announcement.
        state.confirmed = state.announced;
        state.announced = token;
        self.changed.notify_waiters();
    }

    pub(crate) fn confirm(&self, token: Option<Token>) {
        self.state.lock().confirmed = token;
    }

    /// Returns whether the application has confirmed the last announcement.
    pub(crate) fn is_confirmed(&self) -> bool {
        let state = self.state.lock();
        state.confirmed == state.announced
    }

    pub(crate) fn watch(&self) -> Watcher {
        let unseen = Arc::default();
        let mut state = self.state.lock();
        state.watchers.retain(|watcher| watcher.strong_count() > 0);
        state.watchers.push(Arc::downgrade(&unseen));
        Watcher { unseen, token: None }
    }

    /// Waits for a watcher's next event.
    pub(crate) async fn next_event(&self, watcher: &mut Watcher) -> Event {
        loop {
            let changed = self.changed.notified();
            if let Some(event) = self.event(watcher) {
                return event;
            }
            changed.await;
        }
    }

    fn event(&self, watcher: &mut Watcher) -> Option<Event> {
        let state = self.state.lock();
        // A demotion overtakes pending changes, since the application is killed if it stops too late. A promotion comes
        // after them, so that the application does not serve from stale sections.
        if watcher.token.take_if(|token| Some(*token) != state.announced).is_some() {
            return Some(Event::Demote);
        }
        let unseen = watcher.unseen.lock().replace(BTreeSet::new());
        let is_all = unseen.is_none();
        let changes = state.current(unseen.unwrap_or_else(|| state.sections.keys().cloned().collect()));
        let token = state.announced;
        drop(state);
        let changes: Vec<Change> =
            changes.into_iter().map(|(name, section)| to_change(name, section.as_deref())).collect();
        if is_all {
            Some(Event::State { sections: changes })
        } else if !changes.is_empty() {
            Some(Event::Changes { changes })
        } else if watcher.token != token {
            watcher.token = token;
            token.map(|Token(token)| Event::Promote { token })
        } else {
            None
        }
    }
}

/// Checks the name, size and checksum of a client's change.
fn validate(change: Change) -> Result<(String, Option<Arc<Section>>), CheckpointError> {
    let Change { name, data, crc32c: expected } = change;
    if !(1..=NAME_MAX).contains(&name.len()) {
        return Err(CheckpointError::Name(name.len()));
    }
    let Some(data) = data else { return Ok((name, None)) };
    if data.len() > SECTION_MAX {
        return Err(CheckpointError::SectionSize(name, data.len()));
    }
    let checksum = crc32c::crc32c(&data);
    if expected.is_some_and(|expected| expected != checksum) {
        return Err(CheckpointError::Checksum(name));
    }
    Ok((name, Some(Arc::new(Section { data, checksum }))))
}

/// Converts a section for a client. The checksum lets the client verify it.
fn to_change(name: String, section: Option<&Section>) -> Change {
    Change { name, data: section.map(|it| it.data.clone()), crc32c: section.map(|it| it.checksum) }
}
