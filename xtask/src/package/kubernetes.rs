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

/// Adds agent and controller to the image in the directory `output`. Returns its path.
pub fn image(redirector: &Path, controller: &Path, output: &Path) -> Result<PathBuf> {
    write_image(output, "redirector", &[(CONTROLLER, controller), ("redirector", redirector)], &[CONTROLLER])
}

pub(super) fn image_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}-{VERSION}.oci.tar"))
}

/// Writes the image `localhost/NAME:VERSION` to the directory `output`, and returns its path. It has these programs in
/// `/usr/bin`, by name, and their libraries. An existing image keeps its other architectures, so one name serves all.
pub fn write_image(output: &Path, name: &str, programs: &[(&str, &Path)], entrypoint: &[&str]) -> Result<PathBuf> {
    let arch = Arch::of(programs.first().context("an image needs a program")?.1)?;
    let layout = tempfile::tempdir()?;
    let manifest = add_manifest(layout.path(), arch, &layer(programs, arch)?, entrypoint)?;
    pack(layout.path(), manifest, output, name)
}

/// Packs a layout with this manifest, and with those of the existing image for other platforms.
fn pack(layout: &Path, manifest: Value, output: &Path, name: &str) -> Result<PathBuf> {
    let file = image_file(output, name);
    let mut manifests = Vec::new();
    if file.exists() {
        let others = copy_other_platforms(&file, &manifest["platform"], layout);
        manifests = others.with_context(|| format!("cannot read the existing image of {name}: delete it"))?;
    }
    manifests.push(manifest);

    let index =
        json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": manifests });
    let mut index = add_blob(layout, "index.v1+json", index.to_string().as_bytes())?;
    index["annotations"] = json!({
        "org.opencontainers.image.ref.name": VERSION,
        "io.containerd.image.name": format!("localhost/{name}:{VERSION}"),
    });
    write(&layout.join("index.json"), json!({ "schemaVersion": 2, "manifests": [index] }).to_string())?;
    write(&layout.join("oci-layout"), json!({ "imageLayoutVersion": "1.0.0" }).to_string())?;
    step::read(tar(&file, layout).args(["oci-layout", "index.json", "blobs"]))?;
    Ok(file)
}

/// Copies the blobs of all but one platform from an image to a layout. Returns the descriptors of their manifests.
fn copy_other_platforms(image: &Path, platform: &Value, layout: &Path) -> Result<Vec<Value>> {
    let index = read_json(image, &blob_path(&read_json(image, "index.json")?["manifests"][0]))?;
    let mut others = index["manifests"].as_array().context("it lists no platforms")?.clone();
    others.retain(|descriptor| descriptor["platform"] != *platform);
    for descriptor in &others {
        let manifest = read_json(image, &blob_path(descriptor))?;
        let blobs = [descriptor, &manifest["config"], &manifest["layers"][0]].map(blob_path);
        step::read(extract(image).arg("--directory").arg(layout).args(blobs))?;
    }
    Ok(others)
}

fn blob_path(descriptor: &Value) -> String {
    format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
}

fn read_json(archive: &Path, member: &str) -> Result<Value> {
    Ok(serde_json::from_str(&step::read(extract(archive).args(["--to-stdout", member]))?)?)
}

fn extract(archive: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--file"]).arg(archive);
    tar
}

/// Stores the image of one architecture, and returns the descriptor of its manifest.
fn add_manifest(layout: &Path, arch: Arch, layer: &[u8], entrypoint: &[&str]) -> Result<Value> {
    let layer = add_blob(layout, "layer.v1.tar", layer)?;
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
    manifest["platform"] = json!({ "architecture": arch.debian_name(), "os": "linux" });
    Ok(manifest)
}

/// Packs the chart in the directory `output`. Returns its path.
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
    fn image_has_the_last_build_of_each_architecture() {
        let output = tempfile::tempdir().unwrap();
        for (arch, layer) in [(Arch::Amd64, "1"), (Arch::Arm64, "2"), (Arch::Amd64, "3")] {
            let layout = tempfile::tempdir().unwrap();
            let manifest = add_manifest(layout.path(), arch, layer.as_bytes(), &[]).unwrap();
            pack(layout.path(), manifest, output.path(), "test").unwrap();
        }

        let image = image_file(output.path(), "test");
        let follow = |descriptor: &Value| read_json(&image, &blob_path(descriptor)).unwrap();
        let index = follow(&read_json(&image, "index.json").unwrap()["manifests"][0]);
        let manifests = index["manifests"].as_array().unwrap().iter().map(follow);
        let builds = manifests.map(|one| json!([follow(&one["config"])["architecture"], follow(&one["layers"][0])]));
        assert_eq!(builds.collect::<Value>(), json!([["arm64", 2], ["amd64", 3]]));
    }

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
