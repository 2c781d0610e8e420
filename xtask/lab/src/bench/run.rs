//! Describes a run of the benchmarks, so that a reader can repeat it.

use std::env;

use serde::{Deserialize, Serialize};
use xtask::build::Profile;
use xtask::{setup, step, user};

use super::machine;

/// The other balancers: name, and program.
const PEERS: [(&str, &str); 3] = [("HAProxy", "haproxy"), ("keepalived", "keepalived"), ("nftables", "nft")];

/// What was measured, where and when.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) command: String,
    pub(super) commit: String,
    pub(super) build: String,
    pub(super) date: String,
    pub(super) machine: String,
    /// The installed peers, with their versions.
    pub(super) peers: Vec<String>,
    /// Duration without the build.
    pub(super) seconds: u64,
    /// Names of the measurements that ended with an error.
    pub(super) failed: Vec<String>,
}

impl Run {
    /// Describes the run of this process.
    pub(super) fn describe(profile: Profile) -> Self {
        let arguments: Vec<String> = env::args().skip(1).collect();
        let build = match profile {
            _ if env::var_os("REDIRECTOR_BIN").is_some() => "build in REDIRECTOR_BIN",
            Profile::Release => "release build",
            Profile::Dev => "dev build",
        };
        Self {
            command: format!("cargo xtask {}", arguments.join(" ")),
            commit: read("git", &["describe", "--always", "--dirty"]).unwrap_or_else(|| "unknown".to_owned()),
            build: build.to_owned(),
            date: read("date", &["-u", "+%F"]).unwrap_or_default(),
            machine: machine::describe(),
            peers: PEERS.iter().filter_map(|(name, program)| Some(format!("{name} {}", version(program)?))).collect(),
            ..Self::default()
        }
    }
}

fn read(program: &str, arguments: &[&str]) -> Option<String> {
    let output = step::read(user::command(program).args(arguments).current_dir(step::workspace())).ok()?;
    Some(output.trim().to_owned())
}

/// Returns the first number with a dot that `program -v` prints.
fn version(program: &str) -> Option<String> {
    let output = user::command(setup::find(program)?).arg("-v").output().ok()?;
    // keepalived prints to its standard error.
    let text = String::from_utf8([output.stdout, output.stderr].concat()).ok()?;
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    numbers.find(|number| number.contains('.')).map(str::to_owned)
}
