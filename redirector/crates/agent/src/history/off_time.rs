//! Measures how long a node had no data plane, for the outage log.
//!
//! A host that loses power cannot record that. So the agent writes a last-seen time every second, and a start that must
//! load a new data plane counts the downtime from then. An adopted data plane kept forwarding, so it has no downtime.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use redirector_base::file::SECRET;
use redirector_base::worker;
use redirector_config::Config;
use redirector_policy::event::Moment;
use redirector_status::history::OffTime;

use super::store;
use crate::event_log::EventLog;
use crate::moment;

const FILE: &str = "availability.seen";

/// Size of the file. It is overwritten in place within one sector, which also works on a full disk.
const FILE_BYTES: usize = 128;

/// Interval of writes. Downtime starts at most this much too early.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// One of this many writes is synced, to spare the disk. A power loss may lose the others.
const WRITES_PER_SYNC: usize = 5;

fn write(data: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(SECRET).open(data.join(FILE))?;
    file.write_all(format!("{:FILE_BYTES$}", serde_json::to_string(&moment::now())?).as_bytes())?;
    Ok(file)
}

/// Writes and syncs the last-seen time. If that fails, the previous time stays.
pub fn note_data_plane(data: &Path) {
    if let Err(error) = write(data).and_then(|file| file.sync_data()) {
        tracing::debug!(data = %data.display(), %error, "cannot save the data plane's last-seen time");
    }
}

/// Adds the time since the last-seen time to the outage log on disk. The node has just loaded a new data plane.
pub(crate) fn record_off_time(config: &Config, event_log: &EventLog) {
    let data = &config.node.data_dir;
    let seen = fs::read(data.join(FILE)).ok().and_then(|bytes| serde_json::from_slice::<Moment>(&bytes).ok());
    let Some(start) = seen else { return };
    let now = moment::now();
    let node = config.node.id;
    let peers = config.members.iter().map(|member| member.id).filter(|id| *id != node).collect();
    let length_ms = now.at_ms.saturating_sub(start.corrected(now).at_ms);

    // The recorder reports an unknown format.
    let Ok(mut outage_log) = store::read(data, event_log) else { return };
    outage_log.off_times.push(OffTime { start, length_ms, node, peers });
    if let Err(error) = store::write(data, &outage_log) {
        tracing::warn!(data = %data.display(), %error, "cannot record this node's downtime in the outage log");
    }
    note_data_plane(data);
}

/// Updates the last-seen time until it is dropped. It has its own thread, since the disk may hang.
pub(super) struct LastSeenWriter {
    _running: Sender<()>,
}

impl LastSeenWriter {
    pub(super) fn start(data: PathBuf) -> io::Result<Self> {
        let (running, ended) = bounded(0);
        worker::spawn("last-seen", move || {
            for count in (0..WRITES_PER_SYNC).cycle() {
                if count == 0 {
                    note_data_plane(&data);
                } else {
                    // A lasting failure shows at the next sync.
                    let _ = write(&data);
                }
                if ended.recv_timeout(WRITE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { _running: running })
    }
}
