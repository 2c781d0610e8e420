//! Workers and their pods. The pods of worker N are in 198.18.N.0/24 and fd18:N::/64, and workers route between these.

use std::net::Ipv6Addr;
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::{CONTROL_PLANE, Kubernetes};
use crate::testbed::host::ip_batch;
use crate::testbed::{Host, namespace};
use crate::traffic::Server;

/// A pod with the lab's server. Dropping it closes its ports.
#[derive(Debug)]
pub struct Pod {
    /// Its name in Kubernetes, and in its responses.
    pub name: String,
    pub worker: String,
    _server: Server,
}

impl Kubernetes {
    /// Returns the nodes, and the further workers without an agent.
    pub fn workers(&self) -> Vec<String> {
        self.lab.nodes().into_iter().chain(self.lab.backends()).filter(|host| host != CONTROL_PLANE).collect()
    }

    pub(super) fn start_workers(&self) -> Result<()> {
        for worker in self.workers() {
            self.route_pod_networks(&worker)?;
            let addresses = self.lab.member(&worker)?.addresses();
            let status =
                json!({ "addresses": addresses.map(|address| json!({ "type": "InternalIP", "address": address })) });
            let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": worker }, "status": status });
            self.apply(&node.to_string())?;

            let mut proxy = self.command(&worker, "kube-proxy")?;
            proxy.args(["--kubeconfig=admin.kubeconfig", "--hostname-override", &worker, "--proxy-mode=nftables"]);
            proxy.arg("--cluster-cidr=198.18.0.0/16,fd18::/16");
            // Without these, it changes settings of the whole machine.
            proxy.args(["--conntrack-max-per-core=0", "--oom-score-adj=0"]);
            self.lab.spawn(&worker, "kube-proxy", proxy)?;
        }
        Ok(())
    }

    fn route_pod_networks(&self, worker: &str) -> Result<()> {
        let host = self.lab.host(worker)?;
        host.sysctl(&[("ipv4/ip_forward", "1"), ("ipv6/conf/all/forwarding", "1")])?;
        for (network, other) in self.workers().iter().enumerate().filter(|(_, other)| *other != worker) {
            let [v4, v6] = self.lab.member(other)?.addresses();
            host.ip(&[
                format!("route add 198.18.{network}.0/24 via {v4}"),
                format!("route add fd18:{network}::/64 via {v6}"),
            ])?;
        }
        Ok(())
    }

    /// Starts the pod `APP-NUMBER` with the label `app`, and reports it ready. Each pod needs its own number, from 1.
    ///
    /// # Errors
    /// Its network cannot be built, or the API server rejects it.
    pub fn start_pod(&self, app: &str, number: u8, worker: &str) -> Result<Pod> {
        let name = format!("{app}-{number}");
        let network = self.workers().iter().position(|one| one == worker).context("there is no such worker")?;
        let v4 = format!("198.18.{network}.{number}");
        let v6 = Ipv6Addr::new(0xfd18, network as u16, 0, 0, 0, 0, 0, number.into()).to_string();
        let host = self.connect_pod(&name, worker, &v4, &v6)?;
        let server = host.run(|| Server::start(&name))??;

        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "labels": { "app": app } },
            "spec": { "nodeName": worker, "containers": [{ "name": app, "image": app }] },
        });
        self.apply(&pod.to_string())?;
        let status = json!({ "status": {
            "phase": "Running",
            "podIP": v4,
            "podIPs": [{ "ip": v4 }, { "ip": v6 }],
            "conditions": [{ "type": "Ready", "status": "True" }],
        } });
        self.kubectl(&format!("patch pod {name} --subresource=status --type=merge --patch={status}"))?;
        Ok(Pod { name, worker: worker.to_owned(), _server: server })
    }

    /// Starts one pod of an application on each worker.
    ///
    /// # Errors
    /// As [`Self::start_pod`].
    pub fn start_pods(&self, app: &str) -> Result<Vec<Pod>> {
        self.workers().iter().zip(1..).map(|(worker, number)| self.start_pod(app, number, worker)).collect()
    }

    fn connect_pod(&self, name: &str, worker: &str, v4: &str, v6: &str) -> Result<Host> {
        let pod = Host::new(name.to_owned(), namespace(&self.lab.topology().name, name));
        ip_batch(Command::new("ip"), &[format!("netns add {}", pod.namespace())])?;
        pod.sysctl(&[("ipv6/conf/default/accept_dad", "0")])?;
        self.lab.host(worker)?.ip(&[
            format!("link add {name} type veth peer name eth0 netns {}", pod.namespace()),
            // As with Calico, this end has no global address. Masquerading must not take a VIP instead.
            format!("address add fe80::1/64 dev {name}"),
            format!("link set {name} up"),
            format!("route add {v4} dev {name}"),
            format!("route add {v6} dev {name}"),
        ])?;
        pod.ip(&[
            "link set lo up",
            "link set eth0 up",
            &format!("address add {v4}/32 dev eth0"),
            &format!("address add {v6}/128 dev eth0"),
            "route add 0.0.0.0/0 via inet6 fe80::1 dev eth0",
            "route add ::/0 via fe80::1 dev eth0",
        ])?;
        Ok(pod)
    }
}
