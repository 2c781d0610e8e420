//! Kubernetes in a lab: the real etcd, API server, controller manager and kube-proxy, and the Helm chart.
//!
//! ```text
//! b1: control plane      n1 .. n3: agent, controller, kube-proxy, pods      b2 and up: kube-proxy, pods
//! ```
//!
//! There is no kubelet, since it would change the sysctls and cgroups of the machine. The lab does its work: it registers
//! Nodes, makes a network namespace for each pod, and starts the controllers that the chart describes.

mod control_plane;
mod workers;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
pub use control_plane::{API_PORT, CONTROL_PLANE};
use serde_json::Value;
pub use workers::Pod;
use xtask::arch::Arch;
use xtask::build::Profile;
use xtask::setup::{self, Purpose};
use xtask::{controller, package, step};

use super::{Config, Lab, Process, Topology, retry};
use crate::traffic::{KeptConnection, RESPONSE_TIMEOUT};

/// The addresses for Services. They are in the subnets of the lab.
const RANGES: &str = "{10.77.100.1-10.77.102.254,fd77::100:1-fd77::100:fff}";

/// A lab with Kubernetes. The chart is installed, but no controller runs yet.
#[derive(Debug)]
pub struct Kubernetes {
    pub lab: Lab,
    /// The program of the controller.
    pub controller: PathBuf,
}

impl Kubernetes {
    /// Installs and builds what is missing, and starts agents with default settings, the control plane and the workers.
    ///
    /// # Errors
    /// A program is missing, or does not become ready.
    pub fn up(topology: &Topology) -> Result<Self> {
        setup::install_programs(Purpose::KubernetesDemo)?;
        let site = Self { controller: controller::build(Profile::Dev, Arch::HOST)?, lab: Lab::up(topology)? };
        site.start_control_plane()?;
        site.start_workers()?;
        site.install_chart()?;
        site.lab.route_vips_on_link()?;
        site.lab.configure(&Config::default())?;
        site.lab.start_agents()?;
        Ok(site)
    }

    fn install_chart(&self) -> Result<()> {
        let mut helm = self.command(CONTROL_PLANE, "helm")?;
        helm.args(["install", "redirector"]).arg(package::chart(self.lab.directory())?).arg("--namespace=kube-system");
        step::read(helm.arg("--set=image=localhost/controller").arg(format!("--set=ranges={RANGES}")))?;
        let token = self.kubectl("create token redirector --namespace=kube-system")?;
        self.lab.write_file("controller.token", token.trim())?;
        self.write_kubeconfig("controller.kubeconfig", token.trim())
    }

    /// Returns the container of the chart's DaemonSet.
    ///
    /// # Errors
    /// The API server does not respond.
    pub fn controller_container(&self) -> Result<Value> {
        let set: Value = serde_json::from_str(&self.kubectl("get daemonset redirector -n kube-system -o json")?)?;
        Ok(set["spec"]["template"]["spec"]["containers"][0].clone())
    }

    /// Starts a controller on each node, with the arguments of `container` and the chart's service account.
    ///
    /// # Errors
    /// A controller cannot be started.
    pub fn start_controllers(&self, container: &Value) -> Result<Vec<Process>> {
        let arguments: Vec<String> = serde_json::from_value(container["args"].clone())?;
        let mut controllers = Vec::new();
        for node in self.lab.nodes() {
            let mut command = self.lab.host(&node)?.command(&self.controller);
            command.args(&arguments).arg("--run-dir").arg(self.lab.directory().join(&node).join("run"));
            command.env("KUBECONFIG", self.lab.directory().join("controller.kubeconfig"));
            controllers.push(self.lab.spawn(&node, "controller", command)?);
        }
        Ok(controllers)
    }

    /// Returns a command that runs on a host, in the lab's directory, as the administrator of the lab's Kubernetes.
    fn command(&self, host: &str, program: &str) -> Result<Command> {
        let directory = self.lab.directory();
        let mut command = self.lab.host(host)?.command(setup::find(program).unwrap_or_else(|| program.into()));
        command.current_dir(directory).env("HOME", directory).env("KUBECONFIG", directory.join("admin.kubeconfig"));
        // A proxy of the machine cannot be reached from the lab.
        command.env("NO_PROXY", "*");
        Ok(command)
    }

    /// Runs `kubectl` with the words of a line, and returns its output.
    ///
    /// # Errors
    /// It fails.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        step::read(self.command(CONTROL_PLANE, "kubectl")?.args(line.split_whitespace()))
    }

    /// Runs `kubectl apply` with a manifest in YAML or JSON.
    ///
    /// # Errors
    /// It fails.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.lab.write_file("manifest", manifest)?;
        self.kubectl("apply --validate=false -f manifest").map(drop)
    }

    /// Waits until the status of a Service has addresses, and returns them.
    ///
    /// # Errors
    /// It gets none in time.
    pub fn addresses(&self, service: &str) -> Result<Vec<IpAddr>> {
        const INGRESS: &str = ".status.loadBalancer.ingress";
        let wait = format!("wait service/{service} --timeout=90s --for=jsonpath={{{INGRESS}}}");
        let addresses = self.kubectl(&format!("{wait} -o jsonpath={{{INGRESS}[*].ip}}"))?;
        addresses.split_whitespace().map(|address| address.parse().context("the status has no address")).collect()
    }

    /// Opens connections from the client's addresses in turn, and sends one request on each.
    ///
    /// # Errors
    /// A request fails.
    pub fn connect(&self, targets: &[SocketAddr], count: usize) -> Result<Vec<KeptConnection>> {
        let open = |number| {
            let mut connection = KeptConnection::open(targets, number, RESPONSE_TIMEOUT)?;
            connection.send()?;
            connection.receive(RESPONSE_TIMEOUT)?;
            Ok(connection)
        };
        self.lab.client().run(|| (0..count).map(open).collect())?
    }

    /// Waits until 60 requests in a row work, and reach each of these pods.
    ///
    /// # Errors
    /// That does not happen in time.
    pub fn wait_until_served(&self, targets: &[SocketAddr], pods: &[Pod]) -> Result<()> {
        retry(|| {
            let connections = self.connect(targets, 60)?;
            for Pod { name, .. } in pods {
                ensure!(connections.iter().any(|one| one.backend == *name), "no request to {targets:?} reaches {name}");
            }
            Ok(())
        })
    }
}
