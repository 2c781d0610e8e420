//! Packs the controller for Kubernetes: an archive in the OCI image layout, and its Helm chart. Neither needs an engine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::VERSION;
use super::tree::{copy, write};
use crate::arch::Arch;
use crate::step;

const NAME: &str = "redirector-kubernetes";

/// Builds the image in the directory `output`, with the version as its tag. Returns its path.
///
/// # Errors
/// The libraries of the controller cannot be found, or a file cannot be written.
pub fn image(controller: &Path, output: &Path) -> Result<PathBuf> {
    let arch = Arch::of(controller)?;
    let layout = tempfile::tempdir()?;
    let layout = layout.path();
    let layer = add_blob(layout, "layer.v1.tar", &layer(controller, arch)?)?;
    let config = json!({
        "architecture": arch.debian_name(),
        "os": "linux",
        "config": { "Entrypoint": [format!("/{NAME}")] },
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

    let file = output.join(format!("{NAME}-{VERSION}-{}.oci.tar", arch.debian_name()));
    step::read(tar(&file, layout).args(["oci-layout", "index.json", "blobs"]))?;
    Ok(file)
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

/// Returns an archive with the controller, and with the libraries that it needs.
fn layer(controller: &Path, arch: Arch) -> Result<Vec<u8>> {
    let root = tempfile::tempdir()?;
    arch.strip(controller, &root.path().join(NAME))?;
    copy(&step::workspace().join("LICENSE"), &root.path().join("LICENSE"))?;
    let sysroot = arch.sysroot();
    for library in arch.libraries(controller, &sysroot)? {
        copy(&sysroot.join(&library).canonicalize()?, &root.path().join(library))?;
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
