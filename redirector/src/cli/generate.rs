//! `generate`: man pages and completions, made from the commands themselves.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap_complete::Shell;

use super::output;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Generate {
    /// Write a man page for each command.
    Man {
        /// The directory for the pages.
        directory: PathBuf,
    },
    /// Print the completions for a shell.
    Completions {
        /// The shell.
        shell: Shell,
    },
}

impl Generate {
    /// `program` has all commands.
    pub(super) fn run(self, mut program: clap::Command) -> Result<()> {
        match self {
            Self::Man { directory } => fs::create_dir_all(&directory)
                .and_then(|()| clap_mangen::generate_to(program, &directory))
                .with_context(|| format!("cannot write the man pages to {}", directory.display())),
            Self::Completions { shell } => {
                // The generator would panic if the reader closes the pipe early.
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut program, "redirector", &mut script);
                output::print(String::from_utf8_lossy(&script))
            }
        }
    }
}
