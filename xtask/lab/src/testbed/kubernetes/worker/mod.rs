//! Workers with kubelet, containerd, the CNI plugin `bridge` and kube-proxy.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use xtask::{setup, step};

use super::{Kubernetes, SERVER_IMAGE};
use crate::testbed::router::{add_addresses, default_route};
use crate::testbed::{Place, Role, cgroup, network, process};

/// Enters the cgroup in its first argument, and runs the others in new namespaces.
const UNSHARE: &str = r#"echo $$ > "$0/cgroup.procs" &&
    exec unshare --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$@""#;

impl Kubernetes {
    /// Switches workers on, and waits until their Nodes are ready. They keep their disks from an earlier boot.
    pub fn boot(&self, workers: &[&str]) -> Result<()> {
        workers.iter().try_for_each(|worker| self.start_cni(worker))?;
        self.boot_without_cni(workers)?;
        self.kubectl(&format!("wait --for=condition=Ready --timeout=90s nodes {}", workers.join(" "))).map(drop)
    }

    /// Switches new workers on, as they are before [`Self::start_cni`].
    pub fn boot_without_cni(&self, workers: &[&str]) -> Result<()> {
        for worker in workers {
            self.start_worker(worker, self.lab.member(worker)?.addresses())?;
        }
        workers.iter().try_for_each(|worker| self.start_kube_proxy(worker, &[]))
    }

    /// Moves a worker to a subnet of its own, and switches it on.
    pub fn boot_behind_router(&self, worker: &str) -> Result<()> {
        self.start_cni(worker)?;
        let gateway = Role::Fabric.addresses_behind_router();
        let router = self.lab.role(Role::Fabric);
        router.ip(&[format!("link set {worker} nomaster")])?;
        router.ip(&add_addresses(gateway, worker))?;

        let addresses = self.lab.member(worker)?.addresses_behind_router();
        let host = self.lab.host(worker)?;
        host.ip(&["route delete ::/0", "address flush dev eth0 scope global"])?;
        host.ip(&[add_addresses(addresses, "eth0"), gateway.map(default_route)].concat())?;
        self.start_worker(worker, addresses)?;
        self.start_kube_proxy(worker, &[])
    }

    fn start_worker(&self, worker: &str, [v4, v6]: [IpAddr; 2]) -> Result<()> {
        self.write_worker_files(worker)?;
        self.lab.host(worker)?.sysctl(network::ROUTER)?;
        self.lab.repair(&link(worker)?)?;
        let mut init = self.command(worker, "sh")?;
        init.args(["-c", UNSHARE]).arg(cgroup::create(self.lab.host(worker)?.namespace())?);
        init.arg("bash").arg(self.disk(worker).join("init.sh")).args([worker, &format!("{v4},{v6}")]);
        init.env("KUBELET", setup::find("kubelet").context("kubelet is missing")?);
        self.lab.spawn(worker, "init", init).map(drop)
    }

    fn write_worker_files(&self, worker: &str) -> Result<()> {
        let containerd = include_str!("containerd.toml").replace("{image}", SERVER_IMAGE);
        self.write_to_disk(worker, "init.sh", include_str!("init.sh"))?;
        self.write_to_disk(worker, "etc/kubelet.yaml", include_str!("kubelet.yaml"))?;
        self.write_to_disk(worker, "etc/containerd/config.toml", &containerd)
    }

    pub(super) fn write_to_disk(&self, worker: &str, name: &str, text: &str) -> Result<()> {
        let file = self.disk(worker).join(name);
        fs::create_dir_all(file.parent().context("a file has a directory")?)?;
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Starts kube-proxy with further arguments, in place of a running one.
    pub fn start_kube_proxy(&self, worker: &str, arguments: &[&str]) -> Result<()> {
        let init = self.lab.process(&format!("{worker}-init"))?;
        init.wait_until("its Node exists", || {
            Ok(self.kubectl(&format!("wait --for=create node/{worker} --timeout=5s")).is_ok())
        })?;
        if let Ok(running) = self.lab.process(&format!("{worker}-kube-proxy")) {
            running.kill()?;
        }

        let mut proxy = self.command(worker, "kube-proxy")?;
        proxy.args(["--kubeconfig=admin.kubeconfig", "--hostname-override", worker]);
        proxy.args(["--proxy-mode", self.pod_network.proxy_mode()]);
        proxy.arg("--cluster-cidr=198.18.0.0/16,fd18::/16").args(arguments);
        // Without these, it changes settings of the whole machine.
        proxy.args(["--conntrack-max-per-core=0", "--oom-score-adj=0"]);
        self.lab.spawn(worker, "kube-proxy", proxy).map(drop)
    }

    /// Cuts the power of workers. Their links go silent first, so that they send no resets.
    pub fn power_off(&self, workers: &[&str]) -> Result<()> {
        for worker in workers {
            self.lab.cut(&link(worker)?)?;
        }
        for worker in workers {
            let host = self.lab.host(worker)?;
            process::kill_all(host.namespace())?;
            step::read(host.command("nft").args(["flush", "ruleset"]))?;
        }
        Ok(())
    }

    /// Runs a line of shell on a worker, with its file systems. Returns the output.
    pub fn shell(&self, worker: &str, line: &str) -> Result<String> {
        let pid = self.lab.process(&format!("{worker}-init"))?.pid;
        let namespaces = [format!("--mount=/proc/{pid}/ns/mnt"), format!("--pid=/proc/{pid}/ns/pid_for_children")];
        step::read(self.command(worker, "nsenter")?.args(namespaces).args(["sh", "-c", line]))
    }

    /// Returns the directory with a worker's `/var/lib`, `/var/log`, and its changes to `/etc`.
    pub fn disk(&self, worker: &str) -> PathBuf {
        self.lab.directory().join(format!("{worker}-disk"))
    }
}

fn link(worker: &str) -> Result<Place> {
    worker.parse().map_err(anyhow::Error::msg)
}
