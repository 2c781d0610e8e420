//! Kubernetes in a lab: a real control plane, and workers with kubelet, containerd, a CNI plugin and kube-proxy.
//!
//! ```text
//! c1: client      b1: control plane      n1 and up: workers      bridge: switch and default router
//! ```
//!
//! Pods have no cgroups, so resource limits have no effect.

mod chart;
mod control_plane;
mod network;
mod pods;
mod worker;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
pub use control_plane::{API_PORT, CONTROL_PLANE};
pub(crate) use network::{POD_BRIDGE, TUNNEL};
pub use network::{PodNetwork, translating_worker};
pub use pods::Pod;
use xtask::arch::Arch;
use xtask::build::Profile;
use xtask::setup::{self, Purpose};
use xtask::{controller, package, step};

use super::{Lab, Topology, binary, names_in, retry};
use crate::traffic::{KeptConnection, RESPONSE_TIMEOUT};

/// The image with the lab's server. It only sleeps by default, and so is the sandbox of each pod too.
const SERVER_IMAGE: &str = concat!("localhost/server:", env!("CARGO_PKG_VERSION"));

/// A lab with Kubernetes.
#[derive(Debug)]
pub struct Kubernetes {
    pub lab: Lab,
    /// Set it before the first worker boots.
    pub pod_network: PodNetwork,
}

impl Kubernetes {
    /// Installs and builds what is missing, and starts the control plane. The topology's nodes are the workers, which
    /// are still off.
    pub fn up(topology: Topology) -> Result<Self> {
        install_programs()?;
        let controller = controller::build(Profile::Dev, Arch::HOST)?;
        let lab = Lab::up(&Topology { backends: 1, mtu: 1500, ..topology })?;
        let site = Self { lab, pod_network: PodNetwork::Vxlan };

        let directory = site.lab.directory();
        package::image(&binary()?, &controller, directory)?;
        let server = step::target().join("debug/lab");
        let sleep = setup::find("sleep").context("sleep is missing")?;
        let programs = [("lab", server.as_path()), ("sleep", &sleep)];
        package::write_image(directory, "server", &programs, &["sleep", "infinity"])?;

        site.lab.route_vips_on_link()?;
        site.lab.add_default_router()?;
        site.start_control_plane()?;
        Ok(site)
    }

    /// Copies the logs of Redirector's pods to those of the lab, which a failed test keeps.
    pub(crate) fn collect_logs(&self) -> Result<()> {
        for worker in self.lab.nodes() {
            let pods = self.disk(&worker).join("var/log/pods");
            for pod in names_in(&pods, "kube-system_")? {
                let container = pods.join(&pod).join("redirector");
                for log in names_in(&container, "")? {
                    fs::copy(container.join(&log), self.lab.directory().join(format!("{worker}-{pod}-{log}")))?;
                }
            }
        }
        Ok(())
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
    pub fn kubectl(&self, line: &str) -> Result<String> {
        step::read(self.command(CONTROL_PLANE, "kubectl")?.args(line.split_whitespace()))
    }

    /// Runs `kubectl apply` with a manifest in YAML or JSON.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.lab.write_file("manifest", manifest)?;
        self.kubectl("apply --validate=false -f manifest").map(drop)
    }

    /// Waits until the status of a Service has addresses, and returns them.
    pub fn addresses(&self, service: &str) -> Result<Vec<IpAddr>> {
        const INGRESS: &str = ".status.loadBalancer.ingress";
        let wait = format!("wait service/{service} --timeout=90s --for=jsonpath={{{INGRESS}}}");
        let addresses = self.kubectl(&format!("{wait} -o jsonpath={{{INGRESS}[*].ip}}"))?;
        addresses.split_whitespace().map(|address| address.parse().context("the status has no address")).collect()
    }

    /// Opens connections from the client's addresses in turn, and sends one request on each.
    pub fn connect(&self, targets: &[SocketAddr], count: usize) -> Result<Vec<KeptConnection>> {
        let open = |number| {
            let mut connection = KeptConnection::open(targets, number, RESPONSE_TIMEOUT)?;
            connection.send()?;
            connection.receive(RESPONSE_TIMEOUT)?;
            Ok(connection)
        };
        self.lab.client().run(|| (0..count).map(open).collect())?
    }

    /// Waits until 100 requests in a row work, and reach each of these pods.
    pub fn wait_until_served(&self, targets: &[SocketAddr], pods: &[Pod]) -> Result<()> {
        retry(|| {
            let connections = self.connect(targets, 100)?;
            for Pod { name, .. } in pods {
                ensure!(connections.iter().any(|one| one.backend == *name), "no request to {targets:?} reaches {name}");
            }
            Ok(())
        })
    }
}

/// Installs what is missing. Tests run side by side, and apt fails if it runs twice.
fn install_programs() -> Result<()> {
    let lock = fs::File::open(step::workspace())?;
    lock.lock().context("cannot lock the workspace")?;
    setup::install_programs(Purpose::KubernetesDemo)
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if let Err(error) = self.collect_logs() {
            eprintln!("cannot collect the logs of the pods: {error:#}");
        }
    }
}
