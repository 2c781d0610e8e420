//! Runs the probes: one task per target, all on one separate thread.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustix::process::{Resource, getrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use super::files::ProbeFileError;
use super::neighbour::NeighbourProber;
use super::runner::{ProbeRunner, random};
use super::via_vip::VipProber;
use super::{ProbeResults, ProbeStateMachine, Rules, StartError, Target};

/// Minimum limit for concurrent probes. With more targets the limit grows, so that all can run at once, up to half of
/// the process's limit for open files.
const MIN_CONCURRENT: usize = 256;

fn max_concurrent(targets: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = usize::try_from(files / 2).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
    targets.min(most).max(MIN_CONCURRENT)
}

/// All probes of this node.
pub struct Prober {
    /// The pinned maps.
    directory: PathBuf,
    runtime: Option<Runtime>,
    vips: Option<VipProber>,
    neighbours: Arc<NeighbourProber>,
    permits: Arc<Semaphore>,
    /// The limit for concurrent probes.
    permit_count: usize,
    targets: HashMap<Target, (Arc<ProbeResults>, AbortHandle)>,
}

impl Prober {
    /// Creates a prober without targets. Its thread starts with the first target. `directory` has the pinned maps.
    pub fn new(directory: &Path) -> Self {
        let permits = Arc::new(Semaphore::new(MIN_CONCURRENT));
        let directory = directory.to_owned();
        Self {
            directory,
            runtime: None,
            vips: None,
            neighbours: Arc::default(),
            permits,
            permit_count: MIN_CONCURRENT,
            targets: HashMap::new(),
        }
    }

    /// Replaces the targets, which are given by path id. Paths with the same target share a probe.
    pub fn configure(
        &mut self,
        targets: BTreeMap<u16, Target>,
    ) -> Result<BTreeMap<u16, Arc<ProbeResults>>, StartError> {
        let wanted: HashSet<&Target> = targets.values().collect();
        for (_, (_, task)) in self.targets.extract_if(|target, _| !wanted.contains(target)) {
            task.abort();
        }
        self.neighbours.configure(targets.values());
        let mut probed = BTreeMap::new();
        for (path, target) in targets {
            let results = match self.targets.get(&target) {
                Some((results, _)) => results.clone(),
                None => {
                    // Each task is recorded at once, so that a later call finds it if the next one cannot start.
                    let (results, task) = self.start(&target)?;
                    self.targets.insert(target, (results.clone(), task));
                    results
                }
            };
            probed.insert(path, results);
        }
        // The limit never shrinks, since running probes hold their permits.
        let permit_count = max_concurrent(self.targets.len()).max(self.permit_count);
        self.permits.add_permits(permit_count - self.permit_count);
        self.permit_count = permit_count;
        Ok(probed)
    }

    /// Returns an error for each probe whose files this host cannot read.
    pub fn file_errors(&self) -> impl Iterator<Item = ProbeFileError> {
        self.targets.values().filter_map(|(results, _)| results.file_error.lock().clone())
    }

    /// Returns the number of running tasks.
    #[cfg(test)]
    pub(super) fn tasks(&self) -> usize {
        self.runtime.as_ref().map_or(0, |runtime| runtime.metrics().num_alive_tasks())
    }

    fn start(&mut self, target: &Target) -> Result<(Arc<ProbeResults>, AbortHandle), StartError> {
        let runtime = match &self.runtime {
            Some(runtime) => runtime,
            None => {
                let new = Builder::new_multi_thread().worker_threads(1).thread_name("probes").enable_all().build();
                self.runtime.insert(new.map_err(StartError::Runtime)?)
            }
        };
        let vips = match (&target.vips, &mut self.vips) {
            (None, _) => Ok(None),
            (Some(path), Some(vips)) => vips.connector(path).map(Some),
            (Some(path), none) => {
                VipProber::start(&self.directory, runtime).and_then(|vips| none.insert(vips).connector(path)).map(Some)
            }
        };
        let vips = match vips {
            // The operator has not configured the default DNS probe, so its failure must not block the configuration.
            Err(error) if target.probe.is_default_dns() => {
                tracing::warn!(address = %target.address, %error, "DNS probe goes to the backend's own address");
                None
            }
            vips => vips?,
        };
        let kind = target.probe.kind();
        let rules = Rules::of(target);
        let results = Arc::new(ProbeResults::new(kind, ProbeStateMachine::new(rules, Time::now(), random())));
        let runner = ProbeRunner {
            target: target.clone(),
            results: results.clone(),
            vips,
            neighbours: self.neighbours.clone(),
            permits: self.permits.clone(),
        };
        let task = runtime.spawn(runner.run());
        Ok((results, task.abort_handle()))
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Do not wait for running probes.
            runtime.shutdown_background();
        }
    }
}
