//! Builds the next release: a copy of the sources with another version, map layout and cluster version.
//!
//! It shares the target directory, so only the product's own crates are compiled.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{panic, thread};

use anyhow::{Context as _, Result, ensure};
use redirector_ebpf::abi::ABI_VERSION;
use redirector_policy::version::SupportedVersions;
use xtask::{step, user};

/// All that cargo needs of the workspace.
const SOURCES: [&str; 7] = ["Cargo.toml", "Cargo.lock", "benches", "redirector", "redirector-ebpf", "tests", "xtask"];

/// The XDP program of the next release has this constant. It drops packets if the first byte is `1`.
const SWITCH: &str = "0-drops!";

/// A change of one file: its path, a text in it, and what replaces that.
type Edit = (&'static str, String, String);

fn edits() -> Vec<Edit> {
    let version =
        |prefix: &str| ["", "-next"].map(|next| format!("{prefix}version = \"{}{next}\"", env!("CARGO_PKG_VERSION")));
    let oldest = SupportedVersions::OWN.oldest.0;
    let newest = SupportedVersions::OWN.newest.0;
    let fast_path = "match pipeline::fast_path::run(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx)) {";
    let drops = "Some(verdict) if verdict.reason == Reason::Served && SWITCH.load() as u8 == b'1' => XDP_DROP,";
    let switch =
        format!("static SWITCH: aya_ebpf::Global<u64> = aya_ebpf::Global::new(u64::from_le_bytes(*b\"{SWITCH}\"));");
    // An example has a file of its own in the target directory, and builds with the features that tests use.
    let example = "[[example]]\nname = \"redirector-next\"\npath = \"src/main.rs\"\n";
    let edits = vec![
        ("Cargo.toml", version("[workspace.package]\n")),
        ("redirector/Cargo.toml", ["[lints]".into(), format!("{example}[lints]")]),
        (
            "redirector/crates/policy/src/version.rs",
            [newest, newest + 1].map(|last| format!("Self::new({oldest}, {last});")),
        ),
        ("redirector-ebpf/src/abi.rs", [0, 1].map(|more| format!("ABI_VERSION: u32 = {};", ABI_VERSION + more))),
        // Two fields of `LocalNode` change places.
        ("redirector-ebpf/src/tables/mod.rs", ["pub slot_mask: u32,".into(), "pub cluster:  u32,".into()]),
        ("redirector-ebpf/src/tables/mod.rs", ["pub cluster: u32,".into(), "pub slot_mask: u32,".into()]),
        ("redirector-ebpf/src/kernel/mod.rs", [fast_path.into(), format!("{fast_path}\n{drops}")]),
        (
            "redirector-ebpf/src/kernel/mod.rs",
            ["mod trace;".into(), format!("mod trace;\n#[unsafe(no_mangle)]\n{switch}")],
        ),
    ];
    edits.into_iter().map(|(file, [old, new])| (file, old, new)).collect()
}

/// Builds the next release, and returns the path of its binary.
pub(super) fn next_release() -> Result<PathBuf> {
    let target = step::target();
    let edits = edits();
    let sources = target.join("next-release");
    let _lock = user::with_file_rights(|| {
        fs::create_dir_all(&sources)?;
        let lock = File::open(&sources)?;
        lock.lock()?;
        SOURCES.iter().try_for_each(|path| copy(Path::new(path), &sources, &edits))?;
        anyhow::Ok(lock)
    })?;
    let mut cargo = step::cargo();
    cargo.current_dir(&sources).args(["build", "--offline", "--workspace", "--example=redirector-next"]);
    cargo.arg("--target-dir").arg(&target);
    let compiler = thread::spawn(move || {
        // The compiler must not starve the agents of other tests. On Linux this changes only this thread and its children.
        rustix::process::nice(15)?;
        step::read(&mut cargo)
    });
    compiler.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?;
    Ok(target.join("debug/examples/redirector-next"))
}

/// Copies a file or folder of the workspace, with its edits. Files that are the same keep their time, for cargo's sake.
fn copy(path: &Path, sources: &Path, edits: &[Edit]) -> Result<()> {
    let from = step::workspace().join(path);
    let to = sources.join(path);
    if !from.exists() {
        return Ok(if to.is_dir() { fs::remove_dir_all(to) } else { fs::remove_file(to) }?);
    }
    if from.is_dir() {
        fs::create_dir_all(&to)?;
        let both = from.read_dir()?.chain(to.read_dir()?);
        let mut names = both.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
        names.retain(|name| name != "fuzz");
        names.sort();
        names.dedup();
        return names.iter().try_for_each(|name| copy(&path.join(name), sources, edits));
    }
    let mut content = fs::read(&from).with_context(|| format!("cannot read {}", from.display()))?;
    for (file, old, new) in edits.iter().filter(|(file, ..)| Path::new(file) == path) {
        let text = String::from_utf8(content)?;
        ensure!(text.matches(old.as_str()).count() == 1, "{file} must have `{old}` once: adapt this test");
        content = text.replace(old.as_str(), new).into_bytes();
    }
    if path == Path::new("Cargo.lock") {
        // Only the workspace's packages have no `source`. Cargo would rewrite the file, and so build the BPF object again.
        let [old, new] = ["", "-next"].map(|next| format!("\"{}{next}\"\ndependencies", env!("CARGO_PKG_VERSION")));
        content = String::from_utf8(content)?.replace(&old, &new).into_bytes();
    }
    if fs::read(&to).ok().as_ref() != Some(&content) {
        fs::write(to, content)?;
    }
    Ok(())
}

/// Returns a copy of the next release whose fast path drops what it should send to backends. It counts them as served.
pub(super) fn dropping(next: &Path, directory: &Path) -> Result<PathBuf> {
    let path = directory.join("redirector-drops");
    let mut sed = Command::new("sed");
    sed.env("LC_ALL", "C").arg(format!("s/{SWITCH}/1{}/", &SWITCH[1..])).arg(next);
    step::run(sed.stdout(File::create(&path)?))?;
    drop(sed);
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}
