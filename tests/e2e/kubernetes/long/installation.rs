//! The image, and the example with the address of the API server.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::kubernetes::{API_PORT, Kubernetes};
use lab::testbed::{Role, retry, vip4};
use serde_json::{Value, json};
use xtask::{package, step};

use super::{apply_all, service, targets, up};
use crate::harness::examples::{SiteFiles, with_lab_names};

/// Where a pod finds the files of its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

fn list(value: &mut Value) -> Result<&mut Vec<Value>> {
    value.as_array_mut().context("expected a list")
}

/// Gives an unpacked image what a kubelet would: the chart's container, the service account, and the API server.
fn configure_container(site: &Kubernetes, node: &str, config: &mut Value) -> Result<()> {
    let mut container = site.controller_container()?;
    let added = list(&mut container["securityContext"]["capabilities"]["add"])?;
    let capabilities: Vec<String> = added.iter().filter_map(Value::as_str).map(|name| format!("CAP_{name}")).collect();
    config["root"]["readonly"] = container["securityContext"]["readOnlyRootFilesystem"].clone();
    config["linux"]["resources"] = json!({});
    list(&mut config["linux"]["namespaces"])?.retain(|namespace| namespace["type"] != "network");

    let process = &mut config["process"];
    process["terminal"] = false.into();
    process["capabilities"] = json!({ "bounding": capabilities, "effective": capabilities, "permitted": capabilities });
    list(&mut process["args"])?.append(list(&mut container["args"])?);
    list(&mut process["env"])?.push(format!("KUBERNETES_SERVICE_HOST={}", Role::Backend(1).v4()).into());
    list(&mut process["env"])?.push(format!("KUBERNETES_SERVICE_PORT={API_PORT}").into());

    site.lab.write_file("namespace", "kube-system")?;
    for (source, destination) in [
        (&*format!("{node}/run/controller"), container["volumeMounts"][0]["mountPath"].clone()),
        ("controller.token", format!("{ACCOUNT}/token").into()),
        ("certificates/apiserver.crt", format!("{ACCOUNT}/ca.crt").into()),
        ("namespace", format!("{ACCOUNT}/namespace").into()),
    ] {
        let source = site.lab.directory().join(source);
        let mount = json!({ "type": "bind", "source": source, "destination": destination, "options": ["bind", "ro"] });
        list(&mut config["mounts"])?.push(mount);
    }
    Ok(())
}

fn run_image(site: &Kubernetes, node: &str, layout: &Path) -> Result<()> {
    let bundle = layout.join(node);
    let image = format!("{}:{}", layout.display(), env!("CARGO_PKG_VERSION"));
    step::read(Command::new("umoci").args(["unpack", "--image", &image]).arg(&bundle))?;
    let mut config = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    configure_container(site, node, &mut config)?;
    fs::write(bundle.join("config.json"), config.to_string())?;
    // The socket of a packaged agent does not belong to root.
    step::read(Command::new("chown").args(["-R", "65534:65534"]).arg(site.lab.directory().join(node).join("run")))?;

    // crun refuses a host with both versions of cgroups.
    let script = r#"umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup
        exec crun --root "$PWD/state" --cgroup-manager=disabled run controller"#;
    let mut crun = site.lab.host(node)?.command("unshare");
    crun.args(["--mount", "--propagation=private", "sh", "-c", script]).current_dir(bundle);
    let crun = site.lab.spawn(node, "controller", crun)?;
    crun.wait_until("the controller finds its agent", || Ok(crun.log_tail().contains("standing by")))
}

#[test]
fn image_serves_under_crun_beside_the_address_of_the_api_server() -> Result<()> {
    let layout = tempfile::tempdir()?;
    let site = up("image")?;
    let lab = &site.lab;
    let endpoint = vip4(1);
    let example = SiteFiles::example("kubernetes")?.with_addresses(&[
        ("192.0.2.1", Role::Node(1).v4().into()),
        ("192.0.2.2", Role::Node(2).v4().into()),
        ("192.0.2.3", Role::Node(3).v4().into()),
        ("192.0.2.10", endpoint.into()),
    ]);
    let text = format!("{}\n[shedding]\ncount_softirq = false\n", with_lab_names(&example.cluster));
    step::read(lab.redirector("n1", &["apply"])?.arg(lab.write_file("example.toml", &text)?))?;
    // No node has an API server yet.
    retry(|| lab.holder(endpoint.into()))?;

    let image = package::image(&site.controller, layout.path())?;
    step::read(Command::new("tar").arg("-xf").arg(image).current_dir(&layout))?;
    lab.nodes().iter().try_for_each(|node| run_image(&site, node, layout.path()))?;
    let pods = site.start_pods("web")?;
    apply_all(&site, &[service("web", json!({}))])?;
    ensure!(site.addresses("web")? == [vip4(2)], "the Service has not the first free address");
    site.wait_until_served(&targets(&site, "web")?, &pods)?;

    for node in ["n2", "n3"] {
        let server = site.start_api_server(node)?;
        retry(|| site.check_api_server(endpoint))?;
        server.kill()?;
    }
    Ok(())
}
