//! The directory `upgrade` in the data directory: copies of binaries, and the record of a trial. All functions block.
//!
//! A package manager has usually overwritten the running binary, and may overwrite the new one. So both are copied.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redirector_base::file::{self, OpenError};
use redirector_dataplane::bpf::pin_lock;
use redirector_policy::state::LogIndex;
use redirector_policy::upgrade::Reaches;
use redirector_policy::upgrade::turn::{Digest, Verdict};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// The binary of this process, also if its file was replaced.
pub(super) const OWN_BINARY: &str = "/proc/self/exe";

/// Format of the record.
pub(super) const FORMAT: &str = "1";

/// What must outlive the processes of an upgrade. It is one file, so that both parts change together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// Kept until this member's turn in the rolling upgrade is over.
    pub(super) trial: Option<Trial>,
    pub(super) substitute: Option<Substitute>,
}

/// The trial of a new binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Trial {
    /// Id of the turn.
    pub(super) turn: LogIndex,
    /// Log index of the state that has asked for the restart. A new agent may first see an older one.
    pub(super) asked_at: LogIndex,
    pub(super) old: Digest,
    pub(super) new: Digest,
    /// Whether the two binaries have incompatible BPF map layouts.
    pub(super) changes_layout: bool,
    pub(super) watch: Duration,
    pub(super) timeout: Duration,
    /// How far test packets came with the old binary. They must come as far with the new one.
    pub(super) reaches: Reaches,
    /// `None` while the guard runs, and if it was interrupted.
    pub(super) verdict: Option<Verdict>,
}

/// A copy that runs instead of the installed binary, until another one is installed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Substitute {
    pub(super) installed: Digest,
    pub(super) copy: Digest,
}

/// The files of upgrades.
#[derive(Clone, Debug)]
pub(super) struct Store(PathBuf);

impl Store {
    pub(super) fn new(data: &Path) -> Self {
        Self(data.join("upgrade"))
    }

    fn record_path(&self) -> PathBuf {
        self.0.join("record")
    }

    /// Returns the path of a copy. It has a directory of its own, so that its process is still called `redirector`.
    pub(super) fn binary(&self, digest: &Digest) -> PathBuf {
        self.0.join(&digest.0).join("redirector")
    }

    /// Reads the record. It is empty if there is none, or if it cannot be read.
    pub(super) fn read(&self) -> Record {
        self.open().unwrap_or_else(|why| {
            tracing::warn!(file = %self.record_path().display(), "ignoring the record of an upgrade, which is {why}");
            Record::default()
        })
    }

    fn open(&self) -> Result<Record, OpenError> {
        let Ok(text) = fs::read_to_string(self.record_path()) else { return Ok(Record::default()) };
        file::open(FORMAT, &text)
    }

    /// Fails if another release has written the record. That release may need it, and the copies that it names.
    fn check_format(&self) -> io::Result<()> {
        match self.open() {
            Err(OpenError::Unknown(format)) => Err(format.in_file(&self.record_path())),
            Ok(_) | Err(OpenError::Damaged) => Ok(()),
        }
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        self.check_format()?;
        file::replace(&self.record_path(), file::seal(FORMAT, record)?.as_bytes(), file::SECRET)
    }

    /// Keeps other processes from the trial until the file is dropped.
    pub(super) fn lock(&self) -> anyhow::Result<File> {
        pin_lock::hold(&self.0)
    }

    /// Copies a binary into the store, and returns its digest.
    pub(super) fn save_binary(&self, binary: &mut File) -> io::Result<Digest> {
        fs::create_dir_all(self.0.join("next"))?;
        let next = self.0.join("next/redirector");
        let mut copy = OpenOptions::new().write(true).create(true).truncate(true).mode(0o700).open(&next)?;
        let digest = copy_with_digest(binary, &mut copy)?;
        copy.sync_all()?;
        let directory = self.0.join(&digest.0);
        fs::create_dir_all(&directory)?;
        fs::rename(next, self.binary(&digest))?;
        File::open(directory)?.sync_all()?;
        Ok(digest)
    }

    /// Stores a trial, and makes later starts of `installed` run `winner`. Returns the path of `winner`.
    pub(super) fn choose(&self, trial: Trial, winner: &Digest, installed: &Path) -> io::Result<PathBuf> {
        let (substitute, path) = match digest(installed) {
            Ok(digest) if digest == *winner => (None, installed.to_owned()),
            // If the installed binary is missing, no start can need a substitute.
            other => (other.ok().map(|installed| Substitute { installed, copy: winner.clone() }), self.binary(winner)),
        };
        self.write(&Record { trial: Some(trial), substitute })?;
        Ok(path)
    }

    /// Returns the copy that must run instead of the binary at `started`. Forgets it if another binary was installed.
    pub(super) fn substitute(&self, started: &Path) -> io::Result<Option<PathBuf>> {
        let record = self.read();
        let Some(Substitute { installed, copy }) = &record.substitute else { return Ok(None) };
        if digest(started)? == *installed && self.binary(copy).exists() {
            return Ok(Some(self.binary(copy)));
        }
        self.write_and_prune(&Record { substitute: None, ..record }).map(|()| None)
    }

    /// Forgets the trial of a turn that is over.
    pub(super) fn end_turn(&self) -> io::Result<()> {
        if self.0.exists() { self.write_and_prune(&Record { trial: None, ..self.read() }) } else { Ok(()) }
    }

    /// Stores a record, and removes all copies but its substitute.
    fn write_and_prune(&self, record: &Record) -> io::Result<()> {
        self.check_format()?;
        let written = self.write(record);
        // Prune even if the write failed: on a full disk, this frees the space for the next attempt.
        let needed = record.substitute.as_ref().map(|substitute| self.0.join(&substitute.copy.0));
        for entry in fs::read_dir(&self.0)? {
            let path = entry?.path();
            if path.is_dir() && needed.as_ref() != Some(&path) {
                fs::remove_dir_all(path)?;
            }
        }
        written
    }
}

/// Returns the digest of a file.
pub(super) fn digest(path: &Path) -> io::Result<Digest> {
    copy_with_digest(&mut File::open(path)?, &mut io::sink())
}

fn copy_with_digest(from: &mut impl Read, to: &mut impl Write) -> io::Result<Digest> {
    let mut context = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return Ok(Digest(context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()));
        }
        context.update(&buffer[..length]);
        to.write_all(&buffer[..length])?;
    }
}
