//! Finds out whose XDP program is attached to an interface. Only root sees all of it.

use std::fs;
use std::path::Path;

use aya::programs::loaded_programs;

/// Returns the name of a loaded program. The kernel truncates it to 15 characters.
pub fn name(id: u32) -> Option<String> {
    loaded_programs().filter_map(Result::ok).find(|info| info.id() == id)?.name_as_str().map(str::to_owned)
}

/// Returns the processes that have a program or its BPF link open, each as name and pid.
pub fn holders(id: u32) -> Vec<String> {
    let holder = |process: fs::DirEntry| {
        let pid = process.file_name().to_str()?.parse::<u32>().ok().filter(|_| holds(&process.path(), id))?;
        Some(format!("{} (pid {pid})", fs::read_to_string(process.path().join("comm")).ok()?.trim()))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(holder).collect()
}

fn holds(process: &Path, id: u32) -> bool {
    let line = format!("prog_id:\t{id}");
    let is_program = |file: fs::DirEntry| {
        let info = || fs::read_to_string(process.join("fdinfo").join(file.file_name()));
        fs::read_link(file.path()).is_ok_and(|target| target.to_string_lossy().starts_with("anon_inode:bpf"))
            && info().is_ok_and(|info| info.lines().any(|found| found == line))
    };
    fs::read_dir(process.join("fd")).into_iter().flatten().flatten().any(is_program)
}

/// Returns how to remove a program from an interface. `holders` are the processes that have it open.
pub fn fix(interface: &str, name: Option<&str>, holders: &[String]) -> String {
    let detach = format!("`ip link set dev {interface} xdp off`");
    match (holders, name) {
        ([], Some("redirector_pass")) => {
            "it belongs to `redirector load --pass`: run `redirector unload --pins`".into()
        }
        ([], Some("redirector_deca")) => {
            "it belongs to `redirector run --decap`: run `redirector unload --pins`".into()
        }
        ([], Some("redirector")) => {
            "it belongs to a node with another `pin_dir`: run `redirector unload --pins`".into()
        }
        ([], _) => format!("no visible process has it open: run {detach}, or remove its pin below /sys/fs/bpf"),
        _ => format!("it belongs to {}: stop that, and run {detach} if the program stays", holders.join(" and ")),
    }
}
