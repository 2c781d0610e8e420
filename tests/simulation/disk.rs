//! What survives a restart of a host: the Raft log, the saved configuration, and the last incarnation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use fixtures::random::Random;
use redirector_cluster::raft::log::disk::{Batch, Disk, Key, Memory};
use redirector_config::{Config, ConfigVersion, Diagnostics};
use redirector_node::heartbeats::incarnation::{Incarnation, IncarnationHistory};
use redirector_policy::state::{ClusterState, Content, History};

/// The saved configuration.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its version in the cluster.
    pub version: ConfigVersion,
    pub content: Content,
    /// The versions before it.
    pub history: History,
    /// Whether the content is that of the version before, since the node has reverted this one by itself.
    pub is_reverted: bool,
}

impl Committed {
    /// Returns the record of the committed configuration.
    pub fn of(state: &ClusterState) -> Self {
        let content = state.config.content.clone();
        Self { version: state.config.version, content, history: state.history.clone(), is_reverted: false }
    }

    /// Returns the configuration, with the tables that belong to one node from `own`.
    pub fn config(&self, own: &Config) -> Result<Config, Diagnostics> {
        let config = self.content.for_node(own, "committed")?;
        Ok(Config { confirm_within: self.history.present.confirm_within, ..config })
    }
}

/// The disk of a host. Clones share their content.
#[derive(Clone, Default)]
pub struct SimulatedDisk {
    log: Rc<RefCell<Memory>>,
    /// What is left after a power cut, if the disk acknowledges writes too early.
    durable: Rc<RefCell<BTreeMap<Key, Vec<u8>>>>,
    rest: Rc<RefCell<Rest>>,
}

#[derive(Default)]
struct Rest {
    committed: Option<Committed>,
    incarnations: IncarnationHistory,
    acknowledges_early: bool,
    writes: u64,
}

impl Disk for SimulatedDisk {
    fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>> {
        self.log.borrow_mut().read()
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        self.log.borrow_mut().write(batch)?;
        let mut rest = self.rest.borrow_mut();
        rest.writes += 1;
        // Such a disk makes one in sixteen writes durable.
        if rest.acknowledges_early && rest.writes.is_multiple_of(16) {
            self.durable.borrow_mut().clone_from(&self.log.borrow().records);
        }
        Ok(())
    }

    fn set_aside(&mut self) -> io::Result<()> {
        self.log.borrow_mut().set_aside()
    }
}

impl SimulatedDisk {
    /// Makes the disk acknowledge writes before they are durable.
    pub fn acknowledge_early(&self) {
        self.rest.borrow_mut().acknowledges_early = true;
    }

    /// Loses the writes that were acknowledged too early.
    pub fn cut_power(&self) {
        if self.rest.borrow().acknowledges_early {
            self.log.borrow_mut().records.clone_from(&self.durable.borrow());
        }
    }

    pub fn lose(&self) {
        self.log.borrow_mut().records.clear();
        let mut rest = self.rest.borrow_mut();
        rest.committed = None;
        rest.incarnations = IncarnationHistory::default();
    }

    /// Flips a random bit of a random record.
    pub fn damage_record(&self, random: &mut Random) {
        let records = &mut self.log.borrow_mut().records;
        let count = records.len().max(1);
        if let Some(record) = records.values_mut().nth(random.below(count)) {
            let at = random.below(record.len());
            record[at] ^= 1 << random.below(8);
        }
    }

    /// Makes writes fail, or succeed again.
    pub fn set_full(&self, full: bool) {
        self.log.borrow_mut().is_full = full;
    }

    /// Returns whether writes fail.
    pub fn is_full(&self) -> bool {
        self.log.borrow().is_full
    }

    /// Returns the bytes of a record.
    pub fn record(&self, key: Key) -> Option<Vec<u8>> {
        self.log.borrow().records.get(&key).cloned()
    }

    /// Returns the saved configuration.
    pub fn committed(&self) -> Option<Committed> {
        self.rest.borrow().committed.clone()
    }

    /// Saves a configuration. Returns whether the disk had space.
    pub fn commit(&self, committed: Committed) -> bool {
        let fits = !self.is_full();
        if fits {
            self.rest.borrow_mut().committed = Some(committed);
        }
        fits
    }

    /// Returns an incarnation greater than all earlier ones. On an erased disk, only the clock ensures that.
    pub fn next_incarnation(&self, seconds: u64) -> Incarnation {
        self.rest.borrow_mut().incarnations.advance(seconds as u32)
    }
}
