//! Files and scripts that follow the guides of a release keep working. `tests/stored/` has what these guides had.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::commands::Programs;
use crate::{read, root, walk};

/// Unpacks the example files, and gives each node's file the key that it names.
fn examples() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released-examples");
    fs::create_dir_all(&directory).unwrap();
    let archive = root().join("tests/stored/1/examples.tar.xz");
    assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&directory).status().unwrap().success());

    let mut files = walk(&directory);
    files.retain(|path| path.extension().is_some_and(|ending| ending == "toml"));
    for node_file in files.iter().filter(|path| path.ends_with("node.toml")) {
        fs::write(node_file.with_file_name("cluster.key"), "000102030405060708090a0b0c0d0e0f").unwrap();
    }
    files
}

#[test]
fn example_files_load() {
    let files = examples();
    assert_eq!(files.len(), 24);
    // A cluster's file is loaded with the node's file beside it.
    for file in files.iter().filter(|file| !file.ends_with("cluster.toml")) {
        let mistakes = if file.ends_with("backend.toml") {
            redirector_config::load_decap(file).err()
        } else {
            redirector_config::load(file).err()
        };
        assert!(mistakes.is_none(), "{}", mistakes.unwrap());
    }
}

#[test]
fn commands_and_flags_exist() {
    let programs = Programs::new();
    let lines = read("tests/stored/1/commands.txt");
    let mistakes: Vec<String> =
        lines.lines().filter_map(|line| Some(format!("{}, in `{line}`", programs.check_line(line).err()?))).collect();
    assert!(mistakes.is_empty(), "\n{}", mistakes.join("\n"));
}
