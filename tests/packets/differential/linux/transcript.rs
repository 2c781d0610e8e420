//! A file with all events of a run, and what both systems have made of each packet.
//!
//! Linux draws its source ports, so a seed alone does not repeat a run. The file stays after a failure or a panic.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;
use std::{env, fmt, process};

pub(super) struct Transcript {
    path: PathBuf,
    file: BufWriter<File>,
}

impl Transcript {
    pub(super) fn create(seed: u64) -> Self {
        let path = env::temp_dir().join(format!("redirector-masquerade-{}-seed-{seed}.log", process::id()));
        println!("seed {seed}: a failure keeps its input and output in {}", path.display());
        let file = File::create_new(&path).expect("create the transcript");
        Self { path, file: BufWriter::new(file) }
    }

    pub(super) fn add(&mut self, line: fmt::Arguments) {
        writeln!(self.file, "{line}").expect("write the transcript");
    }

    pub(super) fn delete(self) {
        fs::remove_file(self.path).expect("delete the transcript");
    }
}
