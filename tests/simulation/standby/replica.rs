//! The model of a host's copy: commits in memory, or on a disk that may be restored, emptied or damaged.

use std::collections::BTreeSet;

use redirector_policy::lease::{Condition, FileState, History, Origin, Position, Token};

/// What an image of the disk contains.
#[derive(Clone, Default)]
pub(super) struct Image {
    pub(super) history: History,
    /// The commits in its manifest.
    pub(super) commits: BTreeSet<u64>,
    /// Those of them whose data is gone.
    damaged: BTreeSet<u64>,
}

impl Image {
    /// Returns whether the data of a commit can be read.
    pub(super) fn has(&self, commit: u64) -> bool {
        self.commits.contains(&commit) && !self.damaged.contains(&commit)
    }
}

#[derive(Default)]
pub(super) struct Replica {
    pub(super) is_on_disk: bool,
    pub(super) present: Image,
    /// Earlier images of the disk.
    images: Vec<Image>,
    /// Whether a read or the scrub has met the damage.
    pub(super) knows_damage: bool,
    /// Whether it was restored, emptied or damaged since it last was promoted or resynchronised.
    pub(super) is_harmed: bool,
}

impl Replica {
    pub(super) fn new(is_on_disk: bool) -> Self {
        Self { is_on_disk, ..Self::default() }
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.present.damaged.is_empty()
    }

    /// Returns what its supervisor reports.
    pub(super) fn state(&self) -> Option<FileState> {
        let Image { history, commits, .. } = &self.present;
        let condition = match (history.is_inconsistent, self.is_damaged() && self.knows_damage) {
            (true, _) => Condition::Inconsistent,
            (false, true) => Condition::Damaged,
            (false, false) => Condition::Consistent,
        };
        let position = history.position;
        let is_empty = commits.is_empty();
        self.is_on_disk.then_some(FileState { position, condition, is_empty, has_checkpoints: false })
    }

    pub(super) fn save_image(&mut self) {
        self.images.push(self.present.clone());
    }

    /// Restores one of its images, by a random number.
    pub(super) fn restore(&mut self, random: u64) {
        if !self.images.is_empty() {
            self.present = self.images[random as usize % self.images.len()].clone();
            self.is_harmed = true;
        }
    }

    pub(super) fn empty(&mut self) {
        self.present = Image::default();
        self.is_harmed = true;
    }

    /// Destroys the data of every `step`th commit.
    pub(super) fn damage(&mut self, step: usize) {
        self.present.damaged.extend(self.present.commits.iter().step_by(step));
        self.knows_damage = false;
        self.is_harmed = true;
    }

    pub(super) fn begin_generation(&mut self, token: Token, origin: Origin, random: u64) {
        if origin == Origin::Forced {
            self.accept_damage();
        }
        self.present.history.begin(token, origin, random);
        self.is_harmed = self.is_damaged();
    }

    fn accept_damage(&mut self) {
        let damaged = std::mem::take(&mut self.present.damaged);
        self.present.commits.retain(|commit| !damaged.contains(commit));
    }

    pub(super) fn commit(&mut self, commit: u64, position: Position) {
        self.present.commits.insert(commit);
        self.present.history.position = Some(position);
    }

    /// Begins a resync from an image of the active instance. Returns the commits that it destroys: those that it removes
    /// and does not set aside.
    pub(super) fn begin_resync(&mut self, source: &Image) -> BTreeSet<u64> {
        self.accept_damage();
        let Image { history, commits, .. } = &mut self.present;
        let is_set_aside = self.is_on_disk && !source.history.contains(history);
        let removed: BTreeSet<u64> = commits.extract_if(.., |commit| !source.commits.contains(commit)).collect();
        *history = source.history.clone();
        history.is_inconsistent = true;
        if is_set_aside { BTreeSet::new() } else { removed }
    }

    /// Copies what it lacks. Returns false if the source cannot read all of that.
    pub(super) fn end_resync(&mut self, source: &Image) -> bool {
        self.present.commits.extend(source.commits.difference(&source.damaged));
        self.present.history.is_inconsistent = !source.commits.is_subset(&self.present.commits);
        self.is_harmed = self.is_damaged() || self.present.history.is_inconsistent;
        !self.present.history.is_inconsistent
    }
}
