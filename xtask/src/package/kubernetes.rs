//! Packs the image for Kubernetes, as an archive in the OCI image layout, and the Helm chart. Neither needs an engine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::VERSION;
use super::tree::{copy, write};
use crate::arch::Arch;
use crate::step;

const CONTROLLER: &str = "redirector-kubernetes";

/// Builds the image of agent and controller in the directory `output`. Returns its path.
///
/// # Errors
/// As [`write_image`].
pub fn image(redirector: &Path, controller: &Path, output: &Path) -> Result<PathBuf> {
    let file = output.join(format!("redirector-{VERSION}-{}.oci.tar", Arch::of(controller)?.debian_name()));
    write_image(&file, &[(CONTROLLER, controller), ("redirector", redirector)], &[CONTROLLER])?;
    Ok(file)
}

/// Writes an image with the version as its tag. It has these programs in `/usr/bin`, by name, and their libraries.
///
/// # Errors
/// The libraries of a program cannot be found, or a file cannot be written.
pub fn write_image(file: &Path, programs: &[(&str, &Path)], entrypoint: &[&str]) -> Result<()> {
    let arch = Arch::of(programs.first().context("an image needs a program")?.1)?;
    let layout = tempfile::tempdir()?;
    let layout = layout.path();
    let layer = add_blob(layout, "layer.v1.tar", &layer(programs, arch)?)?;
    let config = json!({
        "architecture": arch.debian_name(),
        "os": "linux",
        "config": { "Entrypoint": entrypoint, "Env": ["PATH=/usr/bin"] },
        "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] },
    });
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": add_blob(layout, "config.v1+json", config.to_string().as_bytes())?,
        "layers": [layer],
    });
    let mut manifest = add_blob(layout, "manifest.v1+json", manifest.to_string().as_bytes())?;
    manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": VERSION });
    write(&layout.join("index.json"), json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string())?;
    write(&layout.join("oci-layout"), json!({ "imageLayoutVersion": "1.0.0" }).to_string())?;

    step::read(tar(file, layout).args(["oci-layout", "index.json", "blobs"])).map(drop)
}

/// Packs the chart in the directory `output`. Returns its path.
///
/// # Errors
/// A file cannot be written.
pub fn chart(output: &Path) -> Result<PathBuf> {
    let root = tempfile::tempdir()?;
    copy(&step::workspace().join("redirector/packaging/helm"), &root.path().join("redirector"))?;
    let file = output.join(format!("redirector-chart-{VERSION}.tgz"));
    step::read(tar(&file, root.path()).args(["--gzip", "redirector"]))?;
    Ok(file)
}

/// Returns an archive with the programs, and with the libraries that they need.
fn layer(programs: &[(&str, &Path)], arch: Arch) -> Result<Vec<u8>> {
    let root = tempfile::tempdir()?;
    let bin = root.path().join("usr/bin");
    fs::create_dir_all(&bin)?;
    copy(&step::workspace().join("LICENSE"), &root.path().join("LICENSE"))?;
    let sysroot = arch.sysroot();
    for (name, program) in programs {
        arch.strip(program, &bin.join(name))?;
        for library in arch.libraries(program, &sysroot)? {
            copy(&sysroot.join(&library).canonicalize()?, &root.path().join(library))?;
        }
    }

    let archive = tempfile::NamedTempFile::new()?;
    step::read(tar(archive.path(), root.path()).arg("."))?;
    Ok(fs::read(archive.path())?)
}

/// Stores bytes under their digest, and returns their descriptor.
fn add_blob(layout: &Path, kind: &str, bytes: &[u8]) -> Result<Value> {
    let blobs = layout.join("blobs/sha256");
    let unnamed = blobs.join("next");
    fs::create_dir_all(&blobs)?;
    fs::write(&unnamed, bytes)?;
    let line = step::read(Command::new("sha256sum").arg(&unnamed))?;
    let digest = line.split_whitespace().next().context("sha256sum has printed nothing")?;
    fs::rename(&unnamed, blobs.join(digest))?;
    Ok(json!({
        "mediaType": format!("application/vnd.oci.image.{kind}"),
        "digest": format!("sha256:{digest}"),
        "size": bytes.len(),
    }))
}

/// Returns the command that packs files of a directory, so that the same files give the same digest.
fn tar(archive: &Path, directory: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--mtime=@0", "--mode=u=rwX,go=rX"]);
    tar.arg("--file").arg(archive).arg("--directory").arg(directory);
    tar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_and_chart_have_this_version() {
        for (file, lines) in [
            ("redirector/crates/kubernetes/Cargo.toml", format!("\nversion = \"{VERSION}\"\n")),
            ("redirector/packaging/helm/Chart.yaml", format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")),
        ] {
            assert!(fs::read_to_string(step::workspace().join(file)).unwrap().contains(&lines), "{file} lacks {lines}");
        }
    }
}
