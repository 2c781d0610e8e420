//! State for detecting edits in the operator's configuration files (see `file.rs`), and the thread that persists it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use redirector_base::{file, worker};
use redirector_config::{ConfigFiles, ConfigVersion};
use redirector_status::problem::ClusterProblem;

use super::{MEMBERS_FILE, store};

/// The last known state of the operator's files.
pub(crate) struct OperatorFiles {
    /// Path of the node file.
    pub(crate) node_file: PathBuf,
    /// The text of the file when all its edits were last applied. `None` if the data directory has lost it.
    pub(crate) base: Option<Arc<str>>,
    /// The member tables that this agent has last written to [`MEMBERS_FILE`].
    pub(crate) members: String,
    /// Passes texts to the thread that writes them, since the disk may hang.
    pub(crate) writer: mpsc::Sender<Note>,
    /// The files at the last check, and the running version then. Large files take long to compare.
    pub(crate) checked: Option<(ConfigFiles, ConfigVersion)>,
    /// The unapplied edit or the error that the last check found.
    pub(crate) problem: Option<ClusterProblem>,
}

impl OperatorFiles {
    /// Reads the base in a data directory. `first_file` replaces it, if the node starts from its file.
    pub(crate) fn start(node_file: &Path, data: &Path, first_file: Option<String>) -> io::Result<Self> {
        let base = store::applied_file(data).map(Arc::from);
        let (writer, notes) = mpsc::channel();
        let data = data.to_owned();
        let members_file = node_file.with_file_name(MEMBERS_FILE);
        worker::spawn("applied-file", move || {
            for note in notes {
                let (path, written) = match note {
                    Note::Base(text) => (&data, store::write_applied_file(&data, &text)),
                    Note::Members(text) => (&members_file, file::replace(&members_file, text.as_bytes(), file::SECRET)),
                };
                if let Err(error) = written {
                    tracing::warn!(path = %path.display(), %error, "cannot save a copy of the running configuration");
                }
            }
        })?;
        let node_file = node_file.to_owned();
        let mut files = Self { node_file, base, members: String::new(), writer, checked: None, problem: None };
        if let Some(text) = first_file {
            files.set_base(&text);
        }
        Ok(files)
    }

    pub(crate) fn set_base(&mut self, text: &str) {
        if self.base.as_deref() != Some(text) {
            let base = self.base.insert(text.into()).clone();
            // Cannot fail: the thread runs as long as this sender exists.
            let _ = self.writer.send(Note::Base(base));
        }
    }
}

/// A text that the agent keeps on disk.
pub(crate) enum Note {
    Base(Arc<str>),
    Members(String),
}
